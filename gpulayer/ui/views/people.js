// The admin's page of people. people_table.js has its table.

import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { sentence } from "../format.js";
import { pageUrl } from "../router.js";
import { card, errorBox, loaded, nameLink, pager, table } from "../widgets.js";
import { addClass } from "./class_form.js";
import { classLoginCards } from "./class_logins.js";
import { editDefaultLimits } from "./limits_form.js";
import { newLoginCard } from "./new_login.js";
import { outcomeCard } from "./people_outcome.js";
import { peopleTable } from "./people_table.js";
import { belongingsCard, notebookText } from "./person.js";
import { addPerson, parkNotebook } from "./person_actions.js";

// The list can have thousands of people. The page's own changes show at once.
const POLL_SECONDS = 15;
const SLOW_POLL_SECONDS = 60;
const NOTES_SHOWN_MAX = 10;

function notebooksCard(owners, paging, done) {
  const rows = owners.filter((each) => each.notebook);
  if (!rows.length) return null;
  rows.sort((a, b) => b.notebook.gpus - a.notebook.gpus || b.notebook.size_bytes - a.notebook.size_bytes);
  const columns = [
    ["Notebook", ({ notebook }) => nameLink(pageUrl("jobs", notebook.id), notebook.name)],
    ["Owner", (each) => each.name],
    ["State", (each) => notebookText(each.notebook)],
    ["", ({ notebook }) => notebook.gpus > 0 && h("div.buttons", actionButton(parkNotebook(notebook, done)))],
  ];
  return card("Notebooks without an active owner", table(columns, rows, { key: (each) => each.name, paging }));
}

function notices(owners) {
  const notes = owners.flatMap((each) => each.notes ?? []).slice(0, NOTES_SHOWN_MAX);
  return notes.map((text) => h("div.notice.warn", sentence(text)));
}

export function peopleView(signal) {
  const people = poll(signal, "/v1/people", POLL_SECONDS);
  const policy = poll(signal, "/v1/policy", POLL_SECONDS);
  const teams = poll(signal, "/v1/teams", POLL_SECONDS);
  const cluster = poll(signal, "/v1/cluster", SLOW_POLL_SECONDS);
  const describeTable = peopleTable(done, showOutcome);
  const notebookPaging = pager(50);
  let changeCount = 0;
  let newLogin = null;
  let removal = null;
  let outcome = null;

  function done(response) {
    changeCount++;
    const isRemoval = response?.cancelled_jobs !== undefined;
    removal = isRemoval ? { ...response, removed: true } : null;
  }

  function showLogin(made) {
    newLogin = made;
    done();
  }

  function showOutcome(ended) {
    outcome = ended;
    done();
  }

  function list({ owners }) {
    const isOutdated = people.isOutdated || policy.isOutdated;
    return [
      h("div", notices(owners)),
      loaded(policy, (found) => describeTable(owners, teams.data?.teams, found, isOutdated)),
      notebooksCard(owners, notebookPaging, done),
    ];
  }

  return () => {
    people.refreshOn(changeCount);
    policy.refreshOn(changeCount);
    teams.refreshOn(changeCount);
    const owners = () => people.data?.owners ?? [];
    const actions = [
      addPerson(owners, showLogin),
      policy.data && addClass(owners, () => people.data && teams.data?.teams, policy.data, done),
      policy.data && editDefaultLimits(policy.data, done),
    ];
    return [
      h("div.heading", h("h1", "People"), h("div.buttons", actions.filter(Boolean).map(actionButton))),
      h("div.stack", classLoginCards(owners())),
      newLogin && newLoginCard(newLogin, cluster.data?.authority, () => (newLogin = null)),
      removal && belongingsCard(removal, done),
      outcome && outcomeCard(outcome, () => (outcome = null)),
      !people.error && errorBox(teams.error),
      loaded(people, list),
    ];
  };
}
