// One person: their access, their limits, and what they have in the cluster.

import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { commandLine, fileSize, gpuCount, localDay, number, sentence } from "../format.js";
import { pageUrl } from "../router.js";
import { session } from "../session.js";
import { ago, badge, card, copyable, errorBox, facts, loaded, muted } from "../widgets.js";
import { BUDGETS, spendingOf, spendingText } from "./budgets.js";
import { editLimits } from "./limits_form.js";
import * as change from "./person_actions.js";

const POLL_SECONDS = 15;
const TONES = { active: "good", suspended: "warn", ended: "warn", expired: "warn", removed: "bad" };

export function stateBadge({ state, ends_soon: endsSoon, ways_in: waysIn }) {
  // The API's "active" only means that the person is not locked out.
  if (state === "active" && waysIn?.length === 0) return badge("no login", "warn");
  return endsSoon ? badge("ends soon", "warn") : badge(state, TONES[state]);
}

/** Return the actions that the person's state allows. */
export function actionsFor(person, policy, done) {
  if (person.removed) return [change.restore(person, done)];
  const maySuspend = person.can_be_locked_out && person.name !== session.caller.name;
  const offered = [
    editLimits([person], policy, done),
    change.hasEnd(person) && change.extend(person, done),
    person.can_be_locked_out && change.setEndDate(person, done),
    person.state === "suspended" ? change.restore(person, done) : maySuspend && change.suspend(person, done),
    person.can_be_locked_out !== false && change.remove(person, done),
  ];
  return offered.filter(Boolean);
}

function accessCard(person, teams) {
  const ownTeams = teams.filter((team) => team.members.includes(person.name)).map((team) => team.name);
  const loginText = ({ id, role, expires_at_utc: end }) =>
    h("div", end ? `expires on ${localDay(end)} ` : "does not expire ", muted(`(${id}, ${role})`));
  return card(
    "Access",
    facts({
      Role: person.role,
      Email: person.email,
      Teams: ownTeams.join(", "),
      "Signs in with": person.ways_in.join(", ") || "none",
      Logins: person.logins.length > 0 && person.logins.map(loginText),
      Keys: number(person.keys),
      "End date for all logins": person.end_date_utc && localDay(person.end_date_utc),
      "Last active": ago(person.last_active_at_utc),
    }),
  );
}

export const usageUrl = (name) => `${pageUrl("usage")}?${new URLSearchParams({ q: name })}`;

function limitsCard(person, policy) {
  const spending = BUDGETS.map((budget) => [budget.heading, spendingText(spendingOf(person, budget, policy))]);
  const gpus = person.max_gpus === null ? "no limit" : gpuCount(person.max_gpus);
  return card(
    ["Limits and use", h("div.buttons", h("a", { href: usageUrl(person.name) }, "GPU usage by month"))],
    facts({ "GPUs at a time": person.role !== "consumer" && gpus, ...Object.fromEntries(spending) }),
  );
}

function names(some, count = some.length) {
  const more = count > some.length ? ` and ${number(count - some.length)} more` : "";
  return some.join(", ") + more || "none";
}

/** Describe the notebook of a person who has no access. */
export function notebookText({ is_parked: isParked, gpus, node, size_bytes: bytes }) {
  const state = isParked ? "stopped" : `live with ${gpuCount(gpus)} ${gpus === 1 ? "GPU" : "GPUs"}`;
  return node === null ? state : `${state}, ${bytes === null ? "size unknown" : fileSize(bytes)} on ${node}`;
}

export function belongingsCard(person, done) {
  const { name, removed, belongings: has } = person;
  const command = (...words) => copyable(commandLine(["gpulayer", ...words]));
  const actions = [
    ...has.shared_services.map((service) => change.giveService(service, done)),
    ...(person.notebook?.gpus > 0 ? [change.parkNotebook(person.notebook, done)] : []),
    ...(removed && has.job_count ? [change.cancelJobs(person, done)] : []),
  ];
  return card(
    removed ? `What ${name} still has` : "Jobs and files",
    facts({
      "Shared services": names(has.shared_services),
      "Live jobs": names(has.jobs, has.job_count),
      Notebook: person.notebook && `${person.notebook.name}: ${notebookText(person.notebook)}`,
      Held: has.held_jobs > 0 && "Their running jobs continue. Their waiting jobs, tasks and retries do not start.",
      "Files of ended jobs": names(has.ended_jobs, has.ended_job_count),
      Schedules: !removed && names(has.schedules),
      Secrets: names(has.secrets),
    }),
    actions.length > 0 && h("div.buttons", actions.map(actionButton)),
    removed &&
      has.ended_job_count > 0 &&
      h("div.field", "Delete the files", command("job", "prune", "--free", "--owner", name)),
    removed &&
      has.secrets.length > 0 &&
      h("div.field", "Delete a secret", command("secret", "remove", "--owner", name, has.secrets[0])),
  );
}

export function personView(name, signal) {
  const person = poll(signal, change.personPath(name), POLL_SECONDS);
  const policy = poll(signal, "/v1/policy", POLL_SECONDS);
  const teams = poll(signal, "/v1/teams", POLL_SECONDS);
  let changeCount = 0;
  const done = () => changeCount++;

  function describe(found) {
    const actions = policy.data ? actionsFor(found, policy.data, done) : [];
    return [
      h("div.heading", h("h1", found.name), stateBadge(found), h("div.buttons", actions.map(actionButton))),
      found.notes.map((text) => h("div.notice.warn", sentence(text))),
      !person.error && errorBox(teams.error),
      accessCard(found, teams.data?.teams ?? []),
      policy.data && limitsCard(found, policy.data),
      belongingsCard(found, done),
    ];
  }

  return () => {
    person.refreshOn(changeCount);
    policy.refreshOn(changeCount);
    teams.refreshOn(changeCount);
    return loaded(person, describe);
  };
}
