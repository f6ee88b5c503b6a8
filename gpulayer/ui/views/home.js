// The home page. People who run jobs see their own things first, and operators see the whole cluster.

import { h } from "../dom.js";
import { counted, day, number } from "../format.js";
import { gpusOf, isUp, knowsJobs, live } from "../live.js";
import { pageUrl } from "../router.js";
import { session } from "../session.js";
import { badge, card, errorBox, meter, muted } from "../widgets.js";
import { hoursLeft, pollAllowance } from "./allowance.js";
import { notebookCard } from "./notebook_card.js";
import { operatorsOverview, usersOverview } from "./overview.js";
import { ownJobsCard } from "./own_jobs.js";
import { queueSize } from "./queue.js";

const MODELS_MAX = 8;

export function homeView(signal) {
  const { role } = session.caller;
  const own = ["user", "submit"].includes(role) ? ownThings(signal) : null;
  const cluster = role === "user" ? usersOverview() : operatorsOverview(signal);
  return () => {
    if (!live.overview) return h("p.empty", "Loading…");
    return [h("h1.unseen", role === "user" ? "Home" : "Overview"), knowsJobs() && own?.(), cluster()];
  };
}

function ownThings(signal) {
  const allowance = pollAllowance(signal);
  const notebook = notebookCard(signal);
  const jobs = ownJobsCard(signal);
  return () => [
    h("div.home-top", notebook(), hoursCard(allowance), freeGpusCard()),
    h("div.home-main", jobs(), modelsCard(allowance)),
  ];
}

const figure = (value, unit) => h("p.figure", h("b", value), " ", unit);
const pending = (error) => errorBox(error) ?? h("p.muted", "Loading…");

function hoursCard({ data, error }) {
  const name = "GPU-hours";
  const link = h("div.links", h("a", { href: pageUrl("usage") }, "Usage by month"));
  const title = [name, link];
  if (!data) return card(title, pending(error));
  const budget = data.gpu_budget;
  if (!budget) return card(title, figure("No limit"), h("p.muted", "You have no monthly budget."));
  const renewal = day(budget.renews_at_utc);
  const isSpent = budget.gpu_hours_left === 0;
  const tone = isSpent ? "bad" : budget.low && "warn";
  return card(
    [name, isSpent && badge("spent", "bad"), link],
    figure(hoursLeft(budget), `left of ${number(budget.gpu_hours)} this month`),
    h("div.whole", { class: tone }, meter(budget.gpu_hours_left / budget.gpu_hours)),
    isSpent
      ? h("p", `New jobs and notebooks that need a GPU wait until ${renewal}. An admin can give you more.`)
      : h("p.muted", `You have used ${number(budget.gpu_hours_used)}. The budget renews on ${renewal}.`),
  );
}

function freeGpusCard() {
  const byModel = new Map();
  for (const node of live.nodes) {
    for (const gpu of gpusOf(node)) {
      const counts = byModel.get(gpu.model) ?? { free: 0, total: 0 };
      counts.total++;
      if (isUp(node) && gpu.share_free === 1) counts.free++;
      byModel.set(gpu.model, counts);
    }
  }
  const sumOf = (key) => [...byModel.values()].reduce((sum, counts) => sum + counts[key], 0);
  const line = ([model, { free, total }]) => h("li", h("span", model), h("span", `${free} of ${total}`));
  const waiting = queueSize().jobs;
  const queueLink = h("a", { href: `${pageUrl("jobs")}?state=waiting` }, `${counted(waiting, "job")} waiting`);
  return card(
    ["Free GPUs", h("div.links", waiting > 0 && queueLink)],
    figure(number(sumOf("free")), `of ${number(sumOf("total"))}`),
    h("ul.pairs.muted", [...byModel].sort(([, a], [, b]) => b.free - a.free).map(line)),
  );
}

function modelItem(model) {
  const href = `${pageUrl("models", "playground")}?${new URLSearchParams({ model: model.name })}`;
  const chats = (model.task ?? "chat") === "chat";
  const label = chats ? `Chat with ${model.name}` : `Use ${model.name}`;
  return h(
    "li",
    { key: model.name },
    h(
      "div",
      h("b", model.name),
      h(
        "div.badges",
        badge(model.state),
        !chats && muted(model.task),
        model.leaves_cluster && muted("prompts may leave the cluster"),
      ),
    ),
    h("a.button", { href, "aria-label": label }, chats ? "Chat" : "Use"),
  );
}

function modelsCard({ data, error }) {
  const title = "Models that you can call";
  if (!data) return card(title, pending(error));
  const { models, budget_left: tokensLeft, limits } = data;
  if (!models.length) return card(title, h("p.muted", "Nobody has shared a model with you yet."));
  const more = models.length - MODELS_MAX;
  const period = limits?.budget_period === "day" ? "today" : "this month";
  return card(
    [title, h("div.links", h("a", { href: pageUrl("models", "keys") }, "Get an API key"))],
    h("ul.models", models.slice(0, MODELS_MAX).map(modelItem)),
    more > 0 && h("a", { href: pageUrl("models", "playground") }, `${number(more)} more in the playground`),
    tokensLeft !== null && h("p.muted", `You have ${counted(tokensLeft, "token")} left ${period}.`),
  );
}
