// List the teams, give a host to one, and delete one. Each change first shows the notes of the daemon's dry run.

import { poll, request } from "../api.js";
import { actionButton, affectedList, announce } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, number, sentence } from "../format.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { card, loaded, nameLink, nodeLink, table } from "../widgets.js";

const POLL_SECONDS = 10;
const DRY_RUN = "?dry_run=1";

const effectsOf = (change) => affectedList("After this change:", change.notes.map(sentence));

/** Give a host to the team `target`, or make it common if that is empty. Return null if that is so already. */
async function moveHost(host, target, query = "") {
  // The request replaces a team's whole list, which another admin may have changed since the page's last poll.
  const { teams } = await request("GET", "/v1/teams");
  const owner = teams.find((team) => team.nodes.includes(host));
  if ((owner?.name ?? "") === target) return null;
  const team = target ? teams.find((each) => each.name === target) : owner;
  if (!team) throw { message: `the team ${target} has been deleted` };
  const nodes = target ? [...team.nodes, host] : team.nodes.filter((each) => each !== host);
  return request("POST", `/v1/teams/${team.name}${query}`, { body: { nodes } });
}

export function changeTeam(node, teams) {
  const present = node.team ?? "";
  const options = ["", ...teams.map((team) => team.name)].map((value) => h("option", { value }, value || "No team"));

  function teamField(values) {
    const onchange = (event) => (values.team = event.target.value);
    return h("label.field", "Team", h("select", { value: values.team, autofocus: true, onchange }, options));
  }

  async function run({ team }) {
    await moveHost(node.name, team);
    announce(team ? `${node.name} now belongs to ${team}` : `${node.name} is now common`);
    return true;
  }

  return {
    label: "Change team",
    role: "admin",
    title: `Team of ${node.name}`,
    text: "On a team's host, others can start only preemptible work, which the members' jobs can stop.",
    preview: {
      keyOf: ({ team }) => team,
      load: ({ team }) => moveHost(node.name, team, DRY_RUN),
      describe: (change) => change && effectsOf(change),
    },
    form: {
      values: () => ({ team: present }),
      describe: teamField,
      isReady: ({ team }) => team !== present,
      confirmation: ({ team }) => (team ? `Give to ${team}` : "Make it common"),
    },
    run,
  };
}

const deleteTeam = ({ name }, done) => ({
  label: "Delete",
  isDangerous: true,
  role: "admin",
  title: `Delete the team ${name}?`,
  text: "Nobody's access or limits change.",
  preview: {
    load: () => request("DELETE", `/v1/teams/${name}${DRY_RUN}`),
    describe: (change) => [affectedList("These people leave the team:", change.left), effectsOf(change)],
  },
  isDestructive: () => true,
  command: () => ["team", "remove", name],
  method: "DELETE",
  path: `/v1/teams/${name}`,
  result: () => `Deleted the team ${name}`,
  done,
});

function hostsOf({ nodes, absent_nodes: absent }) {
  const host = (name) => [absent.includes(name) ? `${name} (absent)` : nodeLink(name), " "];
  return nodes.length ? nodes.map(host) : NONE;
}

/** Return a function that describes the card. */
export function teamsCard(signal) {
  const listed = poll(signal, "/v1/teams", POLL_SECONDS);
  let changeCount = 0;
  const columns = [
    ["Team", ({ name }) => (hasRole("admin") ? nameLink(`${pageUrl("people")}?team=${name}`, name) : name)],
    ["Members", (team) => number(team.members.length), "number"],
    ["Hosts", hostsOf, "wide"],
    ["", (team) => hasRole("admin") && h("div.buttons", actionButton(deleteTeam(team, () => changeCount++)))],
  ];
  const list = ({ teams }) => table(columns, teams, { key: (team) => team.name, empty: "No teams." });
  const help = "To create a team, add a class under People. To give it a host, open that host's page.";
  return () => {
    listed.refreshOn(changeCount);
    return card("Teams", loaded(listed, list), hasRole("admin") && h("div.hint", help));
  };
}
