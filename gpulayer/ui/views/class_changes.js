// Start the class dialog from what a team's members have, and carry a change of those values to the members.
//
// A team has no last day or limits of its own, so the class's value is the most common one. For example, 20 students
// have 1 GPU, and their tutor has 4. The field starts at 1, and a change to 2 reaches the students but not the tutor.

import { request } from "../api.js";
import { namesIn, signsIn } from "../class_list.js";
import { LIMITS, limitsSetFor } from "./budgets.js";
import { limitsBody, textOf } from "./limit_fields.js";
import { changeEach, effectList, mostCommon, summaryOf } from "./people_outcome.js";
import { dayText, endOfDay, lastDayOf, personPath, usualLastDay } from "./person_actions.js";

const limitOf = (policy, { name }, { key }) => String(limitsSetFor(policy, name)[key] ?? "");

/** Return the fields' first values for a row of /v1/teams, or without one for a new class. */
export function startOf(team, owners, policy) {
  const members = new Set(team?.members.filter((name) => !name.startsWith("token:")));
  const students = owners.filter((each) => members.has(each.name) && each.role !== "admin");
  const usualLimit = (limit) => mostCommon(students.map((each) => limitOf(policy, each, limit)));
  // Somebody who has never had a way in has no last day yet.
  const admitted = students.filter((each) => each.ways_in.length > 0 || each.ends_at_utc);
  return {
    list: [...members].map((name) => `${name}\n`).join(""),
    role: mostCommon(students.map((each) => each.role ?? "")) === "consumer" ? "consumer" : "user",
    day: admitted.length ? mostCommon(admitted.map(lastDayOf)) : usualLastDay(),
    ...Object.fromEntries(LIMITS.map((limit) => [limit.key, usualLimit(limit)])),
  };
}

/** Give new first values to the fields that the admin has not changed. */
export function restart(values, start) {
  for (const key of Object.keys(start)) if (values[key] === values.start[key]) values[key] = start[key];
  values.start = { ...values.start, ...start };
}

const listedPeople = ({ lines, check }) => namesIn(lines).flatMap((name) => check?.people.get(name) ?? []);

/** These people had access before the class, so they get its last day only if the admin ticks `endsSignIns`. */
export const endlessSignIns = (values) =>
  listedPeople(values).filter((each) => signsIn(each) && each.role !== "admin" && !each.ends_at_utc);

/** Return an entry for each person and changed field, with their `own` value. Without a `limit`, it is the day. */
export function changesOf(values, limits) {
  const { start, day, roster, check } = values;
  const ticked = values.endsSignIns && day ? endlessSignIns(values) : [];
  const changes = [];
  for (const person of listedPeople(values)) {
    const { name } = person;
    const entry = (own, usual) => ({ name, own, isReached: own === usual && person.role !== "admin" });
    if (ticked.includes(person)) changes.push(entry("", ""));
    else if (day !== start.day && roster?.admitted.includes(name)) changes.push(entry(lastDayOf(person), start.day));
    // Everybody else gets all the limits as a newcomer.
    if (!roster?.withLogin.includes(name)) continue;
    for (const limit of limits.filter((each) => textOf(values, each) !== start[each.key])) {
      changes.push({ ...entry(limitOf(check.policy, person, limit), start[limit.key]), limit });
    }
  }
  return changes;
}

export function changesPreview(values, changes) {
  function effectOf({ limit, own, isReached }) {
    const verb = isReached ? "becomes" : "stays";
    if (limit) return `${limit.label} ${verb} ${(isReached ? textOf(values, limit) : own) || "the default"}`;
    if (isReached && !values.day) return "The end date is removed, but the login still expires";
    return `Last day ${verb} ${dayText(isReached ? values.day : own)}`;
  }
  return effectList("Changes for members", changes, effectOf);
}

/** Make the changes that reach somebody. Return { summary, failures }. */
export async function saveChanges(values, changes, showProgress) {
  const reached = changes.filter((each) => each.isReached);
  const byName = Map.groupBy(reached, (each) => each.name);
  const end = values.day ? endOfDay(values.day) : null;

  async function change(name) {
    const post = (path, body) => request("POST", path, { body });
    for (const { limit, own } of byName.get(name)) {
      if (limit) await post("/v1/policy", { owner: name, limits: limitsBody([limit], values) });
      // Only an extension also moves the login and the keys.
      else if (own && own < values.day) await post(`${personPath(name)}/extend`, { until_utc: end });
      else await post(`${personPath(name)}/end-date`, { end_date_utc: end });
    }
  }

  const { results, failures } = await changeEach([...byName.keys()], change, showProgress);
  return { summary: byName.size > 0 && summaryOf("Changed", results.length, byName.size, failures), failures };
}
