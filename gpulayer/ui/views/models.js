// Serve a model by its name, and list the weights that nodes hold.

import { announce } from "../actions.js";
import { poll, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { NONE, commandLine, duration, percent, sentence, size } from "../format.js";
import { go, pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { card, copyable, errorBox, loaded, meter, nodeLink, reason, table } from "../widgets.js";

const POLL_SECONDS = 1;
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
  const fraction = done / Math.max(1, total);
  const time = left === null ? "" : `, ${duration(left)} left`;
  return h("div", meter(fraction, `${node}: ${percent(100 * fraction)}, ${size(rate / MIB)}/s${time}`));
}

export function modelsView(signal) {
  const weights = poll(signal, "/v1/weights", POLL_SECONDS);
  const form = serveForm();
  return () => [
    h("div.heading", h("h1", "Models")),
    hasRole("submit") && form(),
    loaded(weights, (found) =>
      card("Weights", table(COLUMNS, found.weights, { key: (each) => each.reference, empty: "No node has weights." })),
    ),
  ];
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
        const headers = { "Idempotency-Key": sent.key };
        const job = await request("POST", "/v1/jobs", { body: sent.plan.spec, headers });
        announce(`Submitted ${job.name}`, job.warning);
        go(pageUrl("jobs", job.id));
      } else {
        const body = { model: values.model.trim(), options: values.gpus ? { gpus: +values.gpus } : {} };
        sent.command = commandLine(["gpulayer", "serve", body.model, ...(values.gpus ? ["--gpus", values.gpus] : [])]);
        sent.key = crypto.getRandomValues(new Uint32Array(4)).join("-");
        sent.plan = await request("POST", "/v1/model-plans", { body });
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
          h("div.field", "Equivalent command", copyable(draft.command)),
        ],
        h(
          "div.buttons",
          h("button.primary", { type: "submit", "aria-busy": draft.isSent && "true" }, draft.plan ? "Serve" : "Plan"),
        ),
      ),
    );
}
