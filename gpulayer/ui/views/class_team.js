// Make a class a team. A list for an existing team replaces its members, and leaves its hosts alone.
//
// These functions take the values of class_form.js: `team`, its name or nothing, and `roster` from `checkRoster`.

import { request } from "../api.js";
import { isSignInName } from "../class_list.js";
import { h } from "../dom.js";
import { nowUtc } from "../live.js";
import { session } from "../session.js";
import { startOf } from "./class_changes.js";
import { checkField } from "./key_form.js";
import { changeEach, failureText, peopleCount, summaryOf } from "./people_outcome.js";
import { departureLists, loadDepartures, personPath } from "./person_actions.js";

const TEAM_NAME = /^[a-z0-9-]{1,63}$/;

export const teamProblem = ({ team }) =>
  team && !TEAM_NAME.test(team) && "A team's name has up to 63 characters from a-z, 0-9 and -.";

export function teamField(values, teams, onChoice) {
  const oninput = (event) => {
    values.team = event.target.value.trim();
    onChoice(teams.find((each) => each.name === values.team));
  };
  const props = {
    list: "teams",
    placeholder: "Optional: new, or to update",
    spellcheck: "false",
    autocapitalize: "none",
  };
  const options = teams.map(({ name }) => h("option", { value: name }));
  return [
    h("label.field", "Team", h("input", { ...props, value: values.team, oninput })),
    h("datalist", { id: "teams" }, options),
  ];
}

function hasLogin(person) {
  const hasLostIt = person.removed || person.state === "expired";
  return !hasLostIt && person.ways_in.some((way) => way === "token" || way === "sign-in");
}

/** Return whether somebody has let this person in, and has not removed them since. Their login may have expired. */
const wasAdmitted = (person) => !person.removed && (person.ways_in.length > 0 || person.state !== "active");

/** Return why the access of somebody who has dropped out is left alone, or null. */
function whySpared(name, person, otherTeams) {
  const others = otherTeams.filter((team) => team.members.includes(name)).map((team) => team.name);
  if (others.length) return `also in ${others.join(", ")}`;
  if (name === session.caller.name) return "that is you";
  if (!person || person.removed || person.state === "ended") return "has no access to end";
  if (isSignInName(name) && !wasAdmitted(person)) return "has not signed in yet";
  return person.can_be_locked_out ? null : "cannot be locked out";
}

/** Compare the listed names with the team's present members. */
export async function checkRoster(name, names, { people, policy }) {
  const { teams } = await request("GET", "/v1/teams");
  const team = teams.find((each) => each.name === name);
  const otherTeams = teams.filter((each) => each !== team);
  const members = team?.members ?? [];
  // A class list cannot name a token, so its absence says nothing.
  const tokens = members.filter((each) => each.startsWith("token:"));
  const dropped = members.filter((each) => !names.includes(each) && !tokens.includes(each));
  const roster = {
    isNew: !team,
    start: startOf(team, [...people.values()], policy),
    members,
    tokens,
    admitted: members.filter((each) => people.has(each) && wasAdmitted(people.get(each))),
    withLogin: members.filter((each) => isSignInName(each) || (people.has(each) && hasLogin(people.get(each)))),
    dropped: dropped.map((each) => ({ name: each, whySpared: whySpared(each, people.get(each), otherTeams) })),
  };
  return { ...roster, departures: await loadDepartures(namesToEnd(roster)) };
}

const namesToEnd = ({ dropped }) => dropped.filter((each) => !each.whySpared).map((each) => each.name);

export function rosterPreview(values) {
  const { team, roster } = values;
  if (!roster) return null;
  if (roster.isNew) return h("p", `This creates the team ${team}.`);
  const update = h("p", `This list replaces the people in ${team}. Its hosts stay as they are.`);
  if (!roster.dropped.length) return update;
  const item = ({ name, whySpared }) => h("li", h("b", name), whySpared && ` (${whySpared})`);
  const ending = namesToEnd(roster);
  return [
    update,
    h(
      "div.notice.warn",
      h("h3", `${peopleCount(roster.dropped.length)} will leave ${team}`),
      h("ul.scrolls", { tabindex: 0, "aria-label": "Dropped out" }, roster.dropped.map(item)),
    ),
    ending.length > 0 && [
      checkField(values, "endsAccess", `End the access of ${ending.join(", ")} now`),
      h("div.hint", "This sets their end date. Their files stay, and Extend lets them in again."),
      values.endsAccess && h("div.effects", departureLists(roster.departures)),
    ],
  ];
}

/** Set the team's members, and end the access that the admin has chosen to end. Return { summaries, failures, notes }. */
export async function saveTeam({ team, roster, endsAccess }, names, showProgress) {
  let changed;
  try {
    changed = await request("POST", `/v1/teams/${team}`, { body: { members: [...names, ...roster.tokens] } });
  } catch (error) {
    const failures = [{ name: team, text: failureText(error) }];
    return { summaries: [`Setting the team ${team} failed`], failures, notes: [] };
  }
  const summaries = [`Team ${team}: ${changed.joined.length} joined, ${changed.left.length} left`];
  const notes = changed.notes.map((text) => ({ name: team, text }));
  const ending = endsAccess ? namesToEnd(roster) : [];
  const end = (name) => request("POST", `${personPath(name)}/end-date`, { body: { end_date_utc: nowUtc() } });
  const { results, failures } = await changeEach(ending, end, showProgress);
  if (ending.length) summaries.push(summaryOf("Ended the access of", results.length, ending.length, failures));
  for (const { name, response } of results) notes.push(...response.notes.map((text) => ({ name, text })));
  return { summaries, failures, notes };
}
