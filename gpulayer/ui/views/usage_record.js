// Say how far a period's report of GPU-hours can be trusted, on the page and in the name of its CSV file.

import { downloadCsv } from "../csv.js";
import { h } from "../dom.js";
import { counted } from "../format.js";
import { endOf, periodName, startOf } from "../months.js";

const MOMENT = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short", timeZone: "UTC" });
const GAP_REASONS = { expired: "have expired", not_recorded: "are missing" };
const GAPS_MAX = 50;

export const moment = (utc) => `${MOMENT.format(utc * 1000)} UTC`;

// The leader ends every report at the present, so these two need no clock of their own.
export const isFuture = (period, report) => report.until_utc < startOf(period.first);
export const isUnfinished = (period, report) => report.until_utc < endOf(period);

function gapItem({ since_utc: since, until_utc: until, reason }) {
  return h("li", `The records from ${moment(since)} to ${moment(until)} ${GAP_REASONS[reason] ?? "are missing"}.`);
}

function incompleteNotice(period, { gaps, omitted_rows: omitted }) {
  const mayReturn = gaps.some((gap) => gap.reason === "not_recorded");
  return h(
    "div.notice.warn",
    h("b", `The record of ${periodName(period)} is incomplete, so the true figures may be higher.`),
    h(
      "ul",
      gaps.slice(0, GAPS_MAX).map(gapItem),
      gaps.length > GAPS_MAX && h("li", `The command below names ${counted(gaps.length - GAPS_MAX, "more period")}.`),
      omitted > 0 && h("li", `The report omits its ${counted(omitted, "smallest row")}, except in the total.`),
    ),
    mayReturn && h("p", "A node that is down may have the missing records. A restore from a backup also leaves a gap."),
  );
}

export function recordNotices(period, report) {
  return [
    !report.is_complete && incompleteNotice(period, report),
    report.is_complete && report.is_exact && h("div.notice.good", `The record of ${periodName(period)} has no gaps.`),
    !report.is_exact &&
      h("div.notice.warn", "The figures are estimates: some merged records reach beyond this period."),
  ];
}

/** Save the rows of `gpulayer usage --csv`. A file travels without the page's notices, so its name warns. */
export function exportCsv(period, report) {
  const caveats = [
    isUnfinished(period, report) && "so-far",
    !report.is_complete && "incomplete",
    !report.is_exact && "estimated",
  ];
  const isByTeam = report.columns.includes("team");
  const months = period.first === period.last ? period.first : `${period.first}-to-${period.last}`;
  const name = ["gpu-hours", isByTeam && "by-team", months, ...caveats].filter(Boolean).join("-");
  const columns = [...report.columns, "gpu_hours", ...(isByTeam ? ["lent_gpu_hours", "borrowed_gpu_hours"] : [])];
  downloadCsv(`${name}.csv`, [columns, ...report.rows.map((row) => columns.map((column) => row[column]))]);
}
