// The form that serves a model: it suggests some, shows the plan, and submits or updates the job.

import { poll, request } from "../api.js";
import { announce } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { commandLine, number, percent, sentence, size, wordsOf } from "../format.js";
import { live } from "../live.js";
import { remembered } from "../router.js";
import { card, equivalentCommand, errorBox, folded, muted } from "../widgets.js";
import { showStart } from "./serve_progress.js";

const SUGGESTIONS_SECONDS = 120;
const HUB_SECRET = "HF_TOKEN";
// A name on the hub can end in .gguf too, but only after ORG/. So can JOB:PATH.
const LOCAL_PATH = /^(?:[/~.]|file:|[a-z]:\\|[^/:]*\.gguf$)/i;
// By the name of the option that each sets.
const AUDIENCES = {
  "": "Default, or as before",
  private: "Only me",
  usual: "Me and admins' keys",
  shared: "All who can sign in",
  public: "Anyone, with no key",
};

/** Plan a model, or the update of the job with which the caller already serves it. */
const plan = (body) => request("POST", "/v1/model-plans", { body: { ...body, update: true, merge: true } });

/** Submit or update the planned job, and return its id. */
async function carryOut({ spec, service }, key) {
  if (!service) {
    const job = await request("POST", "/v1/jobs", { body: spec, headers: { "Idempotency-Key": key } });
    announce(`Submitted ${job.name}`, job.warning);
    return job.id;
  }
  const path = `/v1/jobs/${service.id}`;
  const before = await request("GET", path);
  const hasFailed = before.crash_looping || before.replicas.some((replica) => replica.last_exit);
  const isWaking = before.autoscaling?.start_seconds != null && !hasFailed;
  // A rolling update would wait for replicas that serve nothing, and might roll back to them.
  const mustStop = service.restarts && !before.ready && !isWaking && !["idle", "parked"].includes(before.state);
  const scale = (replicas) => request("POST", `${path}/scale`, { body: { replicas } });
  const start = async () => scale((await request("GET", path)).resume_replicas ?? 1);
  if (mustStop) await scale(0);
  try {
    if (service.changes.length) {
      const job = await request("POST", `${path}/update`, { body: { spec, revision: service.revision } });
      announce(`Updating ${job.name}`, job.warning);
    }
  } finally {
    if (mustStop) await start();
  }
  // `gpulayer serve` parks a model that has failed to start.
  const waitsForJob = spec.weights.some((reference) => reference.startsWith("job://"));
  if (before.state === "parked" && !waitsForJob) await start();
  return service.id;
}

function actionOf(plan) {
  if (!plan) return "Plan";
  if (!plan.service) return "Serve";
  return plan.service.changes.length ? `Update ${plan.service.name}` : `Open ${plan.service.name}`;
}

/** Return the request for a plan, and the equivalent command. */
function orderOf({ model, gpus, audience, words, removed }) {
  if (LOCAL_PATH.test(model.trim())) {
    const hint = "serve files with `gpulayer serve PATH`, on the machine that has them";
    throw { message: "this form takes only models on Hugging Face, not a path", hint };
  }
  const isUsual = audience === "usual";
  const access = isUsual ? { private: false, shared: false, public: false } : audience && { [audience]: true };
  const options = { ...(gpus && { gpus: +gpus }), ...access };
  const unset = removed.split(/[\s,]+/).filter(Boolean);
  const given = wordsOf(words);
  if (given === null) throw { message: "the engine's arguments have a quote that is not closed" };
  if (given[0] === "--") given.shift();
  const command = ["gpulayer", "serve", model.trim(), "--update"];
  if (gpus) command.push("--gpus", gpus);
  for (const [flag, isOn] of Object.entries(access)) command.push(isOn ? `--${flag}` : `--${flag}=false`);
  for (const name of unset) command.push("--unset", name);
  if (given.length) command.push("--", ...given);
  const body = { model: model.trim(), options, arguments: given, ...(unset.length > 0 && { unset }) };
  return { body, command: commandLine(command) };
}

export function serveForm(signal) {
  const suggestions = poll(signal, "/v1/model-suggestions", SUGGESTIONS_SECONDS);
  const secrets = poll(signal, "/v1/secrets", SUGGESTIONS_SECONDS);
  const values = remembered("form", { model: "", gpus: "", audience: "", token: "", words: "", removed: "" });
  const startsUnfolded = Boolean(values.gpus || values.words || values.removed);
  let tokensSaved = 0;
  let draft = {};

  async function saveToken() {
    await request("POST", `/v1/secrets/${HUB_SECRET}`, { body: { value: values.token.trim() } });
    values.token = "";
    tokensSaved++;
  }

  /** The first call shows the plan, and the second submits it. */
  async function advance() {
    const sent = draft;
    if (sent.isSent) return;
    Object.assign(sent, { isSent: true, error: null });
    try {
      if (sent.plan) {
        showStart(await carryOut(sent.plan, sent.key), sent.plan);
      } else {
        const { body, command } = orderOf(values);
        if (values.token.trim()) await saveToken();
        Object.assign(sent, { command, key: crypto.getRandomValues(new Uint32Array(4)).join("-") });
        sent.plan = await plan(body);
      }
    } catch (error) {
      sent.error = error;
    }
    sent.isSent = false;
    redraw();
  }

  function change(key, value) {
    values[key] = value;
    draft = {};
  }

  function field(key, label, attributes, tag = "input", ...children) {
    const oninput = (event) => change(key, event.target.value);
    const plain = { spellcheck: "false", autocapitalize: "off" };
    return h("label.field", label, h(tag, { ...plain, ...attributes, value: values[key], oninput }, children));
  }

  function suggestion({ model, about, size_bytes: bytes, gpus, device, context }) {
    const onclick = () => (change("model", model), advance());
    const count = gpus < 1 ? `${percent(100 * gpus)} of one` : `${gpus} ×`;
    return h(
      "button.suggestion",
      { key: model, type: "button", "aria-pressed": String(values.model === model), onclick },
      h("b", model),
      h("span", about),
      muted(gpus ? `${count} ${device}` : "on the CPU"),
      muted(`${size(Math.round(bytes / 2 ** 30) * 1024)} download`, context && `, context of ${number(context)}`),
    );
  }

  const onsubmit = (event) => (event.preventDefault(), advance());
  const audiences = Object.entries(AUDIENCES).map(([value, label]) => h("option", { value }, label));

  return () => {
    suggestions.refreshOn(live.overview ? live.nodes.length : undefined);
    secrets.refreshOn(tokensSaved);
    const suggested = suggestions.data?.models ?? [];
    const hasToken = secrets.data?.secrets.some((secret) => secret.name === HUB_SECRET);
    const token = { type: "password", autocomplete: "off", placeholder: hasToken ? "saved" : "for gated models" };
    const content = card(
      "Serve a model",
      suggested.length > 0 && muted("These fit this cluster. You can also name any other model on Hugging Face."),
      suggested.length > 0 && h("div.suggestions", suggested.map(suggestion)),
      h(
        "div.fields.wide",
        field("model", "Model", { placeholder: "Qwen/Qwen3-8B or JOB:PATH", required: true }),
        field("audience", "Who may use it", {}, "select", audiences),
        field("token", "Hugging Face token", token),
      ),
      h(
        "details.more",
        { open: startsUnfolded },
        h("summary", "More options"),
        h(
          "div.fields.wide",
          field("gpus", "GPUs per replica", { type: "number", step: "any", min: 0, placeholder: "as needed" }),
          field("words", "Engine arguments", { placeholder: "--max-model-len 32768" }),
          field("removed", "Settings to reset", { placeholder: "gpus engine.max-model-len" }),
        ),
      ),
      errorBox(draft.error),
      draft.plan && planOf(draft),
      h(
        "div.buttons",
        h("button.primary", { type: "submit", "aria-busy": draft.isSent && "true" }, actionOf(draft.plan)),
      ),
    );
    return h("form", { onsubmit }, content);
  };
}

function planOf({ plan: { explanation, notes, service }, command }) {
  const [summary, ...arithmetic] = explanation;
  return [
    h("div.notice.good", { "aria-live": "polite" }, summary),
    notes.map((text) => h("div.notice.warn", sentence(text))),
    service?.changes.length > 0 && h("div.field", `Changes to ${service.name}`, h("pre", service.changes.join("\n"))),
    arithmetic.length > 0 && folded("Memory", h("pre", arithmetic.join("\n"))),
    equivalentCommand(command),
  ];
}
