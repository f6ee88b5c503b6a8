// Check a class list against the cluster, and show what will happen to each line.
//
// These functions take the values of class_form.js: `lines` from the list, `check` from `checkNames` or null, and
// `confirmed`, the known names that the admin has ticked as the same person.

import { request } from "../api.js";
import { CLASS_MAX, isSignInName, namesIn, signsIn } from "../class_list.js";
import { h } from "../dom.js";
import { counted, localDay, number, sentence } from "../format.js";
import { badge, muted } from "../widgets.js";
import { teamProblem } from "./class_team.js";
import { peopleCount } from "./people_outcome.js";
import { isEstablished } from "./person_actions.js";

// So many of the longest names fit into the query.
const NAMES_PER_REQUEST = 30;
const TEXT_SHOWN_MAX = 64;

/** Ask what the cluster and its nodes already have under each name. */
export async function checkNames(names, showProgress) {
  const check = { inherits: new Map(), unusable: new Map(), silentNodes: new Set() };
  check.policy = await request("GET", "/v1/policy");
  for (let start = 0; start < names.length; start += NAMES_PER_REQUEST) {
    showProgress(`Checked ${number(start)} of ${number(names.length)}`);
    const query = new URLSearchParams({ check: names.slice(start, start + NAMES_PER_REQUEST).join(",") });
    const found = await request("GET", `/v1/people?${query}`);
    for (const [name, things] of Object.entries(found.inherits)) check.inherits.set(name, things);
    for (const [name, problem] of Object.entries(found.unusable)) check.unusable.set(name, problem);
    for (const node of found.silent_nodes) check.silentNodes.add(node);
    check.people = new Map(found.owners.map((each) => [each.name, each]));
  }
  return check;
}

/** A token would let such a person in although their provider no longer does. */
export const needsNoToken = (name, { check }) => isSignInName(name) || signsIn(check?.people.get(name));

function problemOf({ name, problem }, { check }) {
  if (!name || !isSignInName(name)) return problem ?? check?.unusable.get(name);
  return check?.people.get(name)?.removed ? "This person was removed. Restore them first." : null;
}

const isKnown = (line, { check }) => check?.inherits.get(line.name)?.length > 0;
const isMember = (line, { roster }) => roster?.members.includes(line.name);
const keepsLogin = (line, { roster }) => roster?.withLogin.includes(line.name);
// `team set` checks no names, so membership alone does not show that a known name is the same person.
const wasAdmitted = (line, { roster }) => roster?.admitted.includes(line.name);
const needsTick = (line, values) =>
  isKnown(line, values) && !wasAdmitted(line, values) && !needsNoToken(line.name, values);
const isUnconfirmed = (line, values) => needsTick(line, values) && !line.isSame && !values.confirmed.has(line.name);

/** Return the names that get the limits, and a login if they need one. class_changes.js has the other members. */
export const namesToAdd = (values) => namesIn(values.lines.filter((line) => !keepsLogin(line, values)));

/** Return the checked names that neither the cluster nor a node knows, and that therefore have no Unix account. */
export function newNamesIn(values) {
  if (!values.check) return [];
  return namesIn(values.lines.filter((line) => !problemOf(line, values) && !isKnown(line, values)));
}

/** Name the people who get a login, but not the class's last day as their end date. */
function ownEndsNotice(values, withNewDay) {
  const names = namesToAdd(values).filter((name) => !withNewDay.has(name));
  const people = names.map((name) => values.check?.people.get(name)).filter(isEstablished);
  function textOf({ name, state, end_date_utc: end }) {
    if (state === "ended") return `${name} (locked out since ${localDay(end)}, until you extend them)`;
    return `${name} (${end ? localDay(end) : "no end date"})`;
  }
  return people.length > 0 && h("div.notice", `Keeping their own end date: ${people.map(textOf).join(", ")}.`);
}

/** Return why nobody can be added yet, or null. */
export function obstacleOf(values) {
  const { lines } = values;
  if (teamProblem(values)) return teamProblem(values);
  if (lines.filter((line) => !line.isHeader).length > CLASS_MAX)
    return `A list can have at most ${peopleCount(CLASS_MAX)}.`;
  const wrong = lines.filter((line) => problemOf(line, values)).length;
  if (wrong) return `Correct ${counted(wrong, "line")} in the list. Nobody is added until then.`;
  const known = lines.filter((line) => isUnconfirmed(line, values)).length;
  if (known)
    return `The cluster already knows ${counted(known, "name")}. Tick the same person, or choose another name.`;
  return null;
}

/** Point out a valid name that may not be the one that the admin means. */
function cautionOf(name, existingByLowerCase) {
  const similar = existingByLowerCase.get(name.toLowerCase());
  if (similar && similar !== name)
    return `This adds a second person beside ${similar}. For the same person, write ${similar}.`;
  if (name.includes("@")) return "The whole address becomes the name.";
  return name === name.toLowerCase() ? null : "The capitals are part of the name.";
}

function samePersonField(line, values) {
  const onchange = ({ target }) =>
    target.checked ? values.confirmed.add(line.name) : values.confirmed.delete(line.name);
  const checked = !isUnconfirmed(line, values);
  const input = {
    type: "checkbox",
    "aria-label": `${line.name} is the same person`,
    checked,
    disabled: line.isSame,
    onchange,
  };
  const things = values.check.inherits.get(line.name).join(", ");
  return [
    h("label.check", h("input", input), "Same person"),
    muted(`Already has ${things}, and gets a further login and the limits below.`),
  ];
}

function signInVerdict(line, values, person) {
  const text = signsIn(person)
    ? `Signs in as ${person.email ?? line.name}, with the role ${person.role}, and needs no token.`
    : "Cannot sign in or has not yet, so the last day cannot be set. Update the class after their first sign-in.";
  return [badge(isMember(line, values) ? "member" : "single sign-on"), muted(text)];
}

function verdictOf(line, values, existingByLowerCase, withNewDay) {
  if (line.isHeader) return muted("Skipped as a column title.");
  const problem = problemOf(line, values);
  if (problem) return h("span.problem", sentence(problem));
  if (needsTick(line, values)) return samePersonField(line, values);
  const person = values.check?.people.get(line.name);
  const isLockedOut = person?.state === "suspended" || (person?.state === "ended" && !withNewDay.has(line.name));
  if (isLockedOut) return [badge(person.state, "warn"), muted("Stays locked out, until you extend or restore them.")];
  if (values.check && needsNoToken(line.name, values)) return signInVerdict(line, values, person);
  if (keepsLogin(line, values)) return [badge("member"), muted("Keeps their login.")];
  if (isMember(line, values)) return [badge("member"), muted("Has no login, and gets one and the limits below.")];
  const caution = cautionOf(line.name, existingByLowerCase);
  return [values.check && badge("new", caution ? "warn" : "good"), muted(caution)];
}

/** Return the names under which a list may mean a person, such as alice and alice@example.com for alice@sso. */
const aliasesOf = ({ name, email }) => [name, name.replace(/@sso$/, ""), email ?? name];

/** `owners` are the rows of /v1/people, and `changes` come from `changesOf`. */
export function classPreview(values, owners, changes) {
  if (!values.lines.length) return null;
  const aliases = owners.flatMap((each) => aliasesOf(each).map((alias) => [alias.toLowerCase(), each.name]));
  const existingByLowerCase = new Map(aliases);
  const withNewDay = new Set(changes.filter((each) => each.isReached && !each.limit).map((each) => each.name));
  // The lines that need the admin come first, so that none hides at the end of a long list.
  const needsAdmin = (line) => Boolean(problemOf(line, values)) || needsTick(line, values);
  const lines = values.lines.toSorted((a, b) => needsAdmin(b) - needsAdmin(a)).slice(0, CLASS_MAX + 1);
  const item = (line) =>
    h(
      "li",
      { key: line.number },
      muted(`Line ${line.number}`),
      h("code", line.name ?? line.text.slice(0, TEXT_SHOWN_MAX)),
      h("div.badges", verdictOf(line, values, existingByLowerCase, withNewDay)),
    );
  const silent = [...(values.check?.silentNodes ?? [])].join(", ");
  return [
    h("ul.preview.scrolls", { tabindex: 0, "aria-label": "Preview" }, lines.map(item)),
    silent && h("div.notice.warn", `The names were not checked against the Unix accounts of ${silent}.`),
    ownEndsNotice(values, withNewDay),
  ];
}
