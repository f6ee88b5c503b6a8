// The fields of a key, for creating and for editing one.

import { h } from "../dom.js";
import { servedNames } from "../live.js";

// Each is [the key in the request, the label, the option of the command].
export const LIMITS = [
  ["requests_per_minute", "Requests per minute", "--rpm"],
  ["tokens_per_minute", "Tokens per minute", "--tpm"],
  ["concurrent_requests", "Concurrent requests", "--concurrency"],
  ["budget_tokens", "Token budget", "--budget"],
];

export const namesIn = (text = "") =>
  text
    .split(",")
    .map((name) => name.trim())
    .filter(Boolean);

/** Each of these shows `values[key]`, and writes the user's input there. */
export function textField(values, key, label, attributes) {
  const oninput = (event) => (values[key] = event.target.value);
  return h("label.field", label, h("input", { spellcheck: "false", ...attributes, value: values[key] ?? "", oninput }));
}

export function checkField(values, key, label) {
  const onchange = (event) => (values[key] = event.target.checked);
  return h("label.check", h("input", { type: "checkbox", checked: Boolean(values[key]), onchange }), label);
}

/** A key may name a model that is served later, so this is only a warning. */
export function modelWarning(values, allowance) {
  const known = [...servedNames(), ...(allowance?.models ?? []).map((model) => model.name)];
  const unknown = namesIn(values.models).filter((name) => !known.includes(name));
  const text = `You have no model or route named ${unknown.join(" or ")}. Check the spelling.`;
  return h("div", { "aria-live": "polite" }, allowance && unknown.length > 0 && h("p.notice.warn", text));
}

export function limitFields(values) {
  const onchange = (event) => (values.budget_period = event.target.value);
  const periods = ["month", "day"].map((value) => h("option", { value }, `every ${value}`));
  return [
    textField(values, "models", "Models, with commas", { placeholder: "all" }),
    LIMITS.map(([key, label]) => textField(values, key, label, { type: "number", min: 1, placeholder: "no limit" })),
    h("label.field", "The budget renews", h("select", { value: values.budget_period ?? "month", onchange }, periods)),
  ];
}
