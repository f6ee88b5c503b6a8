// The section on models. Its first tab serves a model by its name, and lists the models, routes and weights.

import { announce } from "../actions.js";
import { poll, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { NONE, commandLine, duration, latency, number, percent, sentence, size } from "../format.js";
import { live } from "../live.js";
import { go, pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import {
  card,
  copyable,
  errorBox,
  jobBadge,
  jobLink,
  loaded,
  meter,
  nodeLink,
  reason,
  table,
  tabs,
} from "../widgets.js";
import { keysTab } from "./keys.js";
import { playgroundTab } from "./playground.js";
import { routesCard } from "./routes.js";
import { usageTab } from "./token_usage.js";

const POLL_SECONDS = 1;
const ROUTES_SECONDS = 10;
const MIB = 2 ** 20;
const COLUMNS = [
  ["Name", (each) => h("b", { title: each.reference }, each.name)],
  ["Size", (each) => size(each.size_bytes / MIB), "number"],
  ["Nodes", (each) => (each.nodes.length ? each.nodes.map((name) => [nodeLink(name), " "]) : NONE)],
  ["Jobs", (each) => each.jobs.map((name) => [h("a.name", { href: pageUrl("jobs", name) }, name), " "])],
  ["Fetching", (each) => (each.transfers.length ? each.transfers.map(transfer) : NONE), "wide"],
];

function transfer({ node, done_bytes: done, total_bytes: total, bytes_per_second: rate, seconds_left: left, failure }) {
  if (failure) return reason(failure);
  if (!total && done) return h("div", `${node}: ${size(done / MIB)} installed`);
  const fraction = done / Math.max(1, total);
  const time = left === null ? "" : `, ${duration(left)} left`;
  return h("div", meter(fraction, `${node}: ${percent(100 * fraction)}, ${size(rate / MIB)}/s${time}`));
}

const rateOf = (job) => live.overview.requests.get(job.id);
const SERVED_COLUMNS = [
  ["Models", ({ gateway }) => h("b", gateway.models[0], gateway.models.length > 1 && ` +${gateway.models.length - 1}`)],
  ["Job", (job) => jobLink(job.id, job.name)],
  ["State", jobBadge],
  ["Requests/s", (job) => number(rateOf(job)?.requests_per_second), "number"],
  ["Tokens/s", (job) => number(rateOf(job)?.tokens_per_second), "number"],
  ["First token", (job) => latency(rateOf(job)?.first_token_seconds), "number"],
];
const TABS = { "": servedTab, playground: playgroundTab, usage: usageTab, "usage-month": usageTab, keys: keysTab };
const LABELS = { "": "Served", playground: "Playground", usage: "Usage", keys: "Keys" };

export function modelsView(tab = "", signal) {
  const describe = Object.hasOwn(TABS, tab) ? TABS[tab](signal, tab) : () => h("p.empty", "This page does not exist.");
  const entry = ([path, label]) => [
    label,
    path ? pageUrl("models", path) : pageUrl("models"),
    path === tab.split("-")[0],
  ];
  return () => [h("div.heading", h("h1", "Models")), tabs("Models", Object.entries(LABELS).map(entry)), describe()];
}

function servedTab(signal) {
  const routes = poll(signal, "/v1/routes", ROUTES_SECONDS);
  const served = () => live.jobs.filter((job) => job.gateway?.models.length && job.ended_at_utc === null);
  const weights = poll(signal, "/v1/weights", POLL_SECONDS);
  const form = serveForm();
  return () => [
    hasRole("submit") && form(),
    card("Served models", table(SERVED_COLUMNS, served(), { key: (job) => job.id, empty: "No model is served." })),
    routesCard(routes.data),
    loaded(weights, (found) =>
      card("Weights", table(COLUMNS, found.weights, { key: (each) => each.reference, empty: "No node has weights." })),
    ),
  ];
}

/** Plan a model, or the update of the job with which the caller already serves it. */
async function plan(body) {
  try {
    return await request("POST", "/v1/model-plans", { body: { ...body, update: true } });
  } catch (error) {
    if (error.field !== "update") throw error;
    return request("POST", "/v1/model-plans", { body }); // the leader runs release 0.3.0
  }
}

/** Submit or update the planned job, and return its id. */
async function carryOut({ spec, service }, key) {
  if (!service) {
    const job = await request("POST", "/v1/jobs", { body: spec, headers: { "Idempotency-Key": key } });
    announce(`Submitted ${job.name}`, job.warning);
    return job.id;
  }
  const path = `/v1/jobs/${service.id}`;
  if (service.changes.length) {
    const job = await request("POST", `${path}/update`, { body: { spec, revision: service.revision } });
    announce(`Updating ${job.name}`, job.warning);
  }
  // `gpulayer serve` parks a model that has failed to start.
  if ((await request("GET", path)).state === "parked")
    await request("POST", `${path}/scale`, { body: { replicas: 1 } });
  return service.id;
}

const EXAMPLES = {
  chat: ["chat/completions", { messages: [{ role: "user", content: "Hello!" }], max_tokens: 50 }],
  completion: ["completions", { prompt: "Once upon a time", max_tokens: 50 }],
  embedding: ["embeddings", { input: "Hello!" }],
  rerank: ["rerank", { query: "a pet", documents: ["a cat", "a car"] }],
};

function exampleRequest({ model, task }) {
  const [path, body] = task === "transcription" ? ["audio/transcriptions"] : (EXAMPLES[task] ?? EXAMPLES.chat);
  const content = body
    ? ["--json", JSON.stringify({ model, ...body })]
    : ["--form-string", `model=${model}`, "-F", "file=@speech.wav"];
  return `curl $OPENAI_BASE_URL/${path} -H "Authorization: Bearer $OPENAI_API_KEY" ${commandLine(content)}`;
}

function actionOf(plan) {
  if (!plan) return "Plan";
  if (!plan.service) return "Serve";
  return plan.service.changes.length ? `Update ${plan.service.name}` : `Open ${plan.service.name}`;
}

function serveForm() {
  const values = { model: "", gpus: "" };
  let draft = {};

  /** The first press shows the plan, and the second submits it. */
  async function onsubmit(event) {
    event.preventDefault();
    const sent = draft;
    if (sent.isSent) return;
    Object.assign(sent, { isSent: true, error: null });
    try {
      if (sent.plan) {
        go(pageUrl("jobs", await carryOut(sent.plan, sent.key)));
      } else {
        const body = { model: values.model.trim(), options: values.gpus ? { gpus: +values.gpus } : {} };
        sent.command = commandLine(["gpulayer", "serve", body.model, ...(values.gpus ? ["--gpus", values.gpus] : [])]);
        sent.key = crypto.getRandomValues(new Uint32Array(4)).join("-");
        sent.plan = await plan(body);
      }
    } catch (error) {
      sent.error = error;
    }
    sent.isSent = false;
    redraw();
  }

  const field = (key, label, attributes) => {
    const oninput = (event) => {
      values[key] = event.target.value;
      draft = {};
    };
    return h("label.field", label, h("input", { ...attributes, value: values[key], spellcheck: "false", oninput }));
  };

  return () =>
    h(
      "form",
      { onsubmit },
      card(
        "Serve a model",
        h(
          "div.fields",
          field("model", "Model", { placeholder: "Qwen/Qwen3-8B", required: true, autocapitalize: "off" }),
          field("gpus", "GPUs per replica", { type: "number", step: "any", min: 0, placeholder: "as needed" }),
        ),
        errorBox(draft.error),
        draft.plan && [
          h("pre", { "aria-live": "polite" }, draft.plan.explanation.join("\n")),
          draft.plan.notes.map((text) => h("div.notice.warn", sentence(text))),
          draft.plan.service?.changes.length > 0 &&
            h("div.field", `Changes to ${draft.plan.service.name}`, h("pre", draft.plan.service.changes.join("\n"))),
          h("div.field", "Equivalent command", copyable(draft.command)),
          h("div.field", "Example request", copyable(exampleRequest(draft.plan))),
        ],
        h(
          "div.buttons",
          h("button.primary", { type: "submit", "aria-busy": draft.isSent && "true" }, actionOf(draft.plan)),
        ),
      ),
    );
}
