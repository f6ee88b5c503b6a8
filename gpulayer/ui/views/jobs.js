// The list of jobs.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { NONE, duration, number } from "../format.js";
import { knowsJobs, live, nowUtc } from "../live.js";
import { pageUrl, param } from "../router.js";
import { session } from "../session.js";
import { ago, jobBadge, jobLink, muted, nodeLink, pager, searchField, searchMatcher, table, tabs } from "../widgets.js";
import { gpuBudgetNotice, pollAllowance } from "./allowance.js";
import { notebookButton } from "./notebook.js";
import { schedulesCard } from "./schedules.js";

const SCHEDULES_SECONDS = 10;

const FILTERS = {
  "": ["Live", (job) => job.ended_at_utc === null],
  mine: ["Mine", (job) => job.owner === session.caller?.name],
  waiting: ["Waiting", (job) => job.state === "waiting"],
  ended: ["Ended", (job) => job.ended_at_utc !== null],
};

function gpusText({ gpus, replicas, nodes, tasks }) {
  // A group is one replica, but holds GPUs on each of its nodes.
  const count = tasks ? tasks.running : Math.max(replicas, nodes);
  return !gpus ? NONE : count > 1 ? `${count} × ${gpus}` : gpus;
}

/** Jobs often share a name, and their commands tell them apart. */
export function jobWithCommand({ id, name, command_line: line }) {
  return [jobLink(id, name), line && h("div.command-line", { title: line }, line)];
}

export const ownerOf = ({ owner, agent }) => (agent ? [owner, muted(` by agent ${agent}`)] : (owner ?? NONE));
export const gpusColumn = ["GPUs", gpusText, "number"];
export const rateOf = (job) => number(live.overview.requests.get(job.id)?.requests_per_second);

export function progressOf(job) {
  if (job.tasks) return `${number(job.tasks.succeeded)} / ${number(job.tasks.total)} done`;
  return job.kind === "service" && job.ended_at_utc === null ? `${job.ready} / ${job.replicas}` : NONE;
}

function durationOf({ started_at_utc: started, ended_at_utc: ended }) {
  return started ? duration(Math.max(0, (ended ?? nowUtc()) - started)) : NONE;
}

const COLUMNS = [
  ["Job", jobWithCommand, "job"],
  ["Owner", ownerOf],
  ["Kind", (job) => (job.tasks ? "array" : job.kind)],
  ["State", (job) => [jobBadge(job), ...(job.warning_codes ?? []).map((code) => muted(` ${code.replace("_", " ")}`))]],
  ["Ready", progressOf, "number"],
  gpusColumn,
  ["Node", (job) => (job.nodes > 1 ? [nodeLink(job.node), muted(` +${job.nodes - 1}`)] : nodeLink(job.node)), "nowrap"],
  ["Restarts", (job) => job.restarts, "number"],
  ["Submitted", (job) => ago(job.submitted_at_utc), "number"],
  ["Duration", durationOf, "number"],
  ["Reason", (job) => (job.warning ?? job.reason)?.text, "wide"],
];

export function jobsView(signal) {
  const schedules = poll(signal, "/v1/schedules", SCHEDULES_SECONDS);
  const allowance = pollAllowance(signal);
  const paging = pager(100);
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
        job.owner ?? "",
        job.agent,
        job.command_line,
        job.directory ?? "",
        ...job.node_names,
      ),
    );
    const tab = ([state, [label, isListed]]) => {
      const query = new URLSearchParams(Object.entries({ state, q: param("q") }).filter(([, value]) => value));
      return [`${label} ${number(found.filter(isListed).length)}`, `${pageUrl("jobs")}?${query}`, state === chosen];
    };
    const omitted = live.overview.waiting_omitted;
    const limit =
      chosen === "ended"
        ? "Only the jobs that ended last are listed."
        : omitted > 0 && `The last ${number(omitted)} jobs of the queue are not listed.`;
    return [
      h("div.heading", h("h1", "Jobs"), notebookButton(), searchField("Filter by name, command or owner")),
      gpuBudgetNotice(allowance.data),
      tabs("States", [...Object.entries(FILTERS).map(tab), ["Results", pageUrl("results"), false]]),
      h(
        "section.card",
        table(COLUMNS, found.filter(FILTERS[chosen][1]), {
          key: (job) => job.id,
          empty: found.length
            ? "None in this tab."
            : live.jobs.length
              ? "No job matches."
              : "No job has been submitted yet.",
          paging,
        }),
      ),
      limit && h("div.hint", `${limit} `, h("code", "gpulayer job list --all"), " lists all."),
      schedulesCard(schedules.data),
    ];
  };
}
