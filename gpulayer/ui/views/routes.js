// Compare the services and URLs behind each route.

import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { NONE, latency, number } from "../format.js";
import { hasRole } from "../session.js";
import { badge, card, jobLink, muted, table } from "../widgets.js";
import { removeRoute, setRoute } from "./route_form.js";

function target({ job, job_id: id, url }) {
  if (url) return [h("code", url), " ", badge("outside the cluster", "warn")];
  return job ? jobLink(id, job) : badge("missing", "bad");
}

const COLUMNS = [
  ["Route", (row) => [h("b", row.route), " ", row.isShared && badge("shared", "good")]],
  ["Traffic", ({ share }) => (share === undefined ? NONE : share ? `${number(100 * share)}%` : "fallback")],
  ["Target", target],
  ["Model", (row) => row.model],
  ["Owner", (row) => row.owner || NONE],
  ["Target's requests", (row) => number(row.traffic?.requests), "number"],
  [
    "Errors",
    ({ traffic }) => (traffic?.requests ? `${number((100 * traffic.errors) / traffic.requests)}%` : NONE),
    "number",
  ],
  ["Median", (row) => latency(row.traffic?.latency_p50_seconds), "number"],
  ["95th percentile", (row) => latency(row.traffic?.latency_p95_seconds), "number"],
  ["First byte", (row) => latency(row.traffic?.first_byte_p50_seconds), "number"],
];

function actions(route, done) {
  return h("div.buttons", actionButton(setRoute(route, done)), actionButton(removeRoute(route, done)));
}

/** `response` is that of /v1/routes, or null. `done` is called after a change. */
export function routesCard(response, done) {
  const rows = (response?.routes ?? []).flatMap((route) => {
    const { name, shared, services, urls = [], missing } = route;
    const targets = [...services, ...urls, ...missing.map((model) => ({ model }))];
    if (!targets.length) targets.push({});
    return targets.map((each, index) => ({ route: name, isShared: shared, firstOf: index === 0 && route, ...each }));
  });
  const key = (row) => JSON.stringify([row.route, row.job_id, row.url, row.model]);
  const title = ["Routes", muted("with all requests to each target in the last 10 minutes, by any name")];
  if (!hasRole("admin")) return rows.length > 0 && card(title, table(COLUMNS, rows, { key }));
  const columns = [...COLUMNS, ["", (row) => row.firstOf && actions(row.firstOf, done)]];
  return card([...title, actionButton(setRoute(null, done))], table(columns, rows, { key, empty: "No routes." }));
}
