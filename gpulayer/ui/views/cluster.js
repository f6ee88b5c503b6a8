// The leader, the voters and the versions.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { NONE, duration, latency, number } from "../format.js";
import { live } from "../live.js";
import { ago, badge, card, facts, loaded, nodeLink, table } from "../widgets.js";
import { limitsTable } from "./limits.js";

const POLL_SECONDS = 5;
const MEMBER_COLUMNS = [
  ["Node", (member) => nodeLink(member.name)],
  ["Role", (member) => badge(member.part)],
  ["State", (member) => badge(member.state)],
  ["Entries behind", (member) => number(member.lag), "number"],
  [
    "Last response",
    (member) => (member.answered_seconds_ago === null ? NONE : `${latency(member.answered_seconds_ago)} ago`),
    "number",
  ],
  ["Note", (member) => member.remark, "wide"],
];
const VERSION_COLUMNS = [
  ["Version", (group) => h("b", group.gpulayer_version ?? "unknown")],
  ["Feature level", (group) => group.supported_level ?? NONE, "number"],
  ["Count", (group) => group.nodes.length, "number"],
  ["Nodes", (group) => group.nodes.map((name) => [nodeLink(name), " "]), "wide"],
];

export function clusterView(signal) {
  const status = poll(signal, "/v1/cluster", POLL_SECONDS);
  const policy = poll(signal, "/v1/policy", POLL_SECONDS);
  return () => {
    const states = live.nodes.map((node) => [node.state, node.voter, node.gpulayer_version]);
    status.refreshOn(live.overview ? [live.overview.leader, states].join() : undefined);
    return [
      h("div.heading", h("h1", "Cluster")),
      loaded(status, (cluster) => [
        h("section.card", summary(cluster)),
        card("Voters and standbys", table(MEMBER_COLUMNS, cluster.members, { key: (member) => member.id })),
        card("Versions", table(VERSION_COLUMNS, cluster.versions)),
      ]),
      card("Limits of owners", loaded(policy, limitsTable)),
      card("Retention", loaded(policy, retention)),
    ];
  };
}

function retention({ retention_seconds: seconds }) {
  if (seconds) return h("div", `Results and uploads are deleted once they have been unused for ${duration(seconds)}.`);
  const command = h("code", "gpulayer policy set --retention 90d");
  return h("div.hint", "Results and uploads stay until somebody deletes them. ", command, " sets a period.");
}

function summary(cluster) {
  const quorum = Math.floor(cluster.voters.length / 2) + 1;
  const alive = cluster.members.filter((member) => member.part !== "standby" && member.state === "alive").length;
  const key = cluster.keys.ring.find((each) => each.seals);
  return [
    facts({
      Id: cluster.cluster_id && h("code", cluster.cluster_id),
      Leader: cluster.leader ? nodeLink(cluster.leader) : badge("none", "bad"),
      Quorum: cluster.voters.length > 0 && `${alive} of ${cluster.voters.length} voters alive, ${quorum} needed`,
      Term: cluster.term,
      "Log index": number(cluster.index),
      "Feature level": cluster.feature_level,
      "Gossip key": key && [
        cluster.keys.rotation ? "rotation in progress since " : "installed ",
        ago(key.installed_at_utc),
      ],
    }),
    h("div.long", facts({ "CA fingerprint": cluster.authority && h("code", cluster.authority) })),
  ];
}
