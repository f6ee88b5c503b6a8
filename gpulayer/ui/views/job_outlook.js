// When a waiting job starts, and who is in its way.

import { h } from "../dom.js";
import { NONE, date, duration, number } from "../format.js";
import { nowUtc } from "../live.js";
import { ago, card, facts, folded, jobLink, muted, nodeLink, reason, table } from "../widgets.js";

const OTHER_JOBS_MAX = 3;
const STARTS = { unknown: "not known yet", never: "not until something changes" };
const HOW = {
  stopping: "is stopping",
  ends: "ends",
  yields: "yields",
  preempted: "would be preempted",
  moves: "moves",
  stays: "does not end",
};

export const within = (utc) =>
  h("time", { title: date(utc) }, utc > nowUtc() ? `within ${duration(Math.ceil(utc - nowUtc()))}` : "at any moment");

export function otherJobs(jobs) {
  const lines = jobs.map(({ job, name, owner }) => h("div", jobLink(job, name), owner && muted(` of ${owner}`)));
  const rest = lines.splice(OTHER_JOBS_MAX);
  return [lines, rest.length > 0 && folded(`${number(rest.length)} more`, h("div", rest))];
}

/** The outlook of a job's status or of a dry run. */
export function outlookFacts(outlook) {
  const { start, nodes, in_the_way: inTheWay } = outlook;
  const columns = [
    ["In the way", (each) => jobLink(each.job, `${each.name}.${each.replica}`, each.replica)],
    ["Owner", (each) => each.owner ?? NONE],
    ["Node", (each) => nodeLink(each.node)],
    ["How", (each) => (each.how === "ends" && each.gone_by_utc === null ? "has no time limit" : HOW[each.how])],
    ["Gone", (each) => (each.gone_by_utc === null ? NONE : within(each.gone_by_utc))],
  ];
  return [
    facts({
      "Expected start": start === "known" ? within(outlook.start_by_utc) : (STARTS[start] ?? start),
      "Place in the queue": `${number(outlook.position)} of ${number(outlook.waiting)}`,
      Reserved: outlook.reserved && [
        nodes.length ? nodes.map((name) => [nodeLink(name), " "]) : "room in its owner's limits ",
        outlook.reserved_since_utc && muted(ago(outlook.reserved_since_utc)),
      ],
      Behind: outlook.behind.length > 0 && otherJobs(outlook.behind),
    }),
    ["unknown", "never"].includes(start) && reason(outlook),
    inTheWay.length > 0 && folded("Jobs that are in its way", table(columns, inTheWay)),
  ];
}

export function outlookCard({ outlook, state, tasks }) {
  if (!outlook || outlook.start === "now") return null;
  const title = tasks?.running > 0 ? "The next task in the queue" : "In the queue";
  return card(state === "idle" ? "If a request came now" : title, outlookFacts(outlook));
}
