// The limits of everyone and of single owners.

import { h } from "../dom.js";
import { NONE, codeText, duration, number, size } from "../format.js";
import { table } from "../widgets.js";
import { EVERYONE, limitsSetFor, ownersWithLimits } from "./budgets.js";

const LIMITS = [
  ["max_gpus", "GPUs", number],
  ["gpu_hours_per_month", "GPU-hours/month", number],
  ["max_cpus", "CPUs", number],
  ["max_memory_mib", "Memory", size],
  ["max_queued_jobs", "Queued jobs", number],
  ["max_priority", "Priority", number],
  ["max_timeout_seconds", "Timeout", duration],
  ["max_stop_grace_seconds", "Stop grace", duration],
  ["max_sandbox_mib", "Sandbox", size],
  ["max_kept_mib", "Kept results", size],
  ["requests_per_minute", "Requests/min", number],
  ["tokens_per_minute", "Tokens/min", number],
  ["concurrent_requests", "Requests at a time", number],
  ["tokens_per_day", "Tokens/day", number],
  ["tokens_per_month", "Tokens/month", number],
  ["outside_tokens_per_month", "Outside tokens/month", number],
];

// Shows the limits that apply to each row's owner, including those that come from everyone's.
export function limitsTable(policy) {
  const defaults = limitsSetFor(policy, EVERYONE);
  const owners = ownersWithLimits(policy).sort();
  const rows = owners.map((owner) => ({ owner, limits: { ...defaults, ...limitsSetFor(policy, owner) } }));
  const keys = new Set(rows.flatMap((row) => Object.keys(row.limits)));
  // The leader may run a newer release than the node that serves this page.
  const unknown = [...keys].filter((key) => !LIMITS.some(([known]) => known === key));
  const used = [...LIMITS.filter(([key]) => keys.has(key)), ...unknown.map((key) => [key, codeText(key), String])];
  if (!used.length) return h("div.hint", "No limits are set. An admin sets them under People.");
  const cell = (value, format) => (value === undefined ? NONE : value === "unlimited" ? value : format(value));
  const columns = used.map(([key, title, format]) => [title, (row) => cell(row.limits[key], format), "number"]);
  return table([["Owner", (row) => row.owner || h("b", "everyone")], ...columns], rows);
}
