// List, create and revoke gateway keys, and open a service with a new one.

import { actionButton, announce } from "../actions.js";
import { poll, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { NONE, date, number } from "../format.js";
import { nowUtc } from "../live.js";
import { hasRole, session } from "../session.js";
import { badge, card, copyable, errorBox, loaded, meter, pager, table } from "../widgets.js";

const POLL_SECONDS = 3;
const OPEN_SECONDS = 12 * 3600;
const FIELDS = [
  ["label", "Label"],
  ["job", "Service", "all"],
  ["models", "Models", "all"],
  ["days", "Valid for days", "until revoked"],
  ["requests_per_minute", "Requests per minute", "no limit"],
  ["tokens_per_minute", "Tokens per minute", "no limit"],
  ["concurrent_requests", "Concurrent requests", "no limit"],
  ["budget_tokens", "Tokens per month", "no limit"],
];
const TEXTS = ["label", "job", "models", "user"];

/** Create a key that expires, and wait until the gateways have it. */
export async function temporaryKey(label, job, seconds) {
  const key = await request("POST", "/v1/tokens", { body: { role: "invoke", label, job, lasts_seconds: seconds } });
  await new Promise((resolve) => setTimeout(resolve, 500));
  return key;
}

/** The request outlives the page. */
export const removeKey = (id) => request("DELETE", `/v1/tokens/${id}`, { keepalive: true });

/** A button that opens a service in a new tab, signed in with a key that only this service accepts. */
export function openButton(job, url) {
  const isAllowed = job.owner === session.caller?.name ? hasRole("submit") : hasRole("admin") && !job.gateway.private;
  async function onclick() {
    // A browser opens a tab only while it handles the click.
    const tab = open();
    if (tab) tab.opener = null;
    try {
      const key = await temporaryKey("web page", job.name, OPEN_SECONDS);
      const { origin, pathname } = new URL(url);
      (tab ?? window).location = `${origin}/.gpulayer/sign-in?next=${encodeURIComponent(pathname)}#${key.token}`;
    } catch (error) {
      tab?.close();
      announce(`Cannot open ${job.name}`, error.message);
    }
  }
  return isAllowed && h("button", { onclick }, "Open");
}

const revoke = (key) => ({
  label: "Revoke",
  role: key.user === session.caller?.name ? "submit" : "admin",
  title: `Revoke ${key.label || key.id}?`,
  text: "Its requests end at once. This cannot be undone.",
  isDestructive: () => true,
  command: () => ["token", "revoke", key.id],
  method: "DELETE",
  path: `/v1/tokens/${key.id}`,
  result: () => `Revoked ${key.id}`,
});

function limitsOf({ limits }) {
  const parts = [
    limits.requests_per_minute && `${number(limits.requests_per_minute)} requests/min`,
    limits.tokens_per_minute && `${number(limits.tokens_per_minute)} tokens/min`,
    limits.concurrent_requests && `${limits.concurrent_requests} at a time`,
    limits.models.join(", "),
    limits.background && "background",
  ];
  return parts.filter(Boolean).join("; ") || NONE;
}

function spent({ limits, tokens_today: today, tokens_this_month: month }) {
  const [tokens, period] = limits.budget_period === "day" ? [today, "today"] : [month, "this month"];
  const budget = limits.budget_tokens;
  return budget
    ? meter(tokens / budget, `${number(tokens)} of ${number(budget)} ${period}`)
    : `${number(month)} this month`;
}

const COLUMNS = [
  ["Key", (key) => [h("b", key.label), " ", h("code.nowrap", key.id), " ", key.manages && badge("manages", "warn")]],
  ["Owner", (key) => key.user ?? NONE],
  ["Service", (key) => key.job ?? (key.own_services_only ? "the owner's" : "all")],
  ["Limits", limitsOf],
  ["Tokens", spent],
  ["Expires", ({ expires_at_utc: at }) => (at === null ? NONE : at < nowUtc() ? badge("expired", "warn") : date(at))],
  ["", (key) => actionButton(revoke(key))],
];

export function keysTab(signal) {
  const tokens = poll(signal, "/v1/tokens", POLL_SECONDS);
  const paging = pager(50);
  let values = {};
  let draft = {};

  async function onsubmit(event) {
    event.preventDefault();
    if (draft.isSent) return;
    draft = { isSent: true };
    const given = Object.entries(values).filter(([, value]) => value);
    const { days, models, ...rest } = Object.fromEntries(
      given.map(([key, value]) => [key, TEXTS.includes(key) ? value.trim() : value === true || +value]),
    );
    const more = { lasts_seconds: days && days * 86400, models: models?.split(/[\s,]+/).filter(Boolean) };
    try {
      draft = { made: await request("POST", "/v1/tokens", { body: { role: "invoke", ...rest, ...more } }) };
      values = {};
    } catch (error) {
      draft = { error };
    }
    redraw();
  }

  const field = ([key, label, placeholder]) => {
    const kind = TEXTS.includes(key) ? { spellcheck: "false" } : { type: "number", min: 1 };
    const oninput = (event) => (values[key] = event.target.value);
    if (key === "job" && !hasRole("admin")) placeholder = "all of yours";
    return h("label.field", label, h("input", { ...kind, placeholder, value: values[key] ?? "", oninput }));
  };
  const check = (key, label) => {
    const onchange = (event) => (values[key] = event.target.checked);
    return h("label.check", h("input", { type: "checkbox", checked: Boolean(values[key]), onchange }), label);
  };
  const form = () =>
    card(
      "Create a key",
      h("div.fields", FIELDS.map(field), hasRole("admin") && h("label.field", "Owner", ownerInput())),
      check("background", "Use only spare capacity"),
      check("manages", "Open management paths, such as those that replace a model's weights"),
      errorBox(draft.error),
      draft.made && h("div.field", "Copy the key now. It is not shown again.", copyable(draft.made.token)),
      h("div.buttons", h("button.primary", { type: "submit", "aria-busy": draft.isSent && "true" }, "Create")),
    );
  const ownerInput = () =>
    h("input", {
      placeholder: "you",
      value: values.user ?? "",
      oninput: (event) => (values.user = event.target.value),
    });

  return () => {
    tokens.refreshOn(draft.made?.id ?? null);
    const keys = (found) => found.tokens.filter((each) => each.limits);
    return [
      hasRole("submit") && h("form", { onsubmit }, form()),
      loaded(tokens, (found) =>
        card("Keys", table(COLUMNS, keys(found), { key: (key) => key.id, empty: "No keys.", paging })),
      ),
    ];
  };
}
