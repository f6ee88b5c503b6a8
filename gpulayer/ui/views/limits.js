// The limits of everyone and of single owners.

import { h } from "../dom.js";
import { NONE, duration, number, size } from "../format.js";
import { table } from "../widgets.js";

const EVERYONE = "";
const LIMITS = [
  ["max_gpus", "GPUs", number],
  ["max_cpus", "CPUs", number],
  ["max_memory_mib", "Memory", size],
  ["max_queued_jobs", "Queued jobs", number],
  ["max_priority", "Priority", number],
  ["max_timeout_seconds", "Timeout", duration],
  ["max_stop_grace_seconds", "Stop grace", duration],
  ["max_sandbox_mib", "Sandbox", size],
  ["max_kept_mib", "Kept results", size],
];

// Shows the limits that apply to each row's owner, including those that come from everyone's.
export function limitsTable(policy) {
  const more = new Map(Object.entries(policy.more_limits ?? {}));
  const own = new Map(Object.entries(policy.owners));
  const defaults = { ...policy.limits, ...more.get(EVERYONE) };
  const owners = [...new Set([EVERYONE, ...own.keys(), ...more.keys()])].sort();
  const rows = owners.map((owner) => ({ owner, limits: { ...defaults, ...own.get(owner), ...more.get(owner) } }));
  const used = LIMITS.filter(([key]) => rows.some((row) => key in row.limits));
  if (!used.length) return h("div.hint", "No limits are set. ", h("code", "gpulayer policy set"), " sets them.");
  const cell = (value, format) => (value === undefined ? NONE : value === "unlimited" ? value : format(value));
  const columns = used.map(([key, title, format]) => [title, (row) => cell(row.limits[key], format), "number"]);
  return table([["Owner", (row) => row.owner || h("b", "everyone")], ...columns], rows);
}
