// The schedules, with their next times and last runs.

import { h } from "../dom.js";
import { NONE, date } from "../format.js";
import { badge, card, jobLink, table } from "../widgets.js";

const COLUMNS = [
  ["Schedule", (each) => h("b", each.name)],
  ["Owner", (each) => each.owner],
  ["Times", (each) => [h("code", each.cron), ` ${each.timezone}`]],
  ["Next", (each) => (each.paused ? badge("paused", "") : each.next_utc ? date(each.next_utc) : NONE)],
  ["Last run", (each) => (each.last_state ? jobLink(each.last_job, each.last_state) : NONE)],
  ["Skipped because", (each) => each.problem, "wide"],
];

/** `response` is that of /v1/schedules, or null. */
export function schedulesCard(response) {
  const rows = response?.schedules ?? [];
  return rows.length > 0 && card("Schedules", table(COLUMNS, rows, { key: (each) => `${each.owner}/${each.name}` }));
}
