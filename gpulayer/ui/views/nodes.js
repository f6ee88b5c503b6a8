// The list of nodes, and the teams that own them.

import { h } from "../dom.js";
import { NONE, gpuCount, number, size } from "../format.js";
import { gpusOf, live } from "../live.js";
import { meter, nodeBadges, nodeLink, pager, searchField, searchMatcher, table } from "../widgets.js";
import { teamsCard } from "./teams.js";

const modelsOf = (node) => [...new Set(gpusOf(node).map((gpu) => gpu.model))].join(", ");
/** A node that takes no replicas reports nothing as free, which must not look like a full node. */
export const isOpen = (node) => node.state === "alive" && !node.marks.length;
export const labelsOf = (node) =>
  Object.entries(node.labels)
    .map(([key, value]) => `${key}=${value}`)
    .join(" ");

function heldGpus(node) {
  const gpus = gpusOf(node);
  const held = gpus.flatMap((gpu) => gpu.held_by).reduce((total, holder) => total + holder.share, 0);
  return gpus.length ? meter(held / gpus.length, `${gpuCount(held)} / ${gpus.length}`) : NONE;
}

const COLUMNS = [
  ["Node", (node) => nodeLink(node.name)],
  ["Team", (node) => node.team ?? NONE],
  ["State", nodeBadges],
  ["GPUs held", heldGpus],
  ["Model", (node) => modelsOf(node) || NONE],
  ["Free CPUs", (node) => `${number(isOpen(node) ? node.cpus_free : null)} / ${number(node.cpus)}`, "number"],
  ["Free memory", (node) => `${size(isOpen(node) ? node.memory_free_mib : null)} / ${size(node.memory_mib)}`, "number"],
  ["Version", (node) => node.gpulayer_version ?? NONE],
  ["Labels", labelsOf, "wide"],
];

export function nodesView(signal) {
  const describeTeams = teamsCard(signal);
  const paging = pager(200);
  return () => {
    if (!live.overview) return h("p.empty", "Loading…");
    const matches = searchMatcher();
    const found = live.nodes.filter((node) =>
      matches(node.name, node.team, node.state, ...node.marks, modelsOf(node), labelsOf(node)),
    );
    return [
      h("div.heading", h("h1", "Nodes"), searchField("Filter by name, model or label")),
      h("section.card", table(COLUMNS, found, { key: (node) => node.id, empty: "No node matches.", paging })),
      describeTeams(),
    ];
  };
}
