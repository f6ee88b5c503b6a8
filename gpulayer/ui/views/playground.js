// Chat with a served model, and show its speed. The model's output only ever becomes text.

import { jobPath, poll, request, stream } from "../api.js";
import { h, redraw } from "../dom.js";
import { commandLine, duration, latency, number } from "../format.js";
import { live } from "../live.js";
import { param, setParam } from "../router.js";
import { hasRole, session } from "../session.js";
import { card, copyable, errorBox, muted } from "../widgets.js";
import { removeKey, temporaryKey } from "./keys.js";

const ROUTES_SECONDS = 30;
const KEY_SECONDS = 3600;

export function playgroundTab(signal) {
  const routes = poll(signal, "/v1/routes", ROUTES_SECONDS);
  const values = { system: "", message: "", key: "" };
  const keys = new Map();
  const urls = new Map();
  let turns = [];
  let running = null;
  let error = null;
  function removeKeys() {
    keys.forEach((key) => removeKey(key.id).catch(() => {}));
    keys.clear();
  }
  signal.addEventListener("abort", removeKeys);
  addEventListener("pagehide", removeKeys, { signal });

  /** Return each model's name with the job that serves it. For a route, that is its first. */
  function models() {
    const jobs = live.jobs.filter((job) => job.gateway && job.ended_at_utc === null);
    const served = jobs.flatMap((job) => job.gateway.models.map((name) => [name, { job }]));
    const routed = (routes.data?.routes ?? []).map(({ name, services }) => [
      name,
      { job: jobs.find((job) => job.id === services[0]?.job_id), isRoute: true },
    ]);
    return new Map([...served.sort(), ...routed].filter(([, { job }]) => job));
  }

  const canMakeKey = (job) =>
    job.owner === session.caller?.name ? hasRole("submit") : hasRole("admin") && !job.gateway.private;

  async function keyFor({ job, isRoute }) {
    if (values.key.trim()) return values.key.trim();
    if (!canMakeKey(job)) {
      if (job.gateway.public) return "";
      const giver = `${job.owner ?? "its owner"}${job.gateway.private ? "" : " or an admin"}`;
      const hint = `ask ${giver} for one, and paste it in the field Key`;
      throw { message: `the service ${job.name} needs a key`, hint };
    }
    const scope = isRoute ? null : job.name;
    if (!(keys.get(scope)?.renewAt > Date.now())) {
      const key = await temporaryKey("playground", scope, KEY_SECONDS);
      keys.set(scope, { ...key, renewAt: Date.now() + 500 * KEY_SECONDS });
    }
    return keys.get(scope).token;
  }

  async function noteWait(answer, job) {
    answer.isStarting = true;
    const status = await request("GET", jobPath(job.id)).catch(() => null);
    answer.waitSeconds = status?.autoscaling?.expected_wait_seconds;
    redraw();
  }

  async function send(event, model, served) {
    event.preventDefault();
    if (running || !values.message.trim()) return;
    const question = { role: "user", content: values.message };
    const answer = { role: "assistant", content: "", reasoning: "", parts: 0, model };
    const messages = [...(values.system ? [{ role: "system", content: values.system }] : []), ...turns, question];
    const stop = (running = new AbortController());
    [turns, values.message, error] = [[...turns, question, answer], "", null];
    if (!served.job.ready) noteWait(answer, served.job);
    try {
      const body = {
        model,
        key: await keyFor(served),
        messages: messages.map(({ role, content }) => ({ role, content })),
      };
      const began = performance.now();
      await stream("/v1/chats", body, AbortSignal.any([signal, stop.signal]), (part) => {
        if (part.error) throw { message: part.error };
        answer.tokens = part.output_tokens ?? answer.tokens;
        if (!part.text && !part.reasoning) return;
        answer.content += part.text;
        answer.reasoning += part.reasoning;
        answer.parts++;
        answer.lastSeconds = (performance.now() - began) / 1000;
        answer.firstSeconds ??= answer.lastSeconds;
      });
    } catch (failure) {
      if (!stop.signal.aborted) error = failure;
    }
    if (!answer.parts) [turns, values.message] = [turns.slice(0, -2), values.message || question.content];
    running = null;
    redraw();
  }

  function snippets(model, job) {
    if (!urls.has(job.id)) {
      urls.set(job.id, null);
      request("GET", `/v1/jobs/${job.id}/url`).then(
        (found) => (urls.set(job.id, found.base_url), redraw()),
        () => {},
      );
    }
    const url = urls.get(job.id);
    const messages = [{ role: "user", content: turns.at(-2)?.content ?? "Hello" }];
    const curl = commandLine(["curl", `${url}/chat/completions`, "--json", JSON.stringify({ model, messages })]);
    const python = [
      "from openai import OpenAI",
      `client = OpenAI(base_url=${JSON.stringify(url)})  # reads $OPENAI_API_KEY`,
      `response = client.chat.completions.create(model=${JSON.stringify(model)}, messages=${JSON.stringify(messages)})`,
      "print(response.choices[0].message.content)",
    ];
    return (
      url &&
      card(
        "Code",
        h("div.field", "Python", copyable(python.join("\n"))),
        h("div.field", "curl", copyable(`${curl} -H "Authorization: Bearer $OPENAI_API_KEY"`)),
      )
    );
  }

  const input = (tag, key, more) =>
    h(tag, { value: values[key], oninput: (event) => (values[key] = event.target.value), ...more });

  return () => {
    const all = models();
    const model = all.has(param("model")) ? param("model") : all.keys().next().value;
    if (model === undefined) return h("p.empty", "No model is served.");
    const served = all.get(model);
    const onsubmit = (event) => send(event, model, served);
    const onkeydown = (event) => event.key === "Enter" && !event.shiftKey && !event.isComposing && onsubmit(event);
    const options = [...all.keys()].map((name) => h("option", { key: name, value: name }, name));
    const keyHint = canMakeKey(served.job) ? "created for you" : served.job.gateway.public ? "not needed" : "gpl_…";
    const choose = (event) => setParam("model", event.target.value);
    const form = card(
      "Chat",
      h(
        "div.fields",
        h("label.field", "Model", h("select", { value: model, onchange: choose }, options)),
        h("label.field", "System prompt", input("input", "system")),
        h("label.field", "Key", input("input", "key", { type: "password", autocomplete: "off", placeholder: keyHint })),
      ),
      h("div.chat", { role: "log" }, turns.map(turn)),
      errorBox(error),
      h("label.field", "Message", input("textarea", "message", { rows: 3, onkeydown })),
      h(
        "div.buttons",
        h("button.primary", { type: "submit", disabled: Boolean(running) }, "Send"),
        running && h("button", { type: "button", onclick: () => running?.abort() }, "Stop"),
        !running && turns.length > 0 && h("button", { type: "button", onclick: () => (turns = []) }, "Clear"),
      ),
    );
    return [h("form", { onsubmit }, form), snippets(model, served.job)];
  };
}

function waiting({ isStarting, waitSeconds }) {
  if (!isStarting) return "Waiting for the model…";
  return `The model is starting. The expected wait is ${waitSeconds ? duration(Math.ceil(waitSeconds)) : "unknown"}.`;
}

function turn({ role, model, content, reasoning, parts, tokens = parts, firstSeconds, lastSeconds, ...wait }) {
  const speed = lastSeconds > firstSeconds && `, ${number((tokens - 1) / (lastSeconds - firstSeconds))} tokens/s`;
  return h(
    "div.turn",
    { class: role },
    h("b", model ?? "You"),
    reasoning && h("p.muted", reasoning),
    h("p", content),
    role === "assistant" &&
      muted(parts ? [`${tokens} tokens, the first after ${latency(firstSeconds)}`, speed] : waiting(wait)),
  );
}
