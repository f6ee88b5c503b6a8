// The actions on all selected people. Each repeats one person's action, and its dialog names everybody.
//
// A *plan* is an action without a request. It has `requestFor(person)`, and the `verb` with which its result begins.

import { announce, send } from "../dialog.js";
import { localDay } from "../format.js";
import { session } from "../session.js";
import { checkField } from "./key_form.js";
import { editLimits } from "./limits_form.js";
import { changeEach, effectList, peopleCount, summaryOf } from "./people_outcome.js";
import * as change from "./person_actions.js";

// Each of these returns why an action leaves a person out, or nothing.
const ifRemoved = (person) => person.removed && "removed";
const ifEndless = (person) => !change.hasEnd(person) && "access has no end";
const ifSuspended = (person) => person.state === "suspended" && "already suspended";
const ifNotLockedOut = (person) => !person.removed && person.state !== "suspended" && "not suspended or removed";
const ifCaller = (person) => person.name === session.caller.name && "that is you";
const ifExempt = (person) => person.can_be_locked_out === false && "cannot be locked out";

const namesOf = (people) => people.map((each) => each.name);

function limits(people, policy) {
  const action = editLimits(people, policy);
  return {
    ...action,
    title: `Limits of ${peopleCount(people.length)}`,
    text: `Only the fields that you change are set. ${action.text}`,
    verb: "Changed the limits of",
    requestFor: ({ name }) => ({ path: action.path, body: (values) => ({ ...action.body(values), owner: name }) }),
  };
}

// Somebody with a Unix account has no last day, but may have a login that expires.
const endToExtend = (person) => person.ends_at_utc ?? person.logins.find((each) => each.is_usual)?.expires_at_utc;
const endsBefore = (person, day) => Boolean(endToExtend(person)) && change.dayOf(endToExtend(person)) < day;

function effectOfExtension(person, day) {
  if (!endToExtend(person)) return "Stays without a last day";
  return `${endsBefore(person, day) ? "Extended from" : "Stays at"} ${localDay(endToExtend(person))}`;
}

const extend = (people) => ({
  title: `Extend the access of ${peopleCount(people.length)}`,
  text: "This moves each person's end date, login, and the keys that expire with it. Nothing gets an earlier end.",
  form: {
    values: () => ({ day: change.presentDay(people.map(endToExtend)) }),
    describe: (values) => [
      change.lastDayField(values, "New last day", { required: true, autofocus: true }),
      effectList("Last days", people, (person) => effectOfExtension(person, values.day)),
    ],
    isReady: ({ day }) => people.some((person) => endsBefore(person, day)),
  },
  command: ({ day }) => ["cluster", "extend-person", namesOf(people).join(","), "--until", day || "DATE"],
  verb: "Extended the access of",
  // Without logins to choose from, the request extends the usual one.
  requestFor: ({ name }) => change.extend({ name, logins: [] }),
  whyUnchanged: (made) => !change.isExtended(made) && "Nothing changed, because their access already lasts longer.",
});

function endDate(people) {
  const dayIn = (values) => ({ day: values.isEndless ? "" : values.day });
  const presentOf = ({ end_date_utc: end }) => `Present end date ${end ? localDay(end) : "none"}`;
  return {
    title: `End date of ${peopleCount(people.length)}`,
    text: change.END_DATE_TEXT,
    preview: change.departurePreview(namesOf(people)),
    confirmation: "Save",
    // An untouched field must not remove everybody's end date, so that takes a tick.
    form: {
      values: () => ({ day: change.presentDay(people.map((each) => each.end_date_utc)), isEndless: false }),
      describe: (values) => [
        effectList("End dates", people, presentOf),
        change.lastDayField(values, "Last day", { disabled: values.isEndless }),
        checkField(values, "isEndless", "Remove their end dates"),
      ],
      isReady: (values) => values.isEndless || values.day !== "",
    },
    command: (values) => ["cluster", "end-date", namesOf(people).join(","), dayIn(values).day || "none"],
    verb: "Changed the end date of",
    requestFor(person) {
      const { path, body } = change.setEndDate(person);
      return { path, body: (values) => body(dayIn(values)) };
    },
  };
}

/** Make a plan from an action that asks nothing. */
function repeated(actionFor, verb) {
  return (people) => {
    const { label, text, isDestructive, command, preview } = actionFor({ name: namesOf(people).join(",") });
    const title = `${label} ${peopleCount(people.length)}?`;
    return { title, text, isDestructive, command, preview, verb, requestFor: actionFor };
  };
}

const restore = (people) => ({
  title: `Restore ${peopleCount(people.length)}?`,
  form: { describe: () => effectList("What returns", people, change.effectOfRestore) },
  command: () => ["cluster", "restore-person", namesOf(people).join(",")],
  verb: "Restored",
  requestFor: change.restore,
});

const KINDS = [
  { label: "Set limits", plan: limits, obstacles: [ifRemoved] },
  { label: "Extend", plan: extend, obstacles: [ifRemoved, ifEndless] },
  { label: "End date", plan: endDate, obstacles: [ifCaller, ifExempt, ifRemoved] },
  {
    label: "Suspend",
    plan: repeated(change.suspend, "Suspended"),
    obstacles: [ifCaller, ifExempt, ifRemoved, ifSuspended],
  },
  { label: "Restore", plan: restore, obstacles: [ifNotLockedOut] },
  {
    label: "Remove",
    plan: repeated(change.remove, "Removed"),
    obstacles: [ifCaller, ifExempt, ifRemoved],
    isDangerous: true,
  },
];

const obstacleOf = (kind, person) => kind.obstacles.map((each) => each(person)).find(Boolean);

function whoIsAffected(kind, people, leftOut, shownNames) {
  function effectOf(person) {
    if (obstacleOf(kind, person)) return `Left out (${obstacleOf(kind, person)})`;
    return shownNames.has(person.name) ? "Applies to" : "Applies to these, whom the search or filter hides";
  }
  return effectList("Who is affected", [...people, ...leftOut], effectOf);
}

async function carryOut(plan, people, values, showProgress) {
  const byName = new Map(people.map((each) => [each.name, each]));
  const sendFor = (name) => send(plan.requestFor(byName.get(name)), values);
  const { results, failures } = await changeEach(namesOf(people), sendFor, showProgress);
  const notes = [];
  let changedCount = 0;
  for (const { name, response } of results) {
    const whyUnchanged = plan.whyUnchanged?.(response);
    if (whyUnchanged) notes.push({ name, text: whyUnchanged });
    else changedCount++;
    notes.push(...(response?.notes ?? []).map((text) => ({ name, text })));
  }
  return { summary: summaryOf(plan.verb, changedCount, people.length, failures), failures, notes };
}

/** Return the actions that apply to at least one of `selected`. `shownNames` are those who match the table's filters. */
export function selectionActions(selected, shownNames, policy, showOutcome) {
  return KINDS.flatMap((kind) => {
    const { true: leftOut = [], false: people = [] } = Object.groupBy(selected, (each) =>
      Boolean(obstacleOf(kind, each)),
    );
    if (!people.length) return [];
    const plan = kind.plan(people, policy);
    const describe = (values) => [whoIsAffected(kind, people, leftOut, shownNames), plan.form?.describe(values)];

    async function run(values, showProgress) {
      // A copy, so that typing during the run does not give later people other values.
      const outcome = await carryOut(plan, people, { ...values }, showProgress);
      announce(outcome.summary);
      showOutcome(outcome);
      return true;
    }

    const form = { values: () => ({}), ...plan.form, describe };
    return { ...plan, label: kind.label, isDangerous: kind.isDangerous, role: "admin", form, run };
  });
}
