// The list of jobs.
//
// The overview has the live jobs, but only the latest ended ones, and not the end of a very long queue. The leader
// therefore filters and searches those, before it applies its limit.

import { poll } from "../api.js";
import { changingPoll } from "../changing_poll.js";
import { h } from "../dom.js";
import { NONE, codeText, counted, duration, number } from "../format.js";
import { hasNoLeader, knowsJobs, live, nowUtc } from "../live.js";
import { keeping, pageUrl, param, remembered, withParams } from "../router.js";
import { isOwn } from "../session.js";
import {
  ago,
  errorBox,
  foldedReason,
  jobBadge,
  moreButton,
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
const LIST_SECONDS = 30;
// The limits of /v1/jobs.
const LISTED_MAX = 1000;
const MATCH_LENGTH_MAX = 200;

const isLive = (job) => job.ended_at_utc === null;

// Each has its label, the live jobs that it lists, and the query for its ended jobs, if it lists any.
const FILTERS = {
  "": { label: "Active", isListed: () => true },
  mine: { label: "Mine", isListed: isOwn, ended: { mine: 1 } },
  waiting: { label: "Waiting", isListed: isQueued },
  ended: { label: "Ended", isListed: () => false, ended: {} },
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

/** The leader's search (job_filters.py) reads the same texts. */
function textsOf(job) {
  const names = [job.name, job.id, String(job.number ?? ""), job.owner, job.agent];
  return [...names, job.state, job.kind, kindOf(job), job.command_line, job.directory, ...job.node_names];
}

/** Return a function that lists the jobs of a query that match the search. */
function searchedList(signal) {
  const pollOf = changingPoll(signal, LIST_SECONDS);
  let data = null;
  return (query) => {
    const match = param("q").trim().slice(0, MATCH_LENGTH_MAX);
    const result = pollOf(withParams("/v1/jobs", { ...query, match, stale: hasNoLeader() ? "ok" : "" }));
    const ends = live.jobs.map((job) => job.ended_at_utc ?? 0);
    result.refreshOn(`${Math.max(...ends)} ${ends.length} ${live.overview.waiting_omitted}`);
    // The previous rows stay until the next response, so that the page does not jump with each key.
    if (result.data || result.error) data = result.data;
    return { jobs: data?.jobs ?? [], remaining: data?.remaining ?? 0, isKnown: data !== null, error: result.error };
  };
}

const NO_LIST = { jobs: [], remaining: 0, isKnown: true, error: null };

/** Return the live jobs that match the search, and at most how many more do. */
function liveJobs(listQueued) {
  const matches = searchMatcher();
  const found = live.jobs.filter((job) => isLive(job) && matches(...textsOf(job)));
  const omitted = live.overview.waiting_omitted;
  const isMine = param("state") === "mine";
  if (!omitted || !(isMine || param("q"))) return { found, omitted };
  const { jobs, remaining, isKnown, error } = listQueued({ mine: isMine ? 1 : "", limit: LISTED_MAX });
  const more = jobs.filter((job) => !live.overview.jobs.has(job.id));
  return { found: [...more, ...found], omitted: isKnown ? Math.min(remaining, omitted - more.length) : omitted, error };
}

function emptyText({ isKnown, error }) {
  if (!isKnown) return error ? "The ended jobs could not be listed." : "Loading…";
  if (!live.jobs.length) return "No job has been submitted yet.";
  return param("q") ? "No job matches in this tab." : "None in this tab.";
}

export function jobsView(signal) {
  const schedules = poll(signal, "/v1/schedules", SCHEDULES_SECONDS);
  const allowance = pollAllowance(signal);
  const paging = remembered("paging", pager(100));
  const queue = queueTable(signal, paging);
  const lists = { mine: searchedList(signal), ended: searchedList(signal), queued: searchedList(signal) };

  function contentOf(state, found) {
    const { isListed, ended: query } = FILTERS[state];
    const limit = Math.min(paging.limit, LISTED_MAX);
    const ended = query ? lists[state]({ ...query, state: "ended", limit }) : NO_LIST;
    // The list may know of a job's end before the overview does.
    const endedIds = new Set(ended.jobs.map((job) => job.id));
    const current = found.filter((job) => isListed(job) && !endedIds.has(job.id));
    // What runs comes first, so that a long queue does not hide it.
    current.sort((a, b) => (a.state === "waiting") - (b.state === "waiting"));
    const rows = [...current, ...ended.jobs];
    return { rows, ended, total: rows.length + ended.remaining };
  }

  function jobsTable({ rows, ended, total }) {
    const isAtLimit = ended.remaining > 0 && ended.jobs.length === LISTED_MAX && paging.limit >= rows.length;
    const cut = `${counted(ended.remaining, "older job")} cannot be listed here. Search to find one.`;
    return [
      table(COLUMNS, rows.slice(0, paging.limit), { key: (job) => job.id, empty: emptyText(ended) }),
      isAtLimit ? h("div.hint", cut) : moreButton(paging, total),
    ];
  }

  return () => {
    if (!live.overview) return h("p.empty", "Loading…");
    if (!knowsJobs()) return h("p.empty", "The list of jobs needs a leader.");
    const chosen = Object.hasOwn(FILTERS, param("state")) ? param("state") : "";
    const { found, omitted, error } = liveJobs(lists.queued);
    const shown = contentOf(chosen, found);
    const tab = ([state, { label }]) => {
      const { ended, total } = contentOf(state, found);
      const count = h("span.count", ended.isKnown && number(total));
      return [[`${label} `, count], withParams(pageUrl("jobs"), { state, q: param("q") }), state === chosen];
    };
    const cut = `Up to ${counted(omitted, "job")} at the end of the queue cannot be listed here. Search to find one.`;
    return [
      h("div.heading", h("h1", "Jobs"), notebookButton(), searchField("Filter by name, command or owner")),
      gpuBudgetNotice(allowance.data),
      tabs("States", [...Object.entries(FILTERS).map(tab), ["Results", keeping(pageUrl("results"), "q"), false]]),
      errorBox(shown.ended.error ?? error),
      h("section.card", chosen === "waiting" ? queue(shown.rows, emptyText(NO_LIST)) : jobsTable(shown)),
      omitted > 0 && chosen !== "ended" && h("div.hint", cut),
      schedulesCard(schedules.data),
    ];
  };
}
