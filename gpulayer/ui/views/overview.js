// The first view: problems, totals, the GPU map, services and the queue.

import { h } from "../dom.js";
import { NONE, duration, gpuCount, number, percent } from "../format.js";
import { gpusOf, idleSecondsOf, isUp, knowsJobs, live, nowUtc, queue, useOf } from "../live.js";
import { card, jobBadge, jobLink, pager, reason, searchField, table } from "../widgets.js";
import { gpuMap } from "./gpu_map.js";
import { within } from "./job_outlook.js";
import { gpusColumn, jobWithCommand, progressOf, rateOf } from "./jobs.js";
import { notebookButton } from "./notebook.js";
import { notices } from "./notices.js";
import { problems } from "./problems.js";

export function overviewView() {
  const paging = { problems: pager(5), notices: pager(3), services: pager(10), queue: pager(10) };
  return () => {
    if (!live.overview) return h("p.empty", "Loading…");
    const waiting = queue();
    const services = live.jobs.filter((job) => job.kind === "service" && job.ended_at_utc === null);
    const queued = waiting.length + live.overview.waiting_omitted;
    return [
      h("h1.unseen", "Overview"),
      problems(paging.problems),
      notices(paging.notices),
      totals(queued),
      card(["GPUs", notebookButton(), searchField("Highlight a job, owner or node")], gpuMap(live.nodes)),
      knowsJobs() &&
        h(
          "div.columns",
          card(["Queue", h("span.count", number(queued))], queueTable(waiting, paging.queue)),
          card(["Services", h("span.count", services.length)], servicesTable(services, paging.services)),
        ),
    ];
  };
}

const sum = (values) => values.reduce((total, value) => total + value, 0);

function totals(queued) {
  const gpus = live.nodes.flatMap((node) => gpusOf(node).map((gpu) => ({ node, gpu })));
  const held = sum(gpus.flatMap(({ gpu }) => gpu.held_by.map((holder) => holder.share)));
  const free = sum(gpus.map(({ gpu }) => gpu.share_free));
  const reserved = sum(gpus.map(({ gpu }) => gpu.share_reserved ?? 0));
  const away = gpus.filter(({ node }) => !isUp(node)).length;
  const uses = gpus.map(({ node, gpu }) => useOf(node, gpu).percent).filter((use) => use != null);
  const idle = gpus.filter(({ node, gpu }) => idleSecondsOf(node, gpu)).length;
  const alive = live.nodes.filter((node) => node.state === "alive").length;
  const running = live.jobs.filter(
    (job) => job.ended_at_utc === null && !["waiting", "idle", "parked"].includes(job.state),
  );
  const rates = [...live.overview.requests.values()];
  const total = (label, value, detail, tone) =>
    h("div.total", h("dt", label), h("dd", h("b", value), h("span", { class: tone }, detail)));
  return h(
    "dl.totals",
    total(
      "GPUs held",
      `${gpuCount(held)} / ${number(gpus.length)}`,
      [`${gpuCount(free)} free`, reserved && `${gpuCount(reserved)} reserved`, away && `${number(away)} unreachable`]
        .filter(Boolean)
        .join(", "),
    ),
    total(
      "GPU use",
      uses.length ? percent(sum(uses) / uses.length) : NONE,
      uses.length ? `${idle} held but idle` : "not reported",
      idle && "warn",
    ),
    total(
      "Nodes alive",
      `${alive} / ${live.nodes.length}`,
      live.overview.leader ? `leader ${live.overview.leader}` : "no leader",
    ),
    knowsJobs() && total("Jobs running", number(running.length), `${number(queued)} waiting`),
    total(
      "Requests/s",
      number(sum(rates.map((rate) => rate.requests_per_second))),
      `${number(sum(rates.map((rate) => rate.errors_per_second)))} errors/s`,
    ),
  );
}

function queueTable(jobs, paging) {
  const columns = [
    ["Job", jobWithCommand, "job"],
    gpusColumn,
    ["Priority", (job) => job.priority, "number"],
    ["Age", (job) => duration(nowUtc() - job.submitted_at_utc), "number"],
    jobs.some((job) => job.expected_start_utc) && [
      "Starts",
      (job) => (job.expected_start_utc ? within(job.expected_start_utc) : NONE),
    ],
    ["Reason", (job) => reason({ ...job.reason, hint: "" }), "wide"],
  ];
  return table(columns.filter(Boolean), jobs, { key: (job) => job.id, empty: "No job is waiting.", paging });
}

function servicesTable(jobs, paging) {
  const columns = [
    ["Service", (job) => jobLink(job.id, job.name)],
    ["State", jobBadge],
    ["Ready", progressOf, "number"],
    ["Requests/s", rateOf, "number"],
  ];
  return table(columns, jobs, { key: (job) => job.id, empty: "No service is running.", paging });
}
