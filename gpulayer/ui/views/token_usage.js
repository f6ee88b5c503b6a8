// Plot and list the models' tokens, by owner and by model.

import { poll } from "../api.js";
import { h } from "../dom.js";
import { NONE, number } from "../format.js";
import { plot } from "../plot.js";
import { pageUrl } from "../router.js";
import { card, loaded, muted, pager, table, tabs } from "../widgets.js";

const POLL_SECONDS = 10;
const LINES_MAX = 8;
const UTC = { timeZone: "UTC" };
const WINDOWS = {
  usage: {
    label: "Last 48 hours",
    by: "hour",
    seconds: 3600,
    count: 48,
    time: { weekday: "short", hour: "2-digit", minute: "2-digit" },
  },
  "usage-month": {
    label: "Last 30 days",
    by: "day",
    seconds: 86400,
    count: 30,
    time: { month: "short", day: "numeric", ...UTC },
  },
};
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const COLUMNS = [
  ["Owner", (row) => h("b", row.owner || NONE)],
  ["Model", (row) => row.model || NONE],
  ["Requests", (row) => number(row.requests), "number"],
  ["Input", (row) => number(row.input_tokens), "number"],
  ["Cached", (row) => number(row.cached_tokens), "number"],
  ["Output", (row) => number(row.output_tokens), "number"],
  ["GPU-hours per million", (row) => number(row.gpu_hours_per_million_tokens), "number"],
];

export function usageTab(signal, tab) {
  const window = WINDOWS[tab];
  const since = (Math.floor(Date.now() / 1000 / window.seconds) - window.count + 1) * window.seconds;
  const steps = poll(signal, `/v1/usage/tokens?since_utc=${since}&by=owner,model,${window.by}`, POLL_SECONDS);
  const totals = poll(signal, `/v1/usage/tokens?since_utc=${since}`, POLL_SECONDS);
  const time = new Intl.DateTimeFormat("en-GB", window.time);
  const paging = pager(50);

  function plotBy(dimension, report) {
    const count = Math.max(window.count, Math.floor((report.until_utc - since) / window.seconds) + 1);
    const sums = new Map();
    for (const row of report.rows) {
      const label = row[dimension] || NONE;
      if (!sums.has(label)) sums.set(label, new Array(count).fill(0));
      sums.get(label)[Math.max(0, (row.since_utc - since) / window.seconds)] += row.input_tokens + row.output_tokens;
    }
    const total = (values) => values.reduce((sum, value) => sum + value);
    const lines = [...sums]
      .map(([label, values]) => ({ label, values }))
      .sort((a, b) => total(b.values) - total(a.values));
    const rest = lines.splice(LINES_MAX);
    if (rest.length)
      lines.push({
        label: "others",
        values: rest[0].values.map((_, at) => total(rest.map((each) => each.values[at]))),
      });
    return plot({
      title: `Tokens per ${window.by}, by ${dimension}`,
      series: { start_utc: since, step_seconds: window.seconds },
      from: 0,
      lines,
      format: (value) => COMPACT.format(value),
      formatTime: (utc) => time.format(utc * 1000),
    });
  }

  const estimates = ({ total }) =>
    total.estimated_requests > 0 &&
    muted(`estimated for ${number(total.estimated_requests)} of ${number(total.requests)} requests`);
  return () => [
    tabs(
      "Window",
      Object.entries(WINDOWS).map(([path, { label }]) => [label, pageUrl("models", path), path === tab]),
    ),
    loaded(
      steps,
      (report) =>
        report.rows.length > 0 && card("History", h("div.plots", plotBy("owner", report), plotBy("model", report))),
    ),
    loaded(totals, (report) =>
      card(
        ["Tokens", estimates(report)],
        table(COLUMNS, report.rows, {
          key: (row) => `${row.owner} ${row.model}`,
          empty: "No tokens are recorded.",
          paging,
        }),
      ),
    ),
  ];
}
