// The jobs that wait, with their places in the queue and their expected starts.
//
// The overview has no places, because owners take turns, and the order changes with every start. The list of jobs has.

import { poll } from "../api.js";
import { NONE, counted, day, number } from "../format.js";
import { live, nowUtc } from "../live.js";
import { isOwn } from "../session.js";
import { ago, foldedReason, muted, table } from "../widgets.js";
import { jobWithCommand, ownerOf } from "./job_cells.js";
import { within } from "./job_outlook.js";

const POLL_SECONDS = 15;
const REFRESH_SECONDS_MIN = 2;
// A longer list would cost the leader too much, so a longer queue is shown without places.
const LISTED_JOBS_MAX = 500;

const isLive = (job) => job.ended_at_utc === null;
/** A sweep is in the queue for as long as any of its tasks is. */
export const isQueued = (job) => job.state === "waiting" || (isLive(job) && job.tasks?.waiting > 0);
export const queuedJobs = () => live.jobs.filter(isQueued);

export function queueSize() {
  const jobs = queuedJobs();
  const tasks = jobs.reduce((total, job) => total + (job.tasks?.waiting ?? 0), 0);
  return { jobs: jobs.length + live.overview.waiting_omitted, tasks };
}

export function queueSizeText() {
  const { jobs, tasks } = queueSize();
  return counted(jobs, "job") + (tasks ? `, including sweeps with ${counted(tasks, "waiting task")}` : "");
}

/** Return when a queued job starts, or null if nobody knows. */
export function expectedStart(job) {
  if (job.expected_start_utc) return within(job.expected_start_utc);
  return job.budget_renews_at_utc ? `no earlier than ${day(job.budget_renews_at_utc)}` : null;
}

/** A sweep that runs has no reason of its own. */
function whyQueued(job) {
  if (job.state === "waiting" || !job.tasks) return foldedReason(job.reason);
  return `${counted(job.tasks.running, "task")} running`;
}

const waitingTasks = ({ tasks }) => (tasks ? `${counted(tasks.waiting, "task")} to go` : NONE);

function gpusWanted({ gpus, tasks, replicas, kind }) {
  if (!gpus) return NONE;
  if (tasks) return `${gpus} each`;
  return replicas > 1 && kind === "batch" ? `${replicas} × ${gpus}` : gpus;
}

/** Return a function that describes the jobs that it gets as the queue. */
export function queueTable(signal, paging) {
  let listed = null;
  let refreshedAtUtc = 0;
  let queuedIds;

  function refreshAfterChange() {
    const ids = queuedJobs()
      .map((job) => `${job.id} ${job.priority}`)
      .join();
    if (ids === queuedIds || nowUtc() < refreshedAtUtc + REFRESH_SECONDS_MIN) return;
    queuedIds = ids;
    refreshedAtUtc = nowUtc();
    listed.refreshOn(ids);
  }

  function currentPlaces() {
    if (live.jobs.filter(isLive).length > LISTED_JOBS_MAX) return new Map();
    listed ??= poll(signal, `/v1/jobs?limit=${LISTED_JOBS_MAX}`, POLL_SECONDS);
    refreshAfterChange();
    const isComplete = listed.data && !listed.data.next;
    return new Map(isComplete ? listed.data.jobs.map((job) => [job.id, job.queue_position]) : []);
  }

  return (jobs, empty = "No job is waiting.") => {
    const places = jobs.length ? currentPlaces() : new Map();
    const placeOf = (job) => places.get(job.id) ?? Number.MAX_SAFE_INTEGER;
    const inOrder = jobs.toSorted(
      (a, b) => placeOf(a) - placeOf(b) || b.priority - a.priority || a.submitted_at_utc - b.submitted_at_utc,
    );
    const hasPriorities = jobs.some((job) => job.priority !== jobs[0].priority);
    const columns = [
      places.size > 0 && ["Place", (job) => places.get(job.id) ?? NONE, "place"],
      ["Job", jobWithCommand, "job"],
      ["Owner", (job) => [ownerOf(job), isOwn(job) && muted(" (you)")], "owner"],
      jobs.some((job) => job.tasks) && ["Sweep", waitingTasks, "nowrap"],
      ["GPUs", gpusWanted, "number"],
      hasPriorities && ["Priority", (job) => number(job.priority), "number"],
      ["Submitted", (job) => ago(job.submitted_at_utc), "number minor"],
      jobs.some(expectedStart) && ["Starts", (job) => expectedStart(job) ?? NONE, "nowrap"],
      ["Reason", whyQueued, "why"],
    ];
    return table(columns.filter(Boolean), inOrder, { key: (job) => job.id, empty, paging, isMarked: isOwn });
  };
}
