// The admin's table of people, with their access, their GPUs and their spending.

import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, date, gpuCount, number, sentence } from "../format.js";
import { nowUtc } from "../live.js";
import { pageUrl } from "../router.js";
import { ago, badge, card, errorBox, loaded, meter, pager, searchField, searchMatcher, table } from "../widgets.js";
import { BUDGETS, EVERYONE, editBudgets, limitsSetFor } from "./budgets.js";
import { newLoginCard } from "./new_login.js";
import { actionsFor, belongingsCard, notebookText, stateBadge } from "./person.js";
import { addPerson, dayOf, parkNotebook } from "./person_actions.js";

// The list can have thousands of people. The page's own changes show at once.
const POLL_SECONDS = 15;
const SLOW_POLL_SECONDS = 60;
const USAGE_DAYS = 30;
const NAMES_SHOWN_MAX = 10;

function nameOf({ name, email, role, state }) {
  // A token without a user is an owner but no person, and a leader before 0.7.0 describes no single person.
  const hasPage = state && !name.startsWith("token:");
  return [
    hasPage ? h("a.name", { href: pageUrl("people", name) }, name) : h("b", name),
    h("div.hint", [role, email].filter(Boolean).join(", ")),
  ];
}

function accessOf(person) {
  const end = person.ends_at_utc;
  return [
    stateBadge(person),
    end && h("div.hint.nowrap", { title: date(end) }, `${end > nowUtc() ? "until" : "since"} ${dayOf(end)}`),
  ];
}

function spending(person, budget, policy) {
  const spent = person[budget.spent];
  const limit = limitsSetFor(policy, person.name)[budget.key] ?? limitsSetFor(policy, EVERYONE)[budget.key];
  if (typeof limit !== "number") return number(spent);
  return [meter(spent / limit, `${number(spent)} of ${number(limit)}`), " ", spent >= limit && badge("spent", "warn")];
}

/** The month is always shown, and the other periods once anybody has a budget or spending outside the cluster. */
function isWorthShowing(budget, owners, policy) {
  const isSet = Object.values(policy.more_limits ?? {}).some((limits) => budget.key in limits);
  const isUsedOutside = budget.key === "outside_tokens_per_month" && owners.some((each) => each[budget.spent]);
  return budget.key === "tokens_per_month" || isSet || isUsedOutside;
}

/** The report has a row for each owner and GPU model. */
function hoursByOwner(usage) {
  const hours = new Map();
  for (const row of usage?.rows ?? []) hours.set(row.owner, (hours.get(row.owner) ?? 0) + row.gpu_hours);
  return hours;
}

function peopleCard(owners, policy, usage, paging, done) {
  const matches = searchMatcher();
  const hours = hoursByOwner(usage);
  const rows = owners.filter((each) => matches(each.name, each.email, each.role, each.state));
  rows.sort((a, b) => b.ends_soon - a.ends_soon || a.removed - b.removed || b.tokens_this_month - a.tokens_this_month);
  const budgets = BUDGETS.filter((budget) => isWorthShowing(budget, owners, policy));
  const columns = [
    ["Person", nameOf],
    ["Access", accessOf],
    ["Last active", (each) => ago(each.last_active_at_utc)],
    ["GPU quota", (each) => (each.max_gpus == null ? NONE : gpuCount(each.max_gpus)), "number"],
    [`GPU-hours, ${USAGE_DAYS} days`, (each) => (usage ? number(hours.get(each.name) ?? 0) : NONE), "number"],
    ["Keys", (each) => number(each.keys), "number"],
    ...budgets.map((budget) => [budget.heading, (each) => spending(each, budget, policy)]),
    ["", (each) => h("div.buttons", actionsFor(each, policy, done).map(actionButton))],
  ];
  return card(
    ["People", h("span.count", number(rows.length)), searchField("Search by name, email or role")],
    table(columns, rows, { key: (each) => each.name, empty: "Nobody matches.", paging }),
  );
}

function notebooksCard(owners, paging, done) {
  const rows = owners.filter((each) => each.notebook);
  if (!rows.length) return null;
  rows.sort((a, b) => b.notebook.gpus - a.notebook.gpus || b.notebook.size_bytes - a.notebook.size_bytes);
  const columns = [
    ["Notebook", ({ notebook }) => h("a.name", { href: pageUrl("jobs", notebook.id) }, notebook.name)],
    ["Owner", (each) => each.name],
    ["State", (each) => notebookText(each.notebook)],
    ["", ({ notebook }) => notebook.gpus > 0 && h("div.buttons", actionButton(parkNotebook(notebook, done)))],
  ];
  return card("Notebooks without an active owner", table(columns, rows, { key: (each) => each.name, paging }));
}

function notices(owners) {
  const ending = owners.filter((each) => each.ends_soon).map((each) => each.name);
  const more = ending.length > NAMES_SHOWN_MAX && ` and ${number(ending.length - NAMES_SHOWN_MAX)} more`;
  const notes = owners.flatMap((each) => each.notes ?? []).slice(0, NAMES_SHOWN_MAX);
  return [
    ending.length > 0 &&
      h("div.notice.warn", "Access ends within a week: ", ending.slice(0, NAMES_SHOWN_MAX).join(", "), more, "."),
    notes.map((text) => h("div.notice.warn", sentence(text))),
  ];
}

export function peopleView(signal) {
  const people = poll(signal, "/v1/people", POLL_SECONDS);
  const policy = poll(signal, "/v1/policy", POLL_SECONDS);
  const cluster = poll(signal, "/v1/cluster", SLOW_POLL_SECONDS);
  const sinceUtc = Math.floor(nowUtc() - USAGE_DAYS * 86400);
  const usage = poll(signal, `/v1/usage?by=owner&since_utc=${sinceUtc}`, SLOW_POLL_SECONDS);
  const paging = pager(50);
  const notebookPaging = pager(50);
  let changeCount = 0;
  let newLogin = null;
  let removal = null;

  function done(response) {
    changeCount++;
    const isRemoval = response?.cancelled_jobs !== undefined;
    removal = isRemoval ? { ...response, removed: true } : null;
  }

  function showLogin(made) {
    newLogin = made;
    done();
  }

  function list({ owners }) {
    if (!owners) return h("p.empty", "This table needs a leader of release 0.5.0 or later.");
    return [
      notices(owners),
      loaded(policy, (found) => peopleCard(owners, found, usage.data, paging, done)),
      notebooksCard(owners, notebookPaging, done),
    ];
  }

  return () => {
    people.refreshOn(changeCount);
    policy.refreshOn(changeCount);
    const add = actionButton(addPerson(() => people.data?.owners ?? [], showLogin));
    const defaults = policy.data && actionButton(editBudgets(EVERYONE, policy.data, done));
    return [
      h("div.heading", h("h1", "People"), h("div.buttons", add, defaults)),
      newLogin && newLoginCard(newLogin, cluster.data?.authority, () => (newLogin = null)),
      removal && belongingsCard(removal, done),
      loaded(people, list),
      !people.error && errorBox(usage.error),
    ];
  };
}
