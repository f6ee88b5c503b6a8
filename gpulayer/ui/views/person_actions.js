// The changes that an admin can make to a person's access. Each takes a row of /v1/people.

import { request } from "../api.js";
import { affectedList } from "../dialog.js";
import { h } from "../dom.js";
import { counted, date, localDay } from "../format.js";
import { nowUtc } from "../live.js";
import { pageUrl } from "../router.js";
import { session } from "../session.js";
import { checkField, textField } from "./key_form.js";
import { mostCommon } from "./people_outcome.js";

const DAY_SECONDS = 86400;
const USUAL_DAYS = "90";
const USUAL_MONTHS = 3;
const DAYS = { type: "number", min: 1, max: 3650 };
const GPUS = { type: "number", min: 0, step: "any" };
const ROLES = {
  user: "user: notebooks, jobs and models",
  consumer: "consumer: only shared models",
  admin: "admin: everything",
};

export const personPath = (name) => `/v1/people/${encodeURIComponent(name)}`;
const withNotes = (text, { notes = [] }) => [text, ...notes].join(". Note: ");

export function roleField(values) {
  const onchange = (event) => (values.role = event.target.value);
  const options = Object.entries(ROLES).map(([value, text]) => h("option", { value }, text));
  return h("label.field", "Role", h("select", { value: values.role, onchange }, options));
}

/** `show` gets the new token, which the cluster returns only once. */
export function addPerson(people, show) {
  const quotaOf = ({ role, gpus }) => (role === "consumer" ? "" : gpus);
  const isTaken = (name) => people().some((each) => each.name === name.trim());
  return {
    label: "Add a person",
    confirmation: "Add",
    role: "admin",
    title: "Add a person",
    text: "You get a login to send them. If they have a Unix account on the nodes, use its name.",
    form: {
      values: () => ({ name: "", role: "user", days: USUAL_DAYS, gpus: "" }),
      describe: (values) => [
        textField(values, "name", "Name", { required: true, autofocus: true, autocapitalize: "none" }),
        isTaken(values.name) &&
          h(
            "label.check",
            h("input", {
              type: "checkbox",
              required: true,
              checked: values.isSame,
              onchange: (event) => (values.isSame = event.target.checked),
            }),
            "This name is in use. It is the same person, who may have its jobs, files and secrets.",
          ),
        roleField(values),
        h(
          "div.fields",
          textField(values, "days", "Valid for days", { ...DAYS, placeholder: "until revoked" }),
          values.role !== "consumer" && textField(values, "gpus", "GPU quota", { ...GPUS, placeholder: "default" }),
        ),
      ],
    },
    command: (values) => [
      ...["token", "create", "--role", values.role, "--user", values.name.trim() || "NAME"],
      ...(values.days ? ["--for", `${values.days}d`] : []),
      ...(quotaOf(values) ? ["--max-gpus", values.gpus] : []),
    ],
    path: "/v1/tokens",
    body: (values) => ({
      role: values.role,
      user: values.name.trim(),
      lasts_seconds: values.days ? values.days * DAY_SECONDS : undefined,
      max_gpus: quotaOf(values) ? +values.gpus : undefined,
    }),
    result: (made) => `Added ${made.user}`,
    done: show,
  };
}

export const hasEnd = (person) => person.end_date_utc != null || person.logins?.some((each) => each.expires_at_utc);

/** A class's last day must not end the access that a tutor, say, already has. */
export const isEstablished = (person) => person && (person.end_date_utc !== null || person.ways_in.length > 0);

export const endOfDay = (day) => new Date(`${day}T23:59:59`) / 1000;

export const dayText = (day) => (day ? localDay(endOfDay(day)) : "none");
export const lastDayOf = ({ ends_at_utc: end }) => (end ? dayOf(end) : "");

/** Return the day on which most of these times fall, as a field's first value. A field refuses a past day. */
export function presentDay(times) {
  const day = mostCommon(times.map((each) => (each ? dayOf(each) : "")));
  return day < dayOf(nowUtc()) ? "" : day;
}

/** Return the last day to suggest for a new class. */
export function usualLastDay() {
  const end = new Date(1000 * nowUtc());
  end.setMonth(end.getMonth() + USUAL_MONTHS);
  return dayOf(end / 1000);
}

export const lastDayField = (values, label, attributes) =>
  textField(values, "day", label, { type: "date", min: dayOf(nowUtc()), ...attributes });

export function extend(person, done) {
  const { name, logins } = person;
  const offered = logins.filter((each) => each.expires_at_utc || each.is_usual);
  const chosen = (values) => offered.filter((each) => values[each.id]).map((each) => each.id);
  const isUsual = (values) => offered.every((each) => values[each.id] === each.is_usual);
  const labelOf = ({ id, role, expires_at_utc: end }) => `Login ${id} (${role}), until ${end ? date(end) : "revoked"}`;
  return {
    label: "Extend",
    role: "admin",
    title: `Extend the access of ${name}`,
    text: "This moves their end date, their login, and the keys that expire with it. Their tools need no change.",
    form: {
      values: () => ({
        day: presentDay([person.ends_at_utc]),
        ...Object.fromEntries(offered.map((each) => [each.id, each.is_usual])),
      }),
      describe: (values) => [
        h("p.muted", `Present last day: ${dayText(lastDayOf(person))}.`),
        lastDayField(values, "New last day", { required: true, autofocus: true }),
        offered.map((each) => checkField(values, each.id, labelOf(each))),
      ],
      isReady: (values) => values.day > lastDayOf(person) || !isUsual(values),
    },
    command: (values) => [
      ...["cluster", "extend-person", name, "--until", values.day || "DATE"],
      ...(isUsual(values) ? [] : chosen(values).flatMap((id) => ["--login", id])),
    ],
    path: `${personPath(name)}/extend`,
    body: (values) => ({
      until_utc: endOfDay(values.day),
      logins: isUsual(values) ? undefined : chosen(values),
    }),
    result: (made) => withNotes(extensionText(made), made),
    done,
  };
}

/** An extension changes nothing for a person whose access already lasts longer. */
export const isExtended = (made) =>
  made.is_end_date_moved || made.extended_logins.length > 0 || made.extended_keys.length > 0;

function extensionText(made) {
  const { name, extended_logins: logins, extended_keys: keys } = made;
  if (!isExtended(made)) return `Nothing has changed, because the access of ${name} already lasts longer`;
  return `Extended the access of ${name}, with ${counted(logins.length, "login")} and ${counted(keys.length, "key")}`;
}

const DAY = new Intl.DateTimeFormat("sv");
/** Return the local day of a time as a date field wants it, which is also how Sweden writes it. */
export const dayOf = (utc) => DAY.format(utc * 1000);

// The headings for the lists of core/views/departures.py.
const AT_END_DATE = {
  parked: "These notebooks are stopped. Their kernels end, and their files stay:",
  held: "These jobs are held, and do not start:",
  continuing: "These jobs go on, and keep any GPUs. No further task or retry of a batch job starts:",
  schedules: "These schedules skip their runs:",
  tokens: "These tokens are refused:",
  keys: "These keys are refused:",
};
const AT_SUSPENSION = { ...AT_END_DATE, parked: "These notebooks go on, and keep their GPUs:" };
const AT_REMOVAL = {
  ...AT_END_DATE,
  schedules: "These schedules are deleted:",
  tokens: "These tokens end permanently:",
  keys: "These keys end permanently:",
};

/** Return these people's `name` and `departure`. */
export async function loadDepartures(names) {
  const found = [];
  for (const name of names) {
    const { departure } = await request("GET", personPath(name));
    found.push({ name, departure });
  }
  return found;
}

export function departureLists(people, headings = AT_END_DATE) {
  const lineOf = (name, things) => (people.length > 1 ? `${name}: ` : "") + things.join(", ");
  return Object.entries(headings).map(([kind, heading]) => {
    const affected = people.filter(({ departure }) => departure[kind].length > 0);
    const lines = affected.map(({ name, departure }) => lineOf(name, departure[kind]));
    return affectedList(heading, lines);
  });
}

export const END_DATE_TEXT = "After this day they are locked out. It extends no login. Any lists are as of today.";
export const departurePreview = (names, headings) => ({
  load: () => loadDepartures(names),
  describe: (people, values) => !values?.isEndless && departureLists(people, headings),
});

export const setEndDate = ({ name, end_date_utc: end }, done) => ({
  label: "End date",
  confirmation: "Save",
  role: "admin",
  title: `End date of ${name}`,
  text: `${END_DATE_TEXT} Leave the day empty for no end date.`,
  preview: departurePreview([name]),
  form: {
    values: () => ({ day: end ? dayOf(end) : "" }),
    describe: (values) => lastDayField(values, "Last day"),
  },
  command: ({ day }) => ["cluster", "end-date", name, day || "none"],
  path: `${personPath(name)}/end-date`,
  body: ({ day }) => ({ end_date_utc: day ? endOfDay(day) : null }),
  result: (made) => withNotes(`Changed the end date of ${name}`, made),
  done,
});

export const suspend = ({ name }, done) => ({
  label: "Suspend",
  role: "admin",
  title: `Suspend ${name}?`,
  text: "They are locked out until you restore them.",
  preview: departurePreview(name.split(","), AT_SUSPENSION),
  isDestructive: () => true,
  command: () => ["cluster", "suspend-person", name],
  path: `${personPath(name)}/suspend`,
  result: (made) => withNotes(`Suspended ${name}`, made),
  done,
});

export function effectOfRestore({ removed, ends_at_utc: end, ways_in: waysIn }) {
  if (end && end <= nowUtc()) return `Their access ended on ${localDay(end)}, and returns only when you extend it`;
  if (removed) return "Single sign-on and a Unix account work again. Tokens and keys do not, so add them for a login";
  if (!waysIn.length) return "Their held jobs return to the queue, but they have no login";
  const until = end ? ` until ${localDay(end)}` : "";
  return `Their login and their keys work again${until}, and their held jobs return to the queue`;
}

export const restore = (person, done) => ({
  label: "Restore",
  role: "admin",
  title: `Restore ${person.name}`,
  text: `${effectOfRestore(person)}.`,
  command: () => ["cluster", "restore-person", person.name],
  path: `${personPath(person.name)}/restore`,
  result: () => `Restored ${person.name}`,
  done,
});

export const remove = ({ name }, done) => ({
  label: "Remove",
  isDangerous: true,
  role: "admin",
  title: name === session.caller.name ? "Remove yourself?" : `Remove ${name}?`,
  text: "They are locked out. Their files and secrets stay, and you can cancel their jobs afterwards.",
  preview: departurePreview(name.split(","), AT_REMOVAL), // a selection gives several names, as for the command
  isDestructive: () => true,
  command: () => ["cluster", "remove-person", name],
  method: "DELETE",
  path: personPath(name),
  result: (made) => withNotes(`Removed ${name}`, made),
  done,
});

export const parkNotebook = ({ id, name }, done) => ({
  label: "Stop notebook",
  role: "admin",
  title: `Stop ${name}?`,
  text: "It frees its GPUs, and keeps its files. Its kernels end.",
  isDestructive: () => true,
  command: () => ["job", "scale", name, "0"],
  path: `/v1/jobs/${id}/scale`,
  body: () => ({ replicas: 0 }),
  result: () => `Stopped ${name}`,
  done,
});

export const cancelJobs = ({ name, belongings }, done) => ({
  label: "Cancel their jobs",
  isDangerous: true,
  role: "admin",
  title: `Cancel ${counted(belongings.job_count, "job")} of ${name}?`,
  text: "Their shared and public services keep running. This cannot be undone.",
  isDestructive: () => true,
  command: () => ["cluster", "remove-person", name, "--cancel-jobs"],
  method: "DELETE",
  path: `${personPath(name)}?cancel_jobs=1`,
  result: (made) => `Cancelled ${counted(made.cancelled_jobs, "job")}`,
  done,
});

export const giveService = (service, done) => ({
  label: `Give ${service} away`,
  confirmation: "Give",
  role: "admin",
  title: `Give ${service} to another owner`,
  text:
    "Its replicas restart one at a time; on a full cluster, a single one is down meanwhile. The same keys and routes " +
    "work afterwards. If it fails to start, it returns to its former owner.",
  form: {
    values: () => ({ owner: "", trust: false }),
    describe: (values) => [
      textField(values, "owner", "New owner", { required: true, autofocus: true }),
      checkField(values, "trust", "I have checked its command, so it may run with an admin's rights"),
    ],
  },
  command: ({ owner, trust }) => ["job", "give", service, owner || "OWNER", ...(trust ? ["--trust"] : [])],
  path: `/v1/jobs/${service}/give`,
  body: ({ owner, trust }) => ({ owner: owner.trim(), trust }),
  result: () => `The hand-over of ${service} has begun`,
  next: (update) => pageUrl("jobs", update.id),
  done,
});
