// The limits that the People page shows and sets, and how much of each budget a person has spent.

import { h } from "../dom.js";
import { NONE, number } from "../format.js";
import { badge, meter } from "../widgets.js";

export const EVERYONE = "";
const TOKENS_MAX = 1e15;

// `key` names the limit in the policy, and `used` the count in a row of /v1/people. `zero` says what a limit of 0
// does, if it is allowed. The ranges are those of model/scheduling/owner_limits.py.
export const GPUS = {
  key: "max_gpus",
  option: "--max-gpus",
  label: "GPUs at a time",
  isForGpus: true,
  most: 1e6,
  example: "2 or 0.5",
  zero: "No job with GPUs starts.",
};
export const GPU_HOURS = {
  key: "gpu_hours_per_month",
  option: "--gpu-hours",
  label: "GPU-hours per month",
  isForGpus: true,
  most: 1e9,
  example: "200",
  zero: "No new work with GPUs starts.",
  used: "gpu_hours_this_month",
  heading: "GPU-hours this month",
  unit: "GPU-h",
};
const TOKENS = { most: TOKENS_MAX, example: "500k or 2M" };
export const MONTHLY_TOKENS = {
  ...TOKENS,
  key: "tokens_per_month",
  option: "--monthly-budget",
  label: "Tokens per month",
  used: "tokens_this_month",
  heading: "Tokens this month",
  unit: "tokens",
};
export const DAILY_TOKENS = {
  ...TOKENS,
  key: "tokens_per_day",
  option: "--daily-budget",
  label: "Tokens per day",
  used: "tokens_today",
  heading: "Tokens today",
  unit: "tokens today",
};
export const OUTSIDE_TOKENS = {
  ...TOKENS,
  key: "outside_tokens_per_month",
  option: "--outside-budget",
  label: "Tokens of outside models per month",
  zero: "No request leaves the cluster.",
  used: "outside_tokens_this_month",
  heading: "Outside tokens",
  unit: "outside tokens",
};
export const BUDGETS = [GPU_HOURS, MONTHLY_TOKENS, DAILY_TOKENS, OUTSIDE_TOKENS];
export const LIMITS = [GPUS, ...BUDGETS];

/** A person with the role consumer runs no jobs. */
export const appliesTo = (limit, { role }) => !limit.isForGpus || role !== "consumer";

const entryOf = (byOwner, owner) => (Object.hasOwn(byOwner, owner) ? byOwner[owner] : {});

/** Each limit is a number or "unlimited". */
export const limitsSetFor = (policy, owner) => (owner === EVERYONE ? policy.limits : entryOf(policy.owners, owner));

export const ownersWithLimits = (policy) => [...new Set([EVERYONE, ...Object.keys(policy.owners)])];

/** Return { used, limit, isSpent }, or null if the budget does not apply. */
export function spendingOf(person, budget, policy) {
  const used = person[budget.used];
  if (!(used > 0 || appliesTo(budget, person))) return null;
  const set = limitsSetFor(policy, person.name)[budget.key] ?? limitsSetFor(policy, EVERYONE)[budget.key];
  const limit = typeof set === "number" ? set : null;
  // An outside budget of 0 is a rule about where requests go. Nobody runs out of it.
  const staysInside = budget === OUTSIDE_TOKENS && limit === 0;
  return { used, limit, isSpent: limit !== null && used >= limit && !staysInside && !person.removed };
}

const COMPACT = new Intl.NumberFormat("en", {
  notation: "compact",
  maximumSignificantDigits: 3,
  roundingMode: "floor",
});
const amount = (value) => (value < 10_000 ? number(value) : COMPACT.format(value));

export function spendingText(spending) {
  if (!spending) return NONE;
  const { used, limit, isSpent } = spending;
  if (limit === null) return h("span.spending", { title: number(used) }, h("span.amount", amount(used)));
  const text = h("span.amount", amount(used), h("span.muted", ` of ${amount(limit)}`));
  return h(
    "span.spending",
    { class: isSpent && "spent", title: `${number(used)} of ${number(limit)}` },
    meter(isSpent ? 1 : used / limit, text),
    isSpent && [" ", badge("spent", "bad")],
  );
}
