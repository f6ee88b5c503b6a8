// The caller's jobs on the home page: all live ones, and the latest that have ended.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { counted, duration, number, ordinal } from "../format.js";
import { live, nowUtc } from "../live.js";
import { pageUrl } from "../router.js";
import { isOwn } from "../session.js";
import { ago, card, foldedReason, jobBadge, moreButton, muted, pager, table } from "../widgets.js";
import { gpusOfJob, jobWithCommand } from "./job_cells.js";
import { isOwnNotebook } from "./notebook_state.js";
import { expectedStart, isQueued } from "./queue.js";

const POLL_SECONDS = 15;
const ENDED_POLL_SECONDS = 60;
const LIVE_MAX = 200;
const ENDED_MAX = 4;
const WAITS_FOR_GPUS = ["no_capacity", "blocked"];

function placeAndStart(job, place) {
  const start = expectedStart(job);
  // The list gives no place to a job that waits for GPUs whose holders never end by themselves.
  if (place === null && !start && WAITS_FOR_GPUS.includes(job.reason?.code)) {
    return h("div.muted", "It starts only when somebody stops or changes a job.");
  }
  const parts = [
    place && `${ordinal(place)} in the queue`,
    start ? ["starts ", start] : place && "start not known yet",
  ];
  return h(
    "div.muted",
    parts.filter(Boolean).map((part, position) => [position > 0 && ", ", part]),
  );
}

function tasksText({ succeeded, failed, running, waiting, total }, isLive) {
  const others = isLive ? { failed, running, waiting } : { failed };
  const counts = Object.entries(others).filter(([, count]) => count > 0);
  const done = `${number(succeeded)} of ${counted(total, "task")} done`;
  return [done, ...counts.map(([state, count]) => `${number(count)} ${state}`)].join(", ");
}

const logLink = (job) => h("a.underlined", { href: pageUrl("jobs", job.id, "logs") }, "View the log");

function statusOf(job, place) {
  const isLive = job.ended_at_utc === null;
  const isPlain = ["succeeded", "cancelled"].includes(job.state);
  const hasRun = isLive && job.started_at_utc && !isQueued(job);
  return [
    !isPlain && foldedReason(job.reason),
    job.warning && job.warning.text !== job.reason?.text && foldedReason(job.warning),
    job.tasks && h("div", tasksText(job.tasks, isLive)),
    isQueued(job) && placeAndStart(job, place),
    hasRun && h("div.muted", `for ${duration(nowUtc() - job.started_at_utc)}`, job.node && ` on ${job.node}`),
    !isLive && h("div", muted("ended ", ago(job.ended_at_utc)), job.state === "failed" && [" ", logLink(job)]),
  ];
}

export function ownJobsCard(signal) {
  // The overview lacks the places in the queue, the end of a long queue, and all but the cluster's latest ended jobs.
  const listed = poll(signal, `/v1/jobs?mine=1&limit=${LIVE_MAX}`, POLL_SECONDS);
  const ended = poll(signal, `/v1/jobs?mine=1&state=ended&limit=${ENDED_MAX}`, ENDED_POLL_SECONDS);
  const paging = pager(8);

  return () => {
    const current = live.jobs.filter(isOwn);
    const queuedIds = current.filter(isQueued).map((job) => job.id);
    listed.refreshOn(queuedIds.join());

    const places = new Map(listed.data?.jobs.map((job) => [job.id, job.queue_position]));
    const omitted = live.overview.waiting_omitted ? (listed.data?.jobs.filter(isQueued) ?? []) : [];
    const byId = new Map([...(ended.data?.jobs ?? []), ...omitted, ...current].map((job) => [job.id, job]));
    const jobs = [...byId.values()].filter((job) => !isOwnNotebook(job));

    // What runs comes first, and then what starts next.
    const rankOf = (job) => (job.state === "waiting" ? (places.get(job.id) ?? Number.MAX_SAFE_INTEGER) : 0);
    const liveJobs = jobs.filter((job) => job.ended_at_utc === null).sort((a, b) => rankOf(a) - rankOf(b));
    const endedJobs = jobs.filter((job) => job.ended_at_utc !== null).sort((a, b) => b.ended_at_utc - a.ended_at_utc);
    const columns = [
      ["Job", jobWithCommand, "job"],
      ["State", jobBadge, "state"],
      ["Details", (job) => statusOf(job, places.get(job.id)), "wide"],
      ["GPUs", gpusOfJob, "number"],
    ];
    const rows = [...liveJobs.slice(0, paging.limit), ...endedJobs.slice(0, ENDED_MAX)];
    const links = rows.length > 0 && [
      h("a", { href: `${pageUrl("jobs")}?state=mine` }, "All your jobs"),
      h("a", { href: pageUrl("results") }, "Compare results"),
    ];
    return card(
      ["Your jobs", h("div.links", links)],
      rows.length ? table(columns, rows, { key: (job) => job.id }) : firstJobOffer(),
      moreButton(paging, liveJobs.length),
    );
  };
}

function firstJobOffer() {
  return [
    h("p.muted", "You have no jobs yet. A job runs a command on the cluster, and goes on when you close this page."),
    h("div", h("a.button", { href: pageUrl("submit") }, "Submit a job")),
  ];
}
