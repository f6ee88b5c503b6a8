// Say how far a month's report of GPU-hours can be trusted, on the page and in the name of its CSV file.

import { downloadCsv } from "../csv.js";
import { h } from "../dom.js";
import { counted } from "../format.js";
import { monthAfter, monthName, startOf } from "../months.js";

const MOMENT = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short", timeZone: "UTC" });
const GAP_REASONS = { expired: "have expired", not_recorded: "are missing" };
const GAPS_MAX = 50;

export const moment = (utc) => `${MOMENT.format(utc * 1000)} UTC`;

// The leader ends every report at the present, so these two need no clock of their own.
export const isFuture = (month, report) => report.until_utc < startOf(month);
export const isUnfinished = (month, report) => report.until_utc < startOf(monthAfter(month));

function gapItem({ since_utc: since, until_utc: until, reason }) {
  return h("li", `The records from ${moment(since)} to ${moment(until)} ${GAP_REASONS[reason] ?? "are missing"}.`);
}

function incompleteNotice(month, { gaps, omitted_rows: omitted }) {
  const mayReturn = gaps.some((gap) => gap.reason === "not_recorded");
  return h(
    "div.notice.warn",
    h("b", `The record of ${monthName(month)} is incomplete, so the true figures may be higher.`),
    h(
      "ul",
      gaps.slice(0, GAPS_MAX).map(gapItem),
      gaps.length > GAPS_MAX && h("li", `The command below names ${counted(gaps.length - GAPS_MAX, "more period")}.`),
      omitted > 0 && h("li", `The report omits its ${counted(omitted, "smallest row")}, except in the month's total.`),
    ),
    mayReturn && h("p", "A node that is down may have the missing records. A restore from a backup also leaves a gap."),
  );
}

export function recordNotices(month, report) {
  return [
    !report.is_complete && incompleteNotice(month, report),
    report.is_complete && report.is_exact && h("div.notice.good", `The record of ${monthName(month)} has no gaps.`),
    !report.is_exact &&
      h("div.notice.warn", "The figures are estimates: some merged records reach beyond this period."),
  ];
}

/** Save the rows of `gpulayer usage --by owner --csv`. A file travels without the page's notices, so its name warns. */
export function exportCsv(month, report) {
  const caveats = [
    isUnfinished(month, report) && "so-far",
    !report.is_complete && "incomplete",
    !report.is_exact && "estimated",
  ];
  const name = ["gpu-hours", month, ...caveats.filter(Boolean)].join("-");
  const columns = [...report.columns, "gpu_hours"];
  downloadCsv(`${name}.csv`, [columns, ...report.rows.map((row) => columns.map((column) => row[column]))]);
}
