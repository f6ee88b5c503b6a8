// The cells that several tables of jobs have.

import { h } from "../dom.js";
import { NONE, date, number } from "../format.js";
import { live } from "../live.js";
import { jobLink, muted } from "../widgets.js";
import { isNotebook } from "./notebook_state.js";

/** Jobs often share a name, and their commands tell them apart. */
export function jobWithCommand(job) {
  const line = !isNotebook(job) && job.command_line;
  return [jobLink(job.id, job.name), line && h("div.command-line", { title: line }, line)];
}

export const ownerOf = ({ owner, agent }) => (agent ? [owner, muted(` by agent ${agent}`)] : (owner ?? NONE));
export const rateOf = (job) => number(live.overview.requests.get(job.id)?.requests_per_second);

export function kindOf(job) {
  if (job.tasks) return "sweep";
  return isNotebook(job) ? "notebook" : job.kind;
}

export function gpusOfJob({ gpus, replicas, nodes, tasks }) {
  // A group is one replica, but holds GPUs on each of its nodes.
  const count = tasks ? tasks.running : Math.max(replicas, nodes);
  return !gpus ? NONE : count > 1 ? `${count} × ${gpus}` : gpus;
}

export function progressOf(job) {
  if (job.tasks) return `${number(job.tasks.succeeded)} / ${number(job.tasks.total)} done`;
  return job.kind === "service" && job.ended_at_utc === null ? `${job.ready} / ${job.replicas}` : NONE;
}

export function retentionOf(job) {
  if (job.results?.kept) return "kept until released";
  if (job.results?.kept_until_utc) return `kept until ${date(job.results.kept_until_utc)}`;
  return job.ended_at_utc && !job.workdir && "stay until disk space is low";
}
