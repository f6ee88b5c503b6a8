// A job's events, newest first.

import { follow, jobPath } from "../api.js";
import { h } from "../dom.js";
import { NONE, clock, date, number } from "../format.js";
import { live } from "../live.js";
import { ago, errorBox, nodeLink, pager, searchField, searchMatcher, table } from "../widgets.js";
import { namedReplica, replicaField } from "./job_files.js";

const KEPT_MAX = 2000;
const COLUMNS = [
  ["Time", (event) => h("time", { title: date(event.at_utc) }, clock(event.at_utc))],
  ["Age", (event) => ago(event.at_utc), "number"],
  ["Kind", (event) => h("code.nowrap", event.kind)],
  ["Replica", (event) => event.replica ?? NONE, "number"],
  ["Node", (event) => nodeLink(event.node)],
  ["Event", (event) => event.text, "wide"],
];

export function eventsTab({ id }, signal) {
  const events = [];
  const paging = pager(100);
  const path = () => jobPath(id, `/events?${new URLSearchParams({ follow: 1, after: events.at(-1)?.offset ?? "" })}`);
  const stream = follow(signal, path, (event) => events.push(event) > KEPT_MAX && events.shift());
  return (job) => {
    stream.reconnectOn(live.overview?.leader);
    const matches = searchMatcher();
    const replica = namedReplica();
    // An event without a replica concerns all of them.
    const isOfReplica = (event) => replica === null || (event.replica ?? replica) === replica;
    const found = events.filter((event) => isOfReplica(event) && matches(event.text, event.kind, event.node)).reverse();
    found.sort((a, b) => b.at_utc - a.at_utc);
    return h(
      "section.card",
      { "aria-label": "Events" },
      h("div.toolbar", searchField("Search the events"), replicaField(job, "all")),
      errorBox(stream.error),
      table(COLUMNS, found, { key: (event) => event.offset, empty: "No events.", paging }),
      events.length === KEPT_MAX && h("div.hint", `Only the last ${number(KEPT_MAX)} events are listed and searched.`),
    );
  };
}
