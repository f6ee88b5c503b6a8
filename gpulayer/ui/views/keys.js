// List, search, create, edit and revoke gateway keys, and open a service with a new one.

import { poll, request } from "../api.js";
import { actionButton, announce } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { NONE, date, number, sentence } from "../format.js";
import { nowUtc } from "../live.js";
import { param } from "../router.js";
import { hasRole, session } from "../session.js";
import { noteTabKey } from "../sign_out.js";
import { ago, badge, card, errorBox, loaded, meter, pager, searchField, searchMatcher, table } from "../widgets.js";
import { allowanceCard, pollAllowance } from "./allowance.js";
import { clientSettings } from "./client_settings.js";
import { LIMITS, checkField, limitFields, modelWarning, namesIn, textField } from "./key_form.js";

// An admin's list can have thousands of keys. The page's own changes show at once.
const POLL_SECONDS = 15;
const OPEN_SECONDS = 12 * 3600;
const OPENED_NAMES_MAX = 10;

/** With the role read, that depends on how the caller has signed in, which only their `allowance` says. */
export const mayCreateKeys = (allowance) =>
  hasRole("submit") || session.caller?.role === "consumer" || Boolean(allowance?.may_create_keys);
const isOwn = (key) => key.user === session.caller?.name;

/** Create a key that expires. */
function temporaryKey(label, job, seconds) {
  return request("POST", "/v1/tokens", { body: { role: "invoke", label, job, lasts_seconds: seconds } });
}

/** A button that opens a service in a new tab, signed in with a key that only this service accepts. */
export function openButton(job, url) {
  const isAllowed = job.owner === session.caller?.name ? hasRole("submit") : hasRole("admin") && !job.gateway.private;
  async function onclick() {
    // A browser opens a tab only while it handles the click.
    const tab = open();
    if (tab) tab.opener = null;
    try {
      const key = await temporaryKey("web page", job.name, OPEN_SECONDS);
      await noteTabKey(session.caller.name, key.id, key.token);
      const { origin, pathname } = new URL(url);
      (tab ?? window).location = `${origin}/.gpulayer/sign-in?next=${encodeURIComponent(pathname)}#${key.token}`;
    } catch (error) {
      tab?.close();
      announce(`Cannot open ${job.name}`, error.message);
    }
  }
  return isAllowed && h("button", { onclick }, "Open");
}

/** Return the changes that `values` make to a key, as the request's body. */
function changesOf(key, values) {
  const before = { label: key.label, ...key.limits };
  const after = {
    ...values,
    ...Object.fromEntries(LIMITS.map(([name]) => [name, +values[name]])),
    models: namesIn(values.models),
  };
  return Object.fromEntries(Object.entries(after).filter(([name, value]) => String(value) !== String(before[name])));
}

function updateCommand(key, values) {
  const changes = changesOf(key, values);
  const words = ["token", "update", key.id];
  if ("label" in changes) words.push("--label", changes.label);
  for (const [name, , option] of LIMITS) {
    const isBudget = name === "budget_tokens";
    const period = isBudget && +values[name] ? `/${values.budget_period}` : "";
    if (name in changes || (period && "budget_period" in changes)) words.push(option, `${+values[name]}${period}`);
  }
  if (changes.models)
    words.push(...(changes.models.length ? changes.models : [""]).flatMap((name) => ["--model", name]));
  if ("background" in changes) words.push(changes.background ? "--background" : "--background=false");
  return words;
}

const edit = (key, done, allowance) => ({
  label: "Edit",
  confirmation: "Save",
  role: "admin",
  isAllowed: isOwn(key) && key.own_services_only,
  title: `Edit ${key.label || key.id}`,
  text: "The key itself stays the same, so its clients need no change.",
  form: {
    values: () => ({
      label: key.label,
      ...key.limits,
      ...Object.fromEntries(LIMITS.map(([name]) => [name, key.limits[name] || ""])),
      models: key.limits.models.join(", "),
    }),
    describe: (values) => [
      h("div.fields", textField(values, "label", "Label", { autofocus: true }), limitFields(values)),
      modelWarning(values, allowance.data),
      checkField(values, "background", "Use only spare capacity"),
    ],
  },
  command: (values) => updateCommand(key, values),
  path: `/v1/tokens/${key.id}`,
  body: (values) => changesOf(key, values),
  result: () => `Changed ${key.id}`,
  notes: (response) => response.notes?.map(sentence),
  done,
});

const revoke = (key, done) => ({
  label: "Revoke",
  isDangerous: true,
  role: "admin",
  isAllowed: isOwn(key),
  title: `Revoke ${key.label || key.id}?`,
  text: "Its requests end at once. This cannot be undone.",
  isDestructive: () => true,
  command: () => ["token", "revoke", key.id],
  method: "DELETE",
  path: `/v1/tokens/${key.id}`,
  result: () => `Revoked ${key.id}`,
  done,
});

function suspendOrRestore(key, done) {
  const [label, verb] = key.suspended_by ? ["Restore", "restore"] : ["Suspend", "suspend"];
  return {
    label,
    role: "admin",
    isAllowed: isOwn(key) && key.suspended_by !== "admin",
    title: `${label} ${key.label || key.id}?`,
    text: key.suspended_by ? "The same key works again." : "Its requests are refused until you restore it.",
    isDestructive: () => !key.suspended_by,
    command: () => ["token", verb, key.id],
    path: `/v1/tokens/${key.id}/${verb}`,
    result: () => `${key.suspended_by ? "Restored" : "Suspended"} ${key.id}`,
    done,
  };
}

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

function expiry({ expires_at_utc: expires, lapses_at_utc: lapses, suspended_by: by, is_owner_barred: isBarred }) {
  if (by) return [badge("suspended", "warn"), h("div.hint", by === "admin" ? "by an admin" : "by its owner")];
  if (isBarred) return [badge("suspended", "warn"), h("div.hint", "while its owner has no access")];
  const [expiresAt, lapsesAt] = [expires ?? Infinity, lapses ?? Infinity];
  if (expiresAt <= nowUtc()) return badge("expired", "warn");
  if (lapsesAt <= nowUtc()) return [badge("suspended", "warn"), h("div.hint", "until its owner signs in")];
  return [
    expires === null ? lapses == null && NONE : date(expires),
    lapsesAt < expiresAt && h("div", `${date(lapses)}, unless its owner signs in before`),
  ];
}

/** Return whether `owner` uses single sign-on. Until they have a key, only their name tells. */
const keysLapse = (owner, keys) =>
  owner.endsWith("@sso") || keys.some((key) => key.user === owner && key.lapses_at_utc != null);

/** Say how long a key lasts if the form names no time. */
function usualLifetime(lapses) {
  if (lapses) return "until it lapses";
  const { expires_at_utc: expires, access_ends_at_utc: ends } = session.caller;
  return (expires || ends) && !hasRole("admin") ? "as long as your access" : "until revoked";
}

const COLUMNS = [
  ["Key", (key) => [h("b", key.label), " ", h("code.nowrap", key.id), " ", key.manages && badge("manages", "warn")]],
  ["Owner", (key) => key.user ?? NONE],
  [
    "Opens",
    (key) =>
      key.job ?? key.scope?.replace("_", " ") ?? (key.own_services_only ? "own and shared models" : "everything"),
  ],
  ["Limits", limitsOf],
  ["Tokens", spent],
  ["Last used", (key) => ago(key.last_used_at_utc)],
  ["Expires", expiry],
];

export function keysTab(signal) {
  const tokens = poll(signal, "/v1/tokens", POLL_SECONDS);
  const allowance = pollAllowance(signal);
  const paging = pager(50);
  let changeCount = 0;
  const done = () => changeCount++;
  const form = createForm(done);
  const actions = (key) =>
    h(
      "div.buttons",
      [edit, suspendOrRestore, revoke].map((action) => actionButton(action(key, done, allowance))),
    );

  function list(found) {
    const matches = searchMatcher();
    const all = found.tokens.filter((each) => each.limits).reverse();
    const keys = all.filter((key) => matches(key.label, key.id, key.user, key.job, ...key.limits.models));
    const empty = all.length ? "No key matches." : "No keys.";
    return card(
      ["Keys", h("span.count", number(keys.length)), searchField("Search by label, owner or id")],
      table([...COLUMNS, ["", actions]], keys, { key: (key) => key.id, empty, paging }),
    );
  }

  return () => {
    tokens.refreshOn(changeCount);
    const own = mayCreateKeys(allowance.data) && [
      allowanceCard(allowance.data),
      form(allowance.data, tokens.data?.tokens ?? []),
    ];
    return [own, loaded(tokens, list)];
  };
}

function creationOf(values) {
  const text = (key) => values[key]?.trim() || undefined;
  const models = namesIn(values.models);
  return {
    role: "invoke",
    ...Object.fromEntries(["label", "job", "user"].map((key) => [key, text(key)])),
    ...Object.fromEntries(LIMITS.map(([key]) => [key, +values[key] || undefined])),
    budget_period: values.budget_tokens ? values.budget_period : undefined,
    models: models.length ? models : undefined,
    lasts_seconds: values.days ? values.days * 86400 : undefined,
    background: values.background || undefined,
    manages: values.manages || undefined,
    scope: values.shared ? "shared_models" : undefined,
  };
}

function createForm(done) {
  let values = {};
  let draft = {};

  async function onsubmit(event) {
    event.preventDefault();
    if (draft.isSent) return;
    draft = { isSent: true };
    try {
      draft = { made: await request("POST", "/v1/tokens", { body: creationOf(values) }) };
      values = {};
      done();
    } catch (error) {
      draft = { error };
    }
    redraw();
  }

  return (allowance, keys) => {
    const lapses = keysLapse(values.user?.trim() || session.caller.name, keys);
    const content = card(
      "Create a key",
      h(
        "div.fields",
        textField(values, "label", "Label", { placeholder: "my laptop" }),
        textField(values, "days", "Valid for days", {
          type: "number",
          min: 1,
          placeholder: usualLifetime(lapses),
        }),
        hasRole("admin") && textField(values, "user", "Owner", { placeholder: "you" }),
      ),
      lapses &&
        h(
          "div.hint",
          "A key is suspended if its owner does not sign in for some time; the list shows the date. It works again after the next sign-in.",
        ),
      h(
        "details.more",
        h("summary", "Limits"),
        h(
          "div.fields",
          hasRole("submit") && textField(values, "job", "Service", { placeholder: "all" }),
          limitFields(values),
        ),
        modelWarning(values, allowance),
        checkField(values, "background", "Use only spare capacity"),
        hasRole("submit") && checkField(values, "shared", "Open only shared models"),
        hasRole("submit") &&
          checkField(values, "manages", "Open management paths, such as those that replace a model's weights"),
      ),
      errorBox(draft.error),
      h("div.buttons", h("button.primary", { type: "submit", "aria-busy": draft.isSent && "true" }, "Create")),
      draft.made && newKey(draft.made, allowance),
    );
    return h("form", { onsubmit }, content);
  };
}

/** Return the model that the user has come from, or else one whose prompts stay in the cluster. */
function exampleModel(names, allowance) {
  const models = names.map((name) => allowance?.models?.find((each) => each.name === name) ?? { name });
  const chosen = models.find((each) => each.name === param("model"));
  return chosen ?? models.find((each) => !each.leaves_cluster) ?? models[0] ?? {};
}

function newKey({ token, opens: names, notes }, allowance) {
  const model = exampleModel(names, allowance);
  const more = names.length > OPENED_NAMES_MAX && ` and ${number(names.length - OPENED_NAMES_MAX)} more`;
  return [
    notes.map((text) => h("div.notice.warn", sentence(text))),
    h(
      "div.notice.good",
      h("b", "Your key is below."),
      names.length > 0 && h("div", `The key opens ${names.slice(0, OPENED_NAMES_MAX).join(", ")}`, more, "."),
    ),
    clientSettings({
      url: allowance?.base_url,
      needsCa: allowance?.needs_cluster_ca,
      model: model.name,
      task: model.task ?? undefined,
      key: token,
    }),
    model.leaves_cluster && h("div.notice.warn", `Prompts for ${model.name} may leave the cluster.`),
  ];
}
