// Compare the services behind each route.

import { h } from "../dom.js";
import { NONE, latency, number } from "../format.js";
import { badge, card, jobLink, muted, table } from "../widgets.js";

const COLUMNS = [
  ["Route", (row) => h("b", row.route)],
  ["Share", (row) => (!row.job ? badge("missing", "bad") : row.share ? `${number(100 * row.share)}%` : "fallback")],
  ["Job", (row) => (row.job ? jobLink(row.job_id, row.job) : NONE)],
  ["Model", (row) => row.model],
  ["Owner", (row) => row.owner || NONE],
  ["Requests", (row) => number(row.traffic?.requests), "number"],
  [
    "Errors",
    ({ traffic }) => (traffic?.requests ? `${number((100 * traffic.errors) / traffic.requests)}%` : NONE),
    "number",
  ],
  ["Median", (row) => latency(row.traffic?.latency_p50_seconds), "number"],
  ["95th percentile", (row) => latency(row.traffic?.latency_p95_seconds), "number"],
  ["First byte", (row) => latency(row.traffic?.first_byte_p50_seconds), "number"],
];

/** `response` is that of /v1/routes, or null. */
export function routesCard(response) {
  const rows = (response?.routes ?? []).flatMap(({ name, services, missing }) =>
    [...services, ...missing.map((model) => ({ model }))].map((each) => ({ route: name, ...each })),
  );
  const key = (row) => JSON.stringify([row.route, row.job_id, row.model]);
  return rows.length > 0 && card(["Routes", muted("over the last 10 minutes")], table(COLUMNS, rows, { key }));
}
