// The cluster on the home page: problems, totals, the GPU map, the queue and the services.

import { h } from "../dom.js";
import { NONE, gpuCount, number, percent } from "../format.js";
import { gpusOf, idleSecondsOf, isUp, knowsJobs, live, useOf } from "../live.js";
import { setParam } from "../router.js";
import { card, jobBadge, jobLink, muted, pager, searchField, table } from "../widgets.js";
import { gpuMap } from "./gpu_map.js";
import { ownerOf, progressOf, rateOf } from "./job_cells.js";
import { notebookButton } from "./notebook_card.js";
import { notices, ownNotices } from "./notices.js";
import { ownProblems, problems } from "./problems.js";
import { queueSize, queueSizeText, queueTable, queuedJobs } from "./queue.js";

const mapCard = (...buttons) =>
  card(["GPUs", buttons, searchField("Highlight a job, owner or node")], gpuMap(live.nodes));

export function operatorsOverview(signal) {
  const paging = { problems: pager(5), notices: pager(5), services: pager(10) };
  const queue = queueTable(signal, pager(10));
  return () => {
    const services = live.jobs.filter((job) => job.kind === "service" && job.ended_at_utc === null);
    const queued = queueSize().jobs;
    return [
      totals(queued),
      problems(paging.problems),
      notices(paging.notices),
      mapCard(notebookButton()),
      knowsJobs() && [
        card(["Queue", queued > 0 && muted(queueSizeText())], queue(queuedJobs())),
        card(["Services", h("span.count", services.length)], servicesTable(services, paging.services)),
      ],
    ];
  };
}

/** The role user finds the queue and the services under Jobs. */
export function usersOverview() {
  const paging = { problems: pager(3), notices: pager(3) };
  return () => [ownProblems(paging.problems), ownNotices(paging.notices), mapCard()];
}

const sum = (values) => values.reduce((total, value) => total + value, 0);

function idleText(count) {
  const text = `${count} held but idle`;
  function onclick() {
    setParam("q", "idle");
    document.querySelector(".map").scrollIntoView({ block: "center" });
  }
  return count ? h("button.link", { onclick, title: "Highlight them in the map" }, text) : text;
}

function totals(queued) {
  const gpus = live.nodes.flatMap((node) => gpusOf(node).map((gpu) => ({ node, gpu })));
  const held = sum(gpus.flatMap(({ gpu }) => gpu.held_by.map((holder) => holder.share)));
  const free = sum(gpus.map(({ gpu }) => gpu.share_free));
  const reserved = sum(gpus.map(({ gpu }) => gpu.share_reserved ?? 0));
  const away = gpus.filter(({ node }) => !isUp(node)).length;
  const broken = gpus.filter(({ node, gpu }) => isUp(node) && gpu.unhealthy).length;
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
      [
        `${gpuCount(free)} free`,
        reserved && `${gpuCount(reserved)} reserved`,
        away && `${number(away)} unreachable`,
        broken && `${number(broken)} unhealthy`,
      ]
        .filter(Boolean)
        .join(", "),
    ),
    total(
      "GPU use",
      uses.length ? percent(sum(uses) / uses.length) : NONE,
      uses.length ? idleText(idle) : "not reported",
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

function servicesTable(jobs, paging) {
  const columns = [
    ["Service", (job) => jobLink(job.id, job.name)],
    ["Owner", ownerOf],
    ["State", jobBadge],
    ["Ready", progressOf, "number"],
    ["Requests/s", rateOf, "number"],
  ];
  return table(columns, jobs, { key: (job) => job.id, empty: "No service is running.", paging });
}
