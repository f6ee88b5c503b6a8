// Keep the cluster's overview current, and derive the figures that several views show.

import { follow } from "./api.js";

const TABLES = ["nodes", "jobs", "load", "gpu_use", "requests"];
// The node sends a document every 2 s, and waits up to 5 s for an election before it sends the first.
const LATE_SECONDS = 4;
const IDLE_SECONDS = 7;
const GPU_IDLE_SECONDS = 60;
const COLOURS = 10;

export const live = { overview: null, stream: null, receivedAt: 0, nodes: [], jobs: [] };
const colours = new Map();
const byName = new Intl.Collator("en", { numeric: true }).compare;

// A hidden tab receives nothing, which is no sign of an outage.
let shownAt = 0;
document.addEventListener("visibilitychange", () => (shownAt = Date.now() / 1000 - LATE_SECONDS / 2));

/** Forget the cluster. The signal that `connect` got ends the stream. */
export const disconnect = () => Object.assign(live, { overview: null, stream: null, nodes: [], jobs: [] });

export function connect(signal) {
  live.stream = follow(signal, () => "/v1/overview?follow=1", receive, IDLE_SECONDS);
}

function receive(received) {
  const overview = { ...received };
  for (const name of TABLES) {
    const table = (overview[name] = received.complete ? new Map() : live.overview[name]);
    for (const [key, row] of Object.entries(received[name])) row === null ? table.delete(key) : table.set(key, row);
  }
  for (const node of Object.values(received.nodes)) node?.devices.sort((a, b) => byName(gpuName(a), gpuName(b)));
  live.overview = overview;
  live.receivedAt = Date.now() / 1000;
  live.nodes = [...overview.nodes.values()].filter((node) => node.state !== "left");
  live.nodes.sort((a, b) => byName(a.name, b.name));
  live.jobs = [...overview.jobs.values()].sort((a, b) => b.submitted_at_utc - a.submitted_at_utc);
  assignColours();
}

/** Give each job that holds a GPU the least used colour. A job keeps its colour for as long as it holds one. */
function assignColours() {
  const held = new Set(live.nodes.flatMap(gpusOf).flatMap((gpu) => gpu.held_by.map((holder) => holder.job)));
  // The oldest jobs choose first, so that they have the same colours after a reload.
  const holders = new Set([
    ...live.jobs
      .map((job) => job.id)
      .filter((id) => held.has(id))
      .reverse(),
    ...held,
  ]);
  const uses = new Array(COLOURS).fill(0);
  for (const [job, colour] of colours) holders.has(job) ? uses[colour]++ : colours.delete(job);
  for (const job of holders) {
    if (colours.has(job)) continue;
    const colour = uses.indexOf(Math.min(...uses));
    colours.set(job, colour);
    uses[colour]++;
  }
}

export const colourOf = (job) => (colours.has(job) ? `var(--job-${colours.get(job)})` : null);
export const ageSeconds = () => Date.now() / 1000 - live.receivedAt;
export const hasNoLeader = () => Boolean(live.overview?.log_unknown);
/** Without a leader, a node that has no replica of the log does not know the jobs. */
export const knowsJobs = () => live.overview.log_age_seconds !== null;
export const isLate = () =>
  live.overview !== null && Date.now() / 1000 - Math.max(live.receivedAt, shownAt) > LATE_SECONDS;
/** The time by the cluster's clock, which may differ from the browser's. */
export const nowUtc = () => (live.overview ? live.overview.at_utc + ageSeconds() : Date.now() / 1000);
export const servedNames = () => live.jobs.flatMap((job) => (job.ended_at_utc === null && job.gateway?.models) || []);
export const gpusOf = (node) => node.devices.filter((device) => device.kind !== "cpu");
/** MIG instances and declared GPUs have no index of their own. */
export const gpuName = (gpu) =>
  gpu.index !== null && !gpu.parent
    ? String(gpu.index)
    : gpu.source === "declared"
      ? gpu.uuid.split("-").at(-1)
      : gpu.uuid.slice(0, 12);
/** A node's state and marks. A host that was shut down in good order is neither silent nor lost. */
export const statesOf = (node) =>
  node.conditions.includes("shut_down")
    ? ["shut_down", ...node.marks.filter((mark) => mark !== "lost")]
    : [node.state, ...node.marks];
export const isUp = (node) => node.state === "alive" || node.state === "suspect";
export const useOf = (node, gpu) => (isUp(node) && live.overview?.gpu_use.get(node.id)?.[gpu.uuid]) || {};

/** Return for how long a held GPU has been idle, or 0 if that is not worth pointing out. */
export function idleSecondsOf(node, gpu) {
  const since = gpu.held_by.length ? useOf(node, gpu).idle_since_utc : null;
  const seconds = since == null ? 0 : live.overview.at_utc - since;
  return seconds >= GPU_IDLE_SECONDS ? seconds : 0;
}
