// The caller's limits across all their keys, and what is left of them.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { date, day, gpuCount, number } from "../format.js";
import { card, facts, meter, muted } from "../widgets.js";

const POLL_SECONDS = 10;

export const pollAllowance = (signal) => poll(signal, "/v1/allowance", POLL_SECONDS);

/** Rounding up would promise time that is not there. */
export const hoursLeft = (budget) => gpuCount(Math.floor(budget.gpu_hours_left * 10) / 10);

export function gpuBudgetNotice(allowance) {
  const budget = allowance?.gpu_budget;
  if (!budget) return null;
  if (budget.gpu_hours_left === 0) {
    const spent = `You have no GPU-hours left until ${day(budget.renews_at_utc)}.`;
    return h("div.notice.warn", `${spent} Jobs and notebooks without a GPU still start.`);
  }
  const left = `${hoursLeft(budget)} of your ${number(budget.gpu_hours)} GPU-hours are left`;
  const text = `${left} until ${day(budget.renews_at_utc)}.`;
  return budget.low ? h("div.notice.warn", `${text} New work waits when they are spent.`) : h("div.hint", text);
}

/** `allowance` is the response of /v1/allowance, or null. */
export function allowanceCard(allowance) {
  if (!allowance) return null;
  const { limits, budget_left: left, budget_renews_at_utc: renewsAtUtc } = allowance;
  const { budget_tokens: budget, budget_period: period } = limits ?? {};
  const rate = (key) => limits?.[key] > 0 && number(limits[key]);
  const rates = {
    "Requests per minute": rate("requests_per_minute"),
    "Tokens per minute": rate("tokens_per_minute"),
    "Requests at a time": rate("concurrent_requests"),
  };
  const hasOutsideBudget = allowance.outside_budget_left != null;
  const isLimited = budget > 0 || hasOutsideBudget || Object.values(rates).some(Boolean);
  return card(
    ["Your token budget", muted(isLimited ? "for all your keys together" : "no limits")],
    facts({
      [period === "day" ? "Daily budget" : "Monthly budget"]:
        budget > 0 && meter(left / budget, `${number(left)} of ${number(budget)} tokens left`),
      Renews: renewsAtUtc && date(renewsAtUtc),
      "Outside the cluster": hasOutsideBudget && `${number(allowance.outside_budget_left)} tokens left this month`,
      ...rates,
      "Tokens today": number(allowance.tokens_today),
      "Tokens this month": number(allowance.tokens_this_month),
    }),
  );
}
