// What an ended job has left: its duration, the end of its output, and its files.

import { follow, jobPath } from "../api.js";
import { h } from "../dom.js";
import { exactDuration, visibleText } from "../format.js";
import { jobUrl } from "../router.js";
import { hasRole, session } from "../session.js";
import { card, loaded, muted } from "../widgets.js";
import { chosenReplica, filesCard, replicaField } from "./job_files.js";

const TAIL_LINES = 20;
const LINE_CHARS_MAX = 1000;
const FILE_ROWS = 10;

export function hasStarted({ tasks, replicas }) {
  return tasks ? tasks.waiting < tasks.total : replicas.some((replica) => replica.attempt > 0);
}

/** The status has the start of a replica's last run only, and none for most tasks. */
export function durationOf(job) {
  if (job.ended_at_utc === null || !hasStarted(job)) return null;
  const runs = job.replicas.filter((replica) => replica.last_exit).map((replica) => replica.last_exit.uptime_seconds);
  const sinceSubmission = exactDuration(job.ended_at_utc - job.submitted_at_utc);
  if (job.tasks || job.kind === "service" || !runs.length) return [sinceSubmission, muted(" from its submission")];
  const wasRepeated = job.replicas.some((replica) => replica.attempt > 1);
  return [exactDuration(Math.max(...runs)), wasRepeated && muted(` for the last attempt, ${sinceSubmission} in all`)];
}

export function outcomeCards(signal) {
  const files = filesCard(signal, FILE_ROWS);
  let tail = null;
  return (job) => {
    if (session.caller?.role === "user" && !hasRole("submit", job)) return null;
    const replica = chosenReplica(job);
    // A task of a live sweep has more output once it has started or ended.
    const key = `${replica} ${job.replicas.find((each) => each.index === replica)?.state}`;
    if (tail?.key !== key) {
      tail?.stop.abort();
      tail = loadTail(job.id, replica, signal);
      tail.key = key;
    }
    const wholeLog = h("a.button", { href: jobUrl(job.id, "logs", replica) }, "Whole log");
    const output = loaded({ data: tail.stream.hasEnded && tail.lines, error: tail.stream.error }, (lines) =>
      lines.length ? h("pre.tail", lines) : h("p.empty", "No output."),
    );
    return [card(["End of the output", replicaField(job), h("div.buttons", wholeLog)], output), files(job)];
  };
}

function loadTail(job, replica, signal) {
  const tail = { lines: [], stop: new AbortController() };
  const path = () => {
    tail.lines = []; // a stream that was cut starts again
    return jobPath(job, `/logs?${new URLSearchParams({ replica, tail: TAIL_LINES })}`);
  };
  const receive = (line) => {
    const text = visibleText(line.text);
    const shown = text.length > LINE_CHARS_MAX ? `${text.slice(0, LINE_CHARS_MAX)}…` : text;
    const isNote = !["stdout", "stderr"].includes(line.stream);
    tail.lines.push(h("span", { class: isNote && "muted" }, `${shown}\n`));
  };
  tail.stream = follow(AbortSignal.any([signal, tail.stop.signal]), path, receive);
  return tail;
}
