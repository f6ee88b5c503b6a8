// The list of jobs.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { NONE, codeText, counted, duration, number } from "../format.js";
import { knowsJobs, live, nowUtc } from "../live.js";
import { pageUrl, param } from "../router.js";
import { isOwn } from "../session.js";
import {
  ago,
  foldedReason,
  jobBadge,
  muted,
  nodeLink,
  pager,
  searchField,
  searchMatcher,
  table,
  tabs,
} from "../widgets.js";
import { gpuBudgetNotice, pollAllowance } from "./allowance.js";
import { gpusOfJob, jobWithCommand, kindOf, ownerOf, progressOf } from "./job_cells.js";
import { notebookButton } from "./notebook_card.js";
import { isQueued, queueTable } from "./queue.js";
import { schedulesCard } from "./schedules.js";

const SCHEDULES_SECONDS = 10;

const FILTERS = {
  "": ["Active", (job) => job.ended_at_utc === null],
  mine: ["Mine", isOwn],
  waiting: ["Waiting", isQueued],
  ended: ["Ended", (job) => job.ended_at_utc !== null],
};

function durationOf({ started_at_utc: started, ended_at_utc: ended }) {
  return started ? duration(Math.max(0, (ended ?? nowUtc()) - started)) : NONE;
}

function stateOf(job) {
  const remarks = [...(job.warning_codes ?? []).map(codeText), job.restarts > 0 && counted(job.restarts, "restart")];
  return [jobBadge(job), remarks.filter(Boolean).map((text) => h("div.hint", text))];
}

function reasonOf(job) {
  const why = job.warning ?? job.reason;
  return job.state === "waiting" ? foldedReason(why) : why?.text;
}

const COLUMNS = [
  ["Job", jobWithCommand, "job"],
  ["Owner", ownerOf, "owner"],
  ["Kind", kindOf, "minor"],
  ["State", stateOf, "state"],
  ["Progress", progressOf, "number"],
  ["GPUs", gpusOfJob, "number"],
  ["Node", (job) => (job.nodes > 1 ? [nodeLink(job.node), muted(` +${job.nodes - 1}`)] : nodeLink(job.node)), "nowrap"],
  ["Submitted", (job) => ago(job.submitted_at_utc), "number minor"],
  ["Duration", durationOf, "number"],
  ["Reason", reasonOf, "wide"],
];

/** What runs comes first, so that a long queue does not hide it. */
function stageOf(job) {
  if (job.ended_at_utc !== null) return 2;
  return job.state === "waiting" ? 1 : 0;
}

function emptyText(found) {
  if (found.length) return "None in this tab.";
  return live.jobs.length ? "No job matches." : "No job has been submitted yet.";
}

export function jobsView(signal) {
  const schedules = poll(signal, "/v1/schedules", SCHEDULES_SECONDS);
  const allowance = pollAllowance(signal);
  const paging = pager(100);
  const queue = queueTable(signal, paging);
  return () => {
    if (!live.overview) return h("p.empty", "Loading…");
    if (!knowsJobs()) return h("p.empty", "The list of jobs needs a leader.");
    const chosen = Object.hasOwn(FILTERS, param("state")) ? param("state") : "";
    const matches = searchMatcher();
    const found = live.jobs.filter((job) =>
      matches(
        job.name,
        job.id,
        String(job.number ?? ""),
        job.state,
        job.kind,
        kindOf(job),
        job.owner ?? "",
        job.agent,
        job.command_line,
        job.directory ?? "",
        ...job.node_names,
      ),
    );
    const tab = ([state, [label, isListed]]) => {
      const query = new URLSearchParams(Object.entries({ state, q: param("q") }).filter(([, value]) => value));
      const count = h("span.count", number(found.filter(isListed).length));
      return [[`${label} `, count], `${pageUrl("jobs")}?${query}`, state === chosen];
    };
    const omitted = live.overview.waiting_omitted;
    const limit =
      chosen === "ended"
        ? "Only the jobs that ended last are listed."
        : omitted > 0 && `The last ${number(omitted)} jobs of the queue are not listed.`;
    const rows = found.filter(FILTERS[chosen][1]).sort((a, b) => stageOf(a) - stageOf(b));
    const empty = emptyText(found);
    return [
      h("div.heading", h("h1", "Jobs"), notebookButton(), searchField("Filter by name, command or owner")),
      gpuBudgetNotice(allowance.data),
      tabs("States", [...Object.entries(FILTERS).map(tab), ["Results", pageUrl("results"), false]]),
      h(
        "section.card",
        chosen === "waiting" ? queue(rows, empty) : table(COLUMNS, rows, { key: (job) => job.id, empty, paging }),
      ),
      limit && h("div.hint", `${limit} `, h("code", "gpulayer job list --all"), " lists all."),
      schedulesCard(schedules.data),
    ];
  };
}
