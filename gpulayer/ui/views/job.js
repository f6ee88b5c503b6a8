// One job: its heading, actions and tabs.

import { cancel, keep, kill, promote, rerun, restart, resume, rollBack, scale, stopNotebook } from "../actions.js";
import { jobPath, poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { visibleText } from "../format.js";
import { hasNoLeader, live } from "../live.js";
import { jobUrl } from "../router.js";
import { hasRole } from "../session.js";
import { errorBox, foldedReason, jobBadge, muted, reason, tabs } from "../widgets.js";
import { copyToNotebook, giveResults, isGivenNotebook } from "./given_results.js";
import { kindOf } from "./job_cells.js";
import { eventsTab } from "./job_events.js";
import { filesTab, namedReplica } from "./job_files.js";
import { logsTab } from "./job_logs.js";
import { placementTab } from "./job_placement.js";
import { revisionsTab } from "./job_revisions.js";
import { summaryTab } from "./job_summary.js";
import { isNotebook } from "./notebook_state.js";
import { notebookSummary } from "./notebook_summary.js";

// The overview reports most changes at once. Polling adds the latest results of the health checks.
const POLL_SECONDS = 5;
// By the last part of the address. A notebook has a plain summary, and the usual one under "details".
const TABS = new Map([
  ["", ["Summary", (job, signal) => (isNotebook(job) ? notebookSummary : summaryTab(job, signal))]],
  ["logs", ["Logs", logsTab]],
  ["files", ["Files", filesTab]],
  ["events", ["Events", eventsTab]],
  ["details", ["Technical details", summaryTab]],
  ["placement", ["Placement", placementTab]],
  ["revisions", ["Revisions", revisionsTab]],
]);
const PLAIN_TABS = ["", "logs", "files", "events"];

function hasTab(job, path, isPlain) {
  if (path === "details") return isNotebook(job);
  if (path === "revisions" && job.kind !== "service") return false;
  return !isPlain || PLAIN_TABS.includes(path);
}

export function jobView(name, tab, signal) {
  const chosen = TABS.has(tab) ? tab : "";
  const status = poll(signal, jobPath(name), POLL_SECONDS, hasNoLeader);
  let shown = null;
  signal.addEventListener("abort", () => shown?.stop.abort());
  return () => {
    const job = status.data;
    if (!job) return [h("h1", name), errorBox(status.error) ?? h("p.empty", "Loading…")];
    const fingerprint = live.overview?.jobs.get(job.id)?.fingerprint;
    status.refreshOn(fingerprint);
    // A name can pass to a newer job while this view is open.
    if (shown?.id !== job.id) {
      shown?.stop.abort();
      const stop = new AbortController();
      shown = { id: job.id, stop, describe: TABS.get(chosen)[1](job, stop.signal) };
    }
    const isPlain = isNotebook(job) && PLAIN_TABS.includes(chosen);
    const entries = [...TABS]
      .filter(([path]) => hasTab(job, path, isPlain))
      .map(([path, [label]]) => [label, jobUrl(name, path, namedReplica()), path === chosen]);
    const actions = isPlain ? actionsOfNotebook(job) : [...keeping(job), ...actionsOf(job)];
    return [
      h(
        "div.heading",
        h("h1", job.name),
        !isPlain && jobBadge(job),
        muted(kindOf(job)),
        replicaRemark(job, jobUrl(name, chosen)),
        h("div.buttons", [...giving(job), ...actions].map(actionButton)),
      ),
      status.error?.status > 0 && errorBox({ message: `this view is not current: ${status.error.message}` }),
      !isPlain && job.reason && job.state !== "updating" && reasonNotice(job),
      !isPlain && warningNotice(job),
      tabs("Views of the job", entries),
      shown.describe(job, fingerprint),
    ];
  };
}

function replicaRemark(job, urlOfAll) {
  if (namedReplica() === null || (!job.tasks && job.replicas.length < 2)) return null;
  const noun = job.tasks ? "task" : "replica";
  return [h("b", `${noun} ${namedReplica()}`), h("a", { href: urlOfAll }, `Show all ${noun}s`)];
}

const isFailing = (job) => job.crash_looping || ["failed", "lost", "degraded"].includes(job.state);

function reasonNotice(job) {
  if (job.state === "waiting") return h("div.notice.warn", foldedReason(job.reason));
  if (!isFailing(job)) return h("div.notice", reason(job.reason));
  // What has failed is the first thing that the owner needs, so it is not folded.
  const why = (job.crash_looping && job.warning) || job.reason;
  const failed = !job.tasks && job.replicas.find((replica) => replica.state !== "ready" && replica.last_lines.length);
  const lastLine = failed && visibleText(failed.last_lines.at(-1));
  return h("div.notice.bad", h("b", why.headline), lastLine && h("code.command", lastLine), reason(why));
}

function warningNotice({ warning, reason: why, crash_looping: isCrashLooping, state }) {
  const isInReasonNotice = isCrashLooping && why && !["waiting", "updating"].includes(state);
  return warning && !isInReasonNotice && warning.text !== why?.text && h("div.notice.warn", reason(warning));
}

function keeping(job) {
  if (job.results.kept_until_utc && !job.results.kept) return [keep(job, true), keep(job, false)];
  const hasResults = job.kind === "batch" || job.ended_at_utc !== null;
  return hasResults || job.results.kept ? [keep(job, !job.results.kept)] : [];
}

function giving(job) {
  return hasRole("admin") && (job.ended_at_utc !== null || isNotebook(job)) ? [giveResults(job)] : [];
}

function actionsOfNotebook(job) {
  if (job.ended_at_utc !== null) return keeping(job);
  return ["parked", "stopping"].includes(job.state) ? [] : [stopNotebook(job)];
}

function actionsOf(job) {
  if (job.ended_at_utc !== null) {
    if (isGivenNotebook(job)) return [copyToNotebook(job)];
    if (job.origin) return []; // a rerun takes the variables of its caller's shell
    if (job.state === "succeeded") return [rerun(job)];
    const canResume = job.stateful || job.replicas.some((replica) => replica.checkpoint);
    return [canResume && resume(job), rerun(job), job.tasks && rerun(job, true)].filter(Boolean);
  }
  if (job.state === "stopping") return [kill(job)];
  if (job.kind === "batch") return [cancel(job)];
  const count = job.replicas.filter((replica) => !replica.surplus && !replica.rank).length;
  const first = job.rollout?.canary ? promote(job) : scale(job, count);
  return [first, count > 0 && restart(job), job.rollback_target && rollBack(job), cancel(job)].filter(Boolean);
}
