// A job's facts, rollout, tasks, plots and replicas.

import { restart, stopTask } from "../actions.js";
import { jobPath, poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, commandLine, duration, latency, number, percent, size, visibleText } from "../format.js";
import { gpusOf, idleSecondsOf, live, useOf } from "../live.js";
import { firstIndex, plot } from "../plot.js";
import { jobUrl } from "../router.js";
import {
  ago,
  badge,
  batchBadge,
  card,
  errorBox,
  facts,
  foldedReason,
  hint,
  meter,
  muted,
  nodeLink,
  pager,
  reason,
  table,
} from "../widgets.js";
import { retentionOf } from "./job_cells.js";
import { namedReplica } from "./job_files.js";
import { durationOf, hasStarted, outcomeCards } from "./job_outcome.js";
import { otherJobs, outlookCard } from "./job_outlook.js";
import { openButton } from "./keys.js";
import { notebookButton } from "./notebook_card.js";
import { isOwnNotebook } from "./notebook_state.js";
import { resultCard, resultsLink } from "./results.js";
import { routesCard } from "./routes.js";
import { taskGrid } from "./task_grid.js";
import { updateNotice, usedModel, weightSource } from "./weight_sources.js";

const SERIES_SECONDS = 10;
const URL_SECONDS = 30;
const NODES_MAX = 8;
const ROLLOUT_REPLICAS_MAX = 200;

export function summaryTab({ id }, signal) {
  const series = poll(signal, jobPath(id, "/series"), SERIES_SECONDS);
  const paging = pager(50);
  const outcome = outcomeCards(signal);
  const result = resultCard(id, signal);
  let address = null;
  let routes = null;
  let showsTask = false;
  return (job) => {
    // The cards stay once they are shown, because their field Task is empty between two numbers.
    showsTask ||= Boolean(job.tasks) && namedReplica() !== null;
    const isExposed = Boolean(job.gateway) && job.ended_at_utc === null;
    if (isExposed) address ??= poll(signal, jobPath(id, "/url"), URL_SECONDS);
    if (isExposed && job.gateway.models.length) routes ??= poll(signal, `/v1/routes?job=${id}`, SERIES_SECONDS);
    return [
      job.rollout && rollout(job),
      job.pending_weights && job.state !== "waiting" && h("div.notice", "Next revision: ", reason(job.pending_weights)),
      updateNotice(job),
      job.probation && h("div.notice", { class: job.probation.code === "unstable" && "warn" }, reason(job.probation)),
      job.rolled_back &&
        h(
          "div.notice.warn",
          `Revision ${job.rolled_back.revision} failed and was rolled back: `,
          reason(job.rolled_back.reason),
        ),
      job.set_aside?.map((each) =>
        h(
          "div.notice.warn",
          `Left out as unfinished: ${visibleText(each.paths.join(", "))}. To fetch: `,
          h("code", each.command),
        ),
      ),
      job.tasks && tasksCard(job),
      outlookCard(job),
      h("section.card", summary(job, isExposed ? address.data : null)),
      job.kind === "batch" && result(job),
      isExposed && routesCard(routes?.data),
      (job.ended_at_utc !== null || showsTask) && hasStarted(job) && outcome(job),
      job.replicas.length > 0 &&
        card(job.tasks ? "Tasks in progress, and the latest failures" : "Replicas", replicas(job, paging)),
      historyCard(job, series),
    ];
  };
}

const hasStoppableTasks = (job) => Boolean(job.tasks) && job.ended_at_utc === null && job.state !== "stopping";

function tasksCard(job) {
  return card(
    ["Tasks", h("div.buttons", resultsLink(job), hasStoppableTasks(job) && actionButton(stopTask(job)))],
    taskGrid(job),
  );
}

function wakePhases(wake) {
  const phases = [
    [wake.queue_seconds, "in the queue"],
    [wake.stop_seconds, "for other jobs to stop"],
    [wake.prepare_seconds, "to prepare"],
    [wake.command_seconds, "for the command to be ready"],
  ];
  const time = (seconds) => (seconds < 60 ? latency(seconds) : duration(seconds));
  const parts = phases.filter(([seconds]) => seconds >= 0.005).map(([seconds, what]) => `${time(seconds)} ${what}`);
  const prepared = wake.was_prepared ? " (prepared)" : "";
  return [`${time(wake.seconds)}${prepared}: ${parts.join(", ")} `, muted(ago(wake.ready_at_utc))];
}

const LEFT_FILES_REMARKS = {
  waiting: "its latest directory",
  lost: "if it has written any; the node is lost",
  unreported: "if it has written any; the node has not reported yet",
  kept: "kept while the service is live",
  released: "a retention period may delete them",
};

function leftFiles(job, directory) {
  const amount = directory.bytes ? `, ${size(Math.ceil(directory.bytes / 2 ** 20))}` : "";
  return h(
    "div",
    `${job.name}.${directory.replica}, attempt ${directory.attempt}: on `,
    nodeLink(directory.node),
    `${amount} `,
    muted(`(${LEFT_FILES_REMARKS[directory.state] ?? directory.state})`),
    h("div", "Copy them: ", h("code", directory.copy_command)),
    directory.restore_command && h("div", "Put them back: ", h("code", directory.restore_command)),
  );
}

function usedService({ name, variables, problem }) {
  const where = muted(`(${variables.join(", ")})`);
  return h("div", `${name} `, where, problem && [h("div", problem.text), hint(problem.hint)]);
}

function loadText(load) {
  if (load.backlog_problem) return `the replica count stays, because the backlog is unknown: ${load.backlog_problem}`;
  return load.backlog == null ? `${load.in_flight} in flight, ${load.held} held` : `a backlog of ${load.backlog}`;
}

function summary(job, address) {
  const scaling = job.autoscaling;
  const wait = scaling?.expected_wait_seconds;
  const warnings = [...job.warnings, ...(job.overlaps ?? [])];
  const uses = [...job.uses.map(usedModel), ...(job.used_services ?? []).map(usedService)];
  const code = job.origin?.code;
  const isLink = /^https?:\/\//.test(address?.url);
  return [
    facts({
      Revision: job.kind === "service" && job.revision,
      GPUs: gpusText(job),
      Restarts: job.kind === "service" && job.restarts,
      Owner: job.owner,
      "Agent's token": job.agent && h("code", job.agent),
      "GPU-hours": job.ended_at_utc && job.gpu_hours > 0 && number(job.gpu_hours),
      Commit: code?.commit && [h("code", code.commit.slice(0, 12)), code.changes && " with uncommitted changes"],
      Snapshot: code?.snapshot && [
        h("code", code.snapshot),
        code.task_directories && "; each task works in a copy beside it",
      ],
      "Left out": code?.left_out?.length > 0 && [
        code.left_out.join(", "),
        code.left_out_count > code.left_out.length && ` and ${code.left_out_count - code.left_out.length} more`,
      ],
      "Started with": job.engine_builds?.length > 0 && job.engine_builds.map((each) => h("div", each)),
      Submitted: ago(job.submitted_at_utc),
      Ended: job.ended_at_utc && ago(job.ended_at_utc),
      Duration: durationOf(job),
      "Files and logs": retentionOf(job),
      "Mean GPU use": job.use?.gpu_percent != null && `${job.use.gpu_percent}%`,
      "Peak GPU memory": job.use?.gpu_memory_peak_mib && size(job.use.gpu_memory_peak_mib),
      "Peak memory of a process": job.use?.memory_peak_mib && size(job.use.memory_peak_mib),
      Interrupted:
        job.interruptions?.length > 0 &&
        job.interruptions.map((each) => h("div", `attempt ${each.attempt}: ${each.text} `, muted(ago(each.at_utc)))),
      Warning: warnings.length > 0 && warnings.map((each) => h("div", each.text)),
      "Removed for lack of room": job.results?.removed_sandboxes > 0 && [
        `the files of ${number(job.results.removed_sandboxes)} of its sandboxes, on ${job.results.removed_from} `,
        muted(ago(job.results.removed_at_utc)),
      ],
      Autoscaling:
        scaling &&
        `${scaling.min_replicas} to ${scaling.max_replicas} replicas, each for a load of ${scaling.target_concurrency}`,
      Load: scaling?.load && loadText(scaling.load),
      "Kept warm": scaling?.spare_replicas > 0 && `${scaling.spare_replicas} unneeded, until the room is needed`,
      "Expected wait": wait === null ? "unknown" : wait > 0 && duration(Math.ceil(wait)),
      "Last wake": scaling?.last_wake && wakePhases(scaling.last_wake),
      "Next wake": scaling?.prepared_on?.length > 0 && `prepared on ${scaling.prepared_on.join(", ")}`,
      Uses: uses.length > 0 && uses,
      "Used by": job.used_by && otherJobs(job.used_by),
      "Weights from": job.weight_sources?.length > 0 && job.weight_sources.map(weightSource),
      "Kept loaded for": job.kept_for?.length > 0 && otherJobs(job.kept_for),
      "Next on its GPUs": job.reserved_for?.length > 0 && otherJobs(job.reserved_for),
      "Last scaling": scaling?.last_decision && [
        scaling.last_decision.text,
        " ",
        muted(ago(scaling.last_decision.at_utc)),
      ],
      Priority: `${job.priority}${job.preemptible ? ", preemptible" : ""}`,
      Id: h("code", job.id),
      Number: job.number && String(job.number),
    }),
    h(
      "div.long",
      facts({
        "Earlier files": job.left_files?.length > 0 && job.left_files.map((each) => leftFiles(job, each)),
        URL: address && [
          isLink ? h("a", { href: address.url, target: "_blank", rel: "noreferrer" }, address.url) : address.url,
          " ",
          muted(
            address.public || !isLink
              ? "needs no key"
              : job.gateway.private
                ? "needs a key of its owner"
                : "needs a key",
          ),
          " ",
          isOwnNotebook(job) ? notebookButton() : isLink && !address.public && openButton(job, address.url),
        ],
        "Open port": job.open_port && [job.open_port.text, hint(job.open_port.hint)],
        Models: address?.base_url && [address.models.join(", "), " ", muted(`at ${address.base_url}`)],
        Image: job.image && h("code", job.image.reference),
        Command: job.command.length > 0 && h("code.command", commandLine(job.command)),
        Directory: job.workdir && directory(job),
        "Its code as a patch":
          job.origin?.code?.snapshot && job.origin.code.commit && h("code", `gpulayer job diff ${job.id}`),
        "Rerun from your shell": job.origin && job.ended_at_utc && h("code", `gpulayer job rerun ${job.id}`),
      }),
    ),
  ];
}

function gpusText({ gpus, tasks, replicas }) {
  if (!gpus) return "none";
  if (tasks) return `${gpus} per task`;
  return replicas.length > 1 ? `${gpus} per replica` : gpus;
}

function directory(job) {
  const nodes = [...new Set(job.replicas.map((replica) => replica.node).filter(Boolean))];
  const links = nodes.slice(0, NODES_MAX).map((node, at) => [at ? ", " : " on ", nodeLink(node)]);
  return [h("code", job.workdir), job.image && " in its container", links, nodes.length > NODES_MAX && ", …"];
}

function rollout(job) {
  const step = ({ index, revision, state, successor }) => {
    const isNew = revision === job.revision;
    const tone = isNew && state === "ready" ? "good" : isNew || successor || state !== "ready" ? "busy" : null;
    const text = successor ? `r${revision} → r${successor.revision}` : revision ? `r${revision}` : state;
    return h("span.badge", { key: index, class: tone }, `${index}: ${text}`);
  };
  const steps = job.replicas
    .filter((replica) => !replica.surplus)
    .slice(0, ROLLOUT_REPLICAS_MAX)
    .map(step);
  return card(
    [`Rollout of revision ${job.revision}`, muted("started ", ago(job.rollout.since_utc))],
    h("div.badges", steps),
    reason(job.reason),
  );
}

function replicas(job, paging) {
  const hasCheck = job.replicas.some((replica) => replica.check);
  const isLiveService = job.kind === "service" && job.ended_at_utc === null;
  const logs = (replica) => h("a.button", { href: jobUrl(job.id, "logs", replica.index) }, "Logs");
  const columns = [
    [job.tasks ? "Task" : "Replica", (replica) => h("b", replica.index)],
    job.replicas.some((replica) => replica.rank) && ["Rank", (replica) => replica.rank, "number"],
    ["State", (replica) => (job.kind === "batch" ? batchBadge(batchState(replica)) : badge(replica.state))],
    ["Node", (replica) => nodeLink(replica.node)],
    isLiveService && ["Endpoint", (each) => (each.endpoint && !each.closed ? h("code.nowrap", each.endpoint) : NONE)],
    job.gpus > 0 && ["GPU use", gpuUse],
    hasCheck && ["Check", check],
    job.kind === "batch"
      ? ["Attempt", (replica) => replica.attempt || NONE, "number minor"]
      : ["Restarts", (replica) => replica.restarts, "number"],
    ["Started", (replica) => ago(replica.started_at_utc), "number minor"],
    ["Details", (replica) => details(replica, job), "wide"],
    [
      "",
      (replica) =>
        h(
          "div.buttons",
          logs(replica),
          isLiveService && replica.pid !== null && actionButton(restart(job, replica.index)),
          hasStoppableTasks(job) &&
            !["ended", "stopping"].includes(replica.state) &&
            actionButton(stopTask(job, replica.index)),
        ),
    ],
  ];
  return table(columns.filter(Boolean), job.replicas, { key: (replica) => replica.index, paging });
}

function batchState({ state, reason: why }) {
  if (state !== "ended") return state === "ready" ? "running" : state;
  return !why || why.code === "exit_zero" ? "succeeded" : why.code === "cancelled" ? "cancelled" : "failed";
}

function gpuUse(replica) {
  const node = replica.state !== "ended" && live.nodes.find((each) => each.name === replica.node);
  const gpus = node ? gpusOf(node).filter((gpu) => replica.devices.some((device) => device.uuid === gpu.uuid)) : [];
  const uses = gpus.map((gpu) => useOf(node, gpu)).filter((use) => use.percent != null);
  if (!uses.length) return NONE;
  const mean = uses.reduce((total, use) => total + use.percent, 0) / uses.length;
  const memory = uses.reduce((total, use) => total + (use.memory_used_mib ?? 0), 0);
  const idleSeconds = Math.min(...gpus.map((gpu) => idleSecondsOf(node, gpu)));
  return [
    meter(mean / 100, `${percent(mean)}, ${size(memory)}`),
    idleSeconds > 0 && badge(`idle for ${duration(idleSeconds)}`, "warn"),
  ];
}

function check({ check: status }) {
  if (!status?.last) return status ? badge(status.stage) : NONE;
  const { passed, latency_seconds: seconds } = status.last;
  return h("span.nowrap", badge(passed ? "passing" : "failing"), " ", muted(latency(seconds)));
}

function checkpoint({ node, copy_node: copyNode, copied_at_utc: copiedAtUtc }) {
  return h("div.hint", `checkpoint on ${node}, `, copyNode ? [`copied to ${copyNode} `, ago(copiedAtUtc)] : "no copy");
}

function details(replica, job) {
  const { successor, last_exit: exit, check: status } = replica;
  const failure = status?.last && !status.last.passed && status.last;
  const output = replica.last_lines.map(visibleText).join("\n");
  return [
    replica.state === "waiting" ? foldedReason(replica.reason) : reason(replica.reason),
    ![replica.reason?.text, job.warning?.text].includes(replica.warning?.text) && reason(replica.warning),
    replica.state !== "waiting" && !(job.tasks && replica.state === "ready") && hint(replica.next),
    replica.guest_of && h("div.hint", `a guest of the team ${replica.guest_of}, whose members' jobs can stop it`),
    successor && reason(successor.reason),
    replica.draining?.map((old) => hint(`the previous instance on ${old.node} is finishing its requests`)),
    replica.checkpoint && replica.state !== "ended" && checkpoint(replica.checkpoint),
    exit && replica.state === "ready" && h("div.hint", `last exit: ${exit.text}`),
    failure && h("div.hint", `check: ${failure.summary} ${failure.output}`),
    // An ended job has a card with the output of one replica.
    output && (job.ended_at_utc === null || job.replicas.length > 1) && h("pre", output),
  ].filter((part) => part && part.length !== 0);
}

function historyCard(job, { data, error }) {
  const figures = data ? plots(job, untilEnd(job, data)).filter(Boolean) : [];
  const lacksData = data?.missing.length > 0;
  if (!figures.length && !lacksData && !error) return null;
  return card(
    "History",
    errorBox(error),
    lacksData && h("div.notice.warn", `The plots lack the data of ${data.missing.join(", ")}.`),
    h("div.plots", figures),
  );
}

/** Cut off the time since the job's end, which would otherwise fill most of each plot. */
function untilEnd(job, series) {
  if (job.ended_at_utc === null) return series;
  const count = Math.max(0, Math.ceil((job.ended_at_utc - series.start_utc) / series.step_seconds));
  const cut = ([name, value]) => [name, Array.isArray(value) ? value.slice(0, count) : value];
  return Object.fromEntries(Object.entries(series).map(cut));
}

const hasData = (values) => values.some((value) => value !== null);

function plots(job, series) {
  const from = firstIndex(series, [series.replicas, series.requests_per_second, series.gpu_percent]);
  const of = (title, format, lines, more) =>
    Object.values(lines).some(hasData) &&
    plot({
      title,
      series,
      from,
      format,
      lines: Object.entries(lines).map(([label, values]) => ({ label, values })),
      ...more,
    });
  const isService = job.kind === "service";
  const hasCount = (isService || job.tasks || job.replicas.length > 1) && series.replicas.some(Boolean);
  return [
    job.gateway &&
      of("Requests per second", number, { all: series.requests_per_second, errors: series.errors_per_second }),
    job.gateway &&
      of("Latency", latency, {
        median: series.latency_p50_seconds,
        "95th percentile": series.latency_p95_seconds,
        "first byte": series.first_byte_p50_seconds,
      }),
    hasCount &&
      of(
        job.tasks ? "Tasks" : "Replicas",
        number,
        { placed: series.replicas, ...(isService && { ready: series.ready_replicas }) },
        { isStepped: true },
      ),
    job.gpus > 0 && of("GPU use", percent, { mean: series.gpu_percent }, { top: 100 }),
    job.gpus > 0 &&
      of("GPU memory", (gib) => (gib == null ? NONE : `${number(gib)} GiB`), {
        used: series.gpu_memory_mib.map((mib) => mib && mib / 1024),
      }),
  ];
}
