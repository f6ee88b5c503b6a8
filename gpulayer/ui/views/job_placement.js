// Why each replica is where it is, with every node's verdict.

import { jobPath, poll } from "../api.js";
import { h } from "../dom.js";
import { number, codeText } from "../format.js";
import { hasNoLeader } from "../live.js";
import { badge, card, loaded, moreButton, muted, nodeLink, pager, reason, table } from "../widgets.js";
import { outlookCard } from "./job_outlook.js";

const POLL_SECONDS = 15;
const NAMES_MAX = 8;

export function placementTab({ id }, signal) {
  const explanation = poll(signal, jobPath(id, "/explain"), POLL_SECONDS, hasNoLeader);
  const paging = pager(5);
  return (job, fingerprint) => {
    explanation.refreshOn(fingerprint);
    const replica = (each) =>
      card(
        [`${job.tasks ? "Task" : "Replica"} ${each.index}`, badge(each.state)],
        each.reason?.text !== job.reason?.text &&
          !(job.kind === "batch" && each.reason?.code === "exit_zero") &&
          reason(each.reason),
        h(
          "ul.plain",
          each.why.map((text) => h("li", text)),
        ),
        verdicts(each),
      );
    return loaded(explanation, ({ replicas }) => [
      outlookCard(job),
      replicas.slice(0, paging.limit).map(replica),
      !replicas.length && h("p.empty", "The job has no replica to place."),
      moreButton(paging, replicas.length),
    ]);
  };
}

/** A table of the nodes for one replica of an explanation or a dry run. Nodes with the same refusal share a row. */
export function verdicts({ node, choice, refusals }) {
  const rows = [
    node && { nodes: [node], verdict: badge("chosen", "good"), score: choice?.price, text: choice?.text },
    ...(choice?.next_best ?? []).map((other) => ({
      nodes: [other.node],
      verdict: badge("next best"),
      score: other.price,
    })),
  ].filter(Boolean);
  const refused = new Map();
  for (const { node: name, code, text } of refusals) {
    const shared = text.replace(new RegExp(`(?<![\\w-])${name.replace(/\W/g, "\\$&")}(?![\\w-])`), "each node");
    const others = refused.get(shared)?.nodes ?? [];
    refused.set(shared, {
      nodes: [...others, name],
      verdict: badge(codeText(code), "warn"),
      text: others.length ? shared : text,
    });
  }
  const names = ({ nodes }) => [
    nodes.slice(0, NAMES_MAX).map((name) => [nodeLink(name), " "]),
    nodes.length > NAMES_MAX && muted(`+${nodes.length - NAMES_MAX}`),
  ];
  const columns = [
    ["Nodes", names],
    ["Verdict", (row) => row.verdict],
    choice && ["Score", (row) => number(row.score), "number"],
    ["Why", (row) => row.text, "wide"],
  ];
  return table(columns.filter(Boolean), [...rows, ...refused.values()], { empty: "No node was considered." });
}
