// The section on models. Its first tab serves a model by its name, and lists the models, routes and weights.

import { start, stop } from "../actions.js";
import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, latency, number, size } from "../format.js";
import { live } from "../live.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { card, jobBadge, jobLink, loaded, nameLink, nodeLink, table, tabs } from "../widgets.js";
import { keysTab } from "./keys.js";
import { requestsTab } from "./requests.js";
import { routesCard } from "./routes.js";
import { serveForm } from "./serve_form.js";
import { accessBadge, sharingButton } from "./sharing.js";
import { usageTab } from "./token_usage.js";
import { transfer } from "./transfers.js";
import { weightSource } from "./weight_sources.js";

const POLL_SECONDS = 1;
const ROUTES_SECONDS = 10;
const MIB = 2 ** 20;
const withCommas = (links) => (links.length ? links.map((link, at) => [at > 0 && ", ", link]) : NONE);
const COLUMNS = [
  ["Name", (each) => [h("b", { title: each.reference }, each.name), each.source && weightSource(each.source)]],
  ["Size", (each) => size(each.size_bytes / MIB), "number"],
  ["Nodes", (each) => withCommas(each.nodes.map((name) => nodeLink(name)))],
  ["Jobs", (each) => withCommas(each.jobs.map((name) => nameLink(pageUrl("jobs", name), name)))],
  ["Fetching", (each) => (each.transfers.length ? each.transfers.map(transfer) : NONE), "wide"],
];

const modelLink = ({ id, gateway: { models } }) =>
  nameLink(pageUrl("models", "served", id), models[0] + (models.length > 1 ? ` +${models.length - 1}` : ""));
const rateOf = (job) => live.overview.requests.get(job.id);
const powerButton = (job) => actionButton(job.state === "parked" ? start(job) : stop(job));
const SERVED_COLUMNS = [
  ["Models", modelLink],
  ["Job", (job) => jobLink(job.id, job.name)],
  ["State", jobBadge],
  ["Access", accessBadge],
  ["Requests/s", (job) => number(rateOf(job)?.requests_per_second), "number"],
  ["Tokens/s", (job) => number(rateOf(job)?.tokens_per_second), "number"],
  ["First token", (job) => latency(rateOf(job)?.first_token_seconds), "number"],
  ["", (job) => h("div.buttons", hasRole("submit", job) && [sharingButton(job), powerButton(job)])],
];
const TABS = { "": servedTab, usage: usageTab, "usage-month": usageTab, requests: requestsTab, keys: keysTab };
const LABELS = { "": "Served", usage: "Token usage", requests: "Requests", keys: "Keys" };

export function modelsView(tab = "", signal) {
  const describe = Object.hasOwn(TABS, tab) ? TABS[tab](signal, tab) : () => h("p.empty", "This page does not exist.");
  const entry = ([path, label]) => [
    label,
    path ? pageUrl("models", path) : pageUrl("models"),
    path === tab.split("-")[0],
  ];
  return () => [h("div.heading", h("h1", "Models")), tabs("Models", Object.entries(LABELS).map(entry)), describe()];
}

function servedTab(signal) {
  const routes = poll(signal, "/v1/routes", ROUTES_SECONDS);
  let changeCount = 0;
  routes.refreshOn(changeCount);
  const refreshRoutes = () => routes.refreshOn(++changeCount);
  const served = () => live.jobs.filter((job) => job.gateway?.models.length && job.ended_at_utc === null);
  const weights = poll(signal, "/v1/weights", POLL_SECONDS);
  const form = hasRole("submit") && serveForm(signal);
  return () => [
    card("Served models", table(SERVED_COLUMNS, served(), { key: (job) => job.id, empty: "No model is served." })),
    form && form(),
    routesCard(routes.data, refreshRoutes),
    loaded(weights, (found) =>
      card(
        "Weights and programs on the nodes",
        table(COLUMNS, found.weights, { key: (each) => each.reference, empty: "No node has weights." }),
      ),
    ),
  ];
}
