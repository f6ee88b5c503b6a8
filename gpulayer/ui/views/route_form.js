// The actions that add, edit and remove a route.

import { request } from "../api.js";
import { h } from "../dom.js";
import { servedNames } from "../live.js";
import { checkField, textField } from "./key_form.js";

const wordsIn = (text) => text.split(/,?\s+/).filter(Boolean);

function targetOf(word) {
  const [, name, weight] = /^(.+)=(\d+)%?$/.exec(word) ?? [word, word, 1];
  return { name, weight: +weight };
}

const targetsIn = (values) => wordsIn(values.targets).map(targetOf);
const wordOf = ({ name, weight }) => `${name}=${weight}`;

/** Return the settings of each URL in the form. Those without a field, such as the CA, stay as the route has them. */
function urlsIn(values) {
  const names = new Set([...targetsIn(values).map((each) => each.name), ...wordsIn(values.fallbacks)]);
  const urls = [...names].filter((name) => /^https?:\/\//.test(name));
  return urls.map((url) => (values.urls[url] ??= { url }));
}

const valuesOf = (route) => ({
  name: route?.name ?? "",
  targets: route?.targets.map(wordOf).join(" ") ?? "",
  fallbacks: route?.fallbacks.join(" ") ?? "",
  shared: route?.shared ?? false,
  urls: Object.fromEntries((route?.url_settings ?? []).map((each) => [each.url, { ...each }])),
});

const urlFields = (settings) =>
  h(
    "div.fields",
    textField(settings, "model", `Model at ${settings.url}`, { placeholder: "the route's name" }),
    textField(settings, "secret", "Name of the secret with its key", { placeholder: "none" }),
  );

const fields = (values, isNew) => [
  isNew && textField(values, "name", "Name", { required: true, placeholder: "chat" }),
  textField(values, "targets", "Targets", { required: true, placeholder: "llm=95 llm-new=5" }),
  textField(values, "fallbacks", "Fallbacks", { placeholder: "none" }),
  checkField(values, "shared", "Share with all users"),
  urlsIn(values).map(urlFields),
];

function command(values) {
  const urls = urlsIn(values);
  // `route set` gives all URLs the same settings.
  if (urls.length > 1) return ["apply", "FILE"];
  const words = ["route", "set", values.name || "NAME", ...targetsIn(values).map(wordOf)];
  for (const name of wordsIn(values.fallbacks)) words.push("--fallback", name);
  if (values.shared) words.push("--shared");
  const [url = {}] = urls;
  if (url.model) words.push("--model", url.model);
  if (url.secret) words.push("--secret", url.secret);
  if (url.ca) words.push("--ca", "FILE");
  if (url.timeout_seconds) words.push("--timeout", `${url.timeout_seconds}s`);
  return words;
}

const body = (values) => ({
  name: values.name.trim(),
  targets: targetsIn(values),
  fallbacks: wordsIn(values.fallbacks),
  shared: values.shared,
  urls: urlsIn(values).map((each) => ({ ...each, model: each.model || undefined, secret: each.secret || undefined })),
});

function nameWarning({ routes }, values) {
  const name = values.name.trim();
  if (routes.some((route) => route.name === name))
    return h("p.notice.warn", `This replaces the existing route ${name}.`);
  return servedNames().includes(name) && h("p.notice.warn", `Requests for the model ${name} then follow this route.`);
}

/** Without a `route`, the action adds one. */
export const setRoute = (route, done) => ({
  label: route ? "Edit" : "Add a route",
  confirmation: "Save",
  role: "admin",
  title: route ? `Edit the route ${route.name}` : "Add a route",
  text: "Name models, services, routes or base URLs, separated by spaces. Prompts for a URL leave the cluster.",
  preview: route ? undefined : { load: () => request("GET", "/v1/routes"), describe: nameWarning },
  form: { values: () => valuesOf(route), describe: (values) => fields(values, !route) },
  command,
  path: "/v1/routes",
  body,
  result: ({ name, notes = [] }) => [`Saved the route ${name}`, ...notes].join("; "),
  done,
});

export const removeRoute = ({ name }, done) => ({
  label: "Remove",
  isDangerous: true,
  role: "admin",
  title: `Remove the route ${name}?`,
  text: "Requests for this name then fail, unless a served model has it.",
  isDestructive: () => true,
  command: () => ["route", "remove", name],
  method: "DELETE",
  path: `/v1/routes?name=${encodeURIComponent(name)}`,
  result: () => `Removed the route ${name}`,
  done,
});
