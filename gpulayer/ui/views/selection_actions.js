// The actions on all selected people. Each repeats one person's action, and its dialog names everybody.
//
// A *plan* is an action without a request. It has `requestFor(person)`, and the `verb` with which its result begins.

import { announce, send } from "../dialog.js";
import { h } from "../dom.js";
import { localDay } from "../format.js";
import { session } from "../session.js";
import { checkField } from "./key_form.js";
import { editLimits } from "./limits_form.js";
import { changeEach, peopleCount, summaryOf } from "./people_outcome.js";
import * as change from "./person_actions.js";

const RESTORE_BOTH =
  "Suspended people get back their logins and keys. Removed people do not, so add them again for a new login.";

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

function presentEnds(people) {
  const ends = people.map((each) => each.ends_at_utc).filter(Boolean);
  if (!ends.length) return null;
  const days = new Set([Math.min(...ends), Math.max(...ends)].map(localDay));
  return h("p.muted", `Present last day: ${[...days].join(" to ")}.`);
}

const extend = (people) => ({
  title: `Extend the access of ${peopleCount(people.length)}`,
  text: "This moves each person's end date, login, and the keys that expire with it. Nothing gets an earlier end.",
  form: {
    values: () => ({ day: change.usualLastDay(people) }),
    describe: (values) => [
      presentEnds(people),
      change.lastDayField(values, "New last day", { required: true, autofocus: true }),
    ],
  },
  command: ({ day }) => ["cluster", "extend-person", namesOf(people).join(","), "--until", day || "DATE"],
  verb: "Extended the access of",
  // Without logins to choose from, the request extends the usual one.
  requestFor: ({ name }) => change.extend({ name, logins: [] }),
  whyUnchanged: (made) => !change.isExtended(made) && "Nothing changed, because their access already lasts longer.",
});

function endDate(people) {
  const dayIn = (values) => ({ day: values.isEndless ? "" : values.day });
  return {
    title: `End date of ${peopleCount(people.length)}`,
    text: change.END_DATE_TEXT,
    preview: change.departurePreview(namesOf(people)),
    confirmation: "Save",
    // An untouched field must not remove everybody's end date, so that takes a tick.
    form: {
      values: () => ({ day: "", isEndless: false }),
      describe: (values) => [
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
    // What a restore does depends on whether the person was removed.
    const texts = new Set(people.map(({ name, removed }) => actionFor({ name, removed }).text));
    const { label, isDestructive, command, preview } = actionFor({ name: namesOf(people).join(",") });
    const title = `${label} ${peopleCount(people.length)}?`;
    const text = texts.size > 1 ? RESTORE_BOTH : [...texts][0];
    return { title, text, isDestructive, command, preview, verb, requestFor: actionFor };
  };
}

const KINDS = [
  { label: "Set limits", plan: limits, obstacles: [ifRemoved] },
  { label: "Extend", plan: extend, obstacles: [ifRemoved, ifEndless] },
  { label: "End date", plan: endDate, obstacles: [ifCaller, ifExempt, ifRemoved] },
  {
    label: "Suspend",
    plan: repeated(change.suspend, "Suspended"),
    obstacles: [ifCaller, ifExempt, ifRemoved, ifSuspended],
  },
  { label: "Restore", plan: repeated(change.restore, "Restored"), obstacles: [ifNotLockedOut] },
  {
    label: "Remove",
    plan: repeated(change.remove, "Removed"),
    obstacles: [ifCaller, ifExempt, ifRemoved],
    isDangerous: true,
  },
];

const obstacleOf = (kind, person) => kind.obstacles.map((each) => each(person)).find(Boolean);

function whoIsAffected(kind, people, leftOut, shownNames) {
  const line = (label, some) => some.length > 0 && h("li", h("b", `${label}: `), namesOf(some).join(", "));
  const hidden = people.filter((each) => !shownNames.has(each.name));
  const reasons = [...Map.groupBy(leftOut, (each) => obstacleOf(kind, each))];
  return h(
    "ul.affected.scrolls",
    { tabindex: 0, "aria-label": "Who is affected" },
    line(
      "Applies to",
      people.filter((each) => shownNames.has(each.name)),
    ),
    line("Applies to these, whom the search or filter hides", hidden),
    reasons.map(([reason, some]) => line(`Left out (${reason})`, some)),
  );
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
