// The action that adds a class from a pasted list. The first click checks the names, and the second adds the people.

import { request } from "../api.js";
import { namesIn, readClassList } from "../class_list.js";
import { announce } from "../dialog.js";
import { h } from "../dom.js";
import { nowUtc } from "../live.js";
import { EVERYONE, GPUS, GPU_HOURS, LIMITS, MONTHLY_TOKENS, appliesTo, limitsSetFor } from "./budgets.js";
import { changesOf, changesPreview, endlessSignIns, restart, saveChanges, startOf } from "./class_changes.js";
import { newClassLogins } from "./class_logins.js";
import { checkNames, classPreview, namesToAdd, needsNoToken, newNamesIn, obstacleOf } from "./class_preview.js";
import { checkRoster, rosterPreview, saveTeam, teamField } from "./class_team.js";
import { checkField } from "./key_form.js";
import { areValid, blockedJobsNotice, defaultText, limitField, limitsBody, textOf } from "./limit_fields.js";
import { changeEach, failureText, peopleCount, summaryOf } from "./people_outcome.js";
import { endOfDay, isEstablished, lastDayField, personPath, roleField } from "./person_actions.js";

// A browser would silently cut a longer paste at `maxlength`, perhaps within a name, so the form refuses it instead.
const LIST_LENGTH_MAX = 200_000;
const NAMES_SHOWN_MAX = 5;
// A token's lifetime counts from the request's arrival, so a delay could move its expiry past midnight.
const DELAY_SECONDS_MAX = 30;
const USUAL_LIMITS = [GPUS, GPU_HOURS, MONTHLY_TOKENS];

const isOffered = (limit, { start }) => USUAL_LIMITS.includes(limit) || start[limit.key];
const offeredLimits = (values) => LIMITS.filter((limit) => isOffered(limit, values) && appliesTo(limit, values));
const changesIn = (values) => changesOf(values, offeredLimits(values));
const givenLimits = (values) => offeredLimits(values).filter((limit) => textOf(values, limit));
const isTooLong = (values) => values.list.length > LIST_LENGTH_MAX;

const offersAccounts = (values, policy) => values.role === "user" && policy.create_accounts === false;

/** Read the list again, and forget what was checked and ticked for the earlier list or team. */
function reread(values) {
  values.lines = isTooLong(values) ? [] : readClassList(values.list);
  Object.assign(values, { check: null, roster: null, endsAccess: false, endsSignIns: false });
}

function listField(values) {
  const oninput = (event) => {
    values.list = event.target.value;
    reread(values);
  };
  const props = { rows: 5, placeholder: "alice\nbob", spellcheck: "false", autocapitalize: "none", autofocus: true };
  return [
    h("label.unseen", { for: "class-list" }, "Class list"),
    h("textarea", { ...props, id: "class-list", value: values.list, oninput }),
  ];
}

function accountsField(values) {
  const lacking = values.createsAccounts ? [] : newNamesIn(values);
  const who = lacking.length > NAMES_SHOWN_MAX ? peopleCount(lacking.length) : lacking.join(", ");
  const warning = `No node has a Unix account for ${who}. Tick the box below, unless you create the accounts yourself.`;
  return [
    lacking.length > 0 && h("div.notice.warn", warning),
    checkField(values, "createsAccounts", "Let the nodes create the missing Unix accounts, from now on for everybody"),
    h("div.hint", "Jobs and notebooks run under their owner's Unix account. Without one, they may not start."),
  ];
}

function describe(values, owners, policy, teams) {
  const defaults = limitsSetFor(policy, EVERYONE);
  const obstacle = isTooLong(values) ? "This text is too long for a class list." : obstacleOf(values);
  const changes = changesIn(values);
  const withNewGpuLimit = changes.filter((each) => each.isReached && each.limit === GPUS).map((each) => each.name);
  const endless = endlessSignIns(values).map((each) => each.name);
  const onChoice = (team) => {
    restart(values, startOf(team, owners, policy));
    reread(values);
  };
  return [
    teams && teamField(values, teams, onChoice),
    listField(values),
    h(
      "div.stack",
      classPreview(values, owners, changes),
      obstacle && h("div.notice.warn", { role: "status" }, obstacle),
      rosterPreview(values),
    ),
    h("div.fields", roleField(values), lastDayField(values, "Last day")),
    values.role !== values.start.role && values.roster?.members.length > 0 && h("div.hint", "Members keep their role."),
    values.day && h("div.hint", "After this day the new people are locked out, and their notebooks free their GPUs."),
    values.day && endless.length > 0 && checkField(values, "endsSignIns", `Also lock out ${endless.join(", ")} then`),
    h(
      "div.fields",
      offeredLimits(values).map((limit) =>
        limitField(values, limit, { placeholder: defaultText(defaults[limit.key]) }),
      ),
    ),
    changesPreview(values, changes),
    blockedJobsNotice([...namesToAdd(values), ...withNewGpuLimit], values),
    offersAccounts(values, policy) && accountsField(values),
  ];
}

async function addPeople(values, showProgress) {
  const { role, day, check } = values;
  const names = namesToAdd(values);
  const limits = limitsBody(givenLimits(values), values);
  const batch = newClassLogins();
  const post = (name, path, body, failures) =>
    request("POST", path, { body }).catch((error) => failures.push({ name, text: failureText(error) }));

  async function addLogin(name) {
    const lasts = day ? Math.floor(endOfDay(day) - DELAY_SECONDS_MAX - nowUtc()) : undefined;
    const login = await request("POST", "/v1/tokens", { body: { role, user: name, lasts_seconds: lasts } });
    // The token is kept before the next request can fail.
    batch.logins.push(login);
    if (day && !isEstablished(check.people.get(name))) {
      await post(name, `${personPath(name)}/end-date`, { end_date_utc: login.expires_at_utc }, batch.withoutEnd);
    }
  }

  async function add(name) {
    if (!needsNoToken(name, values)) await addLogin(name);
    if (Object.keys(limits).length) await post(name, "/v1/policy", { owner: name, limits }, batch.withoutLimits);
  }

  // The members come first, so that the notes on a member's new login know their new end date.
  const changed = await saveChanges(values, changesIn(values), showProgress);
  const { results, failures } = await changeEach(names, add, showProgress);
  const summary = summaryOf("Added", results.length, names.length, failures);
  const lacking = batch.withoutLimits.length;
  // The team comes last, so that its notes know the newcomers' limits.
  const team = values.roster && (await saveTeam(values, namesIn(values.lines), showProgress));
  const summaries = [
    names.length > 0 && summary,
    changed.summary,
    lacking > 0 && `The limits of ${peopleCount(lacking)} could not be set`,
    batch.withoutEnd.length > 0 && `The end date of ${peopleCount(batch.withoutEnd.length)} could not be set`,
    ...(team?.summaries ?? []),
  ];
  batch.failures = [...changed.failures, ...failures, ...(team?.failures ?? [])];
  batch.notes = team?.notes ?? [];
  batch.summary = summaries.filter(Boolean).join(". ");
  announce(batch.summary);
}

function confirmationOf(values) {
  if (!values.check) return "Check the names";
  const isUpdate = values.roster && !values.roster.isNew;
  return isUpdate ? `Update ${values.team}` : `Add ${peopleCount(namesIn(values.lines).length)}`;
}

/** `owners()` returns the rows of /v1/people, and `teams()` those of /v1/teams, once they have loaded. */
export function addClass(owners, teams, policy, done) {
  async function run(values, showProgress) {
    // The fields can change while the requests are under way.
    const asked = { ...values };
    // The names are also checked just before they are added, because the preview may be old.
    const check = await checkNames(namesIn(asked.lines), showProgress);
    const roster = asked.team ? await checkRoster(asked.team, namesIn(asked.lines), check) : null;
    if (values.list !== asked.list || values.team !== asked.team) return false;
    Object.assign(values, { check, roster });
    // The page's own lists, from which the fields have started, may be older than this check.
    if (roster) restart(values, { ...roster.start, list: values.start.list });
    // If the team has changed meanwhile, the admin has not seen who drops out, or whom a change reaches.
    const effectsOf = (some) => JSON.stringify([some.roster, changesIn(some)]);
    const wasPreviewed = asked.check !== null && effectsOf({ ...asked, check, roster }) === effectsOf(asked);
    if (!wasPreviewed || obstacleOf(values)) return false;
    if (asked.createsAccounts && offersAccounts(asked, policy)) {
      await request("POST", "/v1/policy", { body: { create_accounts: true } });
    }
    await addPeople({ ...asked, check }, showProgress);
    done();
    return true;
  }

  return {
    label: "Add a class",
    role: "admin",
    title: "Add a class",
    text: "Paste one login name on each line. Use their Unix account if any, or NAME@sso for single sign-on.",
    isWide: true,
    form: {
      values() {
        const start = startOf(null, [], policy);
        return { ...start, start, lines: [], check: null, confirmed: new Set(), team: "", roster: null };
      },
      describe: (values) => describe(values, owners(), policy, teams()),
      isReady: (values) =>
        namesIn(values.lines).length > 0 && !obstacleOf(values) && areValid(offeredLimits(values), values),
      confirmation: confirmationOf,
    },
    run,
  };
}
