// Plot and list the models' tokens, by person, key and model, and export them.

import { poll } from "../api.js";
import { changingPoll } from "../changing_poll.js";
import { downloadCsv } from "../csv.js";
import { h } from "../dom.js";
import { NONE, number } from "../format.js";
import { plot } from "../plot.js";
import { keeping, pageUrl, param, setParam } from "../router.js";
import { session } from "../session.js";
import { card, loaded, muted, pager, searchField, searchMatcher, table, tabs } from "../widgets.js";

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
const GROUPINGS = {
  "owner,model": "By person and model",
  owner: "By person",
  "owner,key": "By key",
  "owner,key,model": "By key and model",
  model: "By model",
};
const DIMENSIONS = {
  owner: ["Person", (row) => h("b", row.owner || NONE)],
  key: ["Key", (row) => (row.key ? [row.label, " ", h("code.nowrap", row.key)] : NONE)],
  model: ["Model", (row) => row.model || NONE],
};
// The columns of `gpulayer usage --tokens --csv`.
const EXPORTED = [
  ...["requests", "input_tokens", "cached_tokens", "output_tokens", "estimated_requests"],
  ...["gpu_hours", "gpu_hours_per_million_tokens"],
];
const COUNTS = [
  ["Requests", (row) => number(row.requests), "number"],
  ["Input", (row) => number(row.input_tokens), "number"],
  ["Cached", (row) => number(row.cached_tokens), "number"],
  ["Output", (row) => number(row.output_tokens), "number"],
  ["Input + output", (row) => number(row.input_tokens + row.output_tokens), "number"],
];
const GPU_HOURS = ["GPU-hours per million", (row) => number(row.gpu_hours_per_million_tokens), "number"];

export function usageTab(signal, tab) {
  const window = WINDOWS[tab];
  const since = (Math.floor(Date.now() / 1000 / window.seconds) - window.count + 1) * window.seconds;
  const steps = poll(signal, `/v1/usage/tokens?since_utc=${since}&by=owner,model,${window.by}`, POLL_SECONDS);
  const pollOf = changingPoll(signal, POLL_SECONDS);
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
      title: `Tokens per ${window.by}, by ${DIMENSIONS[dimension][0].toLowerCase()}`,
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

  /** Return the request for the grouping that the URL names. */
  function currentTotals() {
    const by = Object.hasOwn(GROUPINGS, param("by")) ? param("by") : "owner,model";
    return { by, result: pollOf(`/v1/usage/tokens?since_utc=${since}&by=${by}`) };
  }

  function totalsCard({ by, result }) {
    const matches = searchMatcher();
    const dimensions = by.split(",");
    const rows = (result.data?.rows ?? []).filter((row) => matches("", row.owner, row.model, row.key, row.label));
    const onchange = (event) => setParam("by", event.target.value);
    const options = Object.entries(GROUPINGS).map(([value, label]) => h("option", { value }, label));
    function onclick() {
      const names = [...dimensions.flatMap((name) => (name === "key" ? [name, "label"] : name)), ...EXPORTED];
      const file = `tokens-since-${new Date(since * 1000).toISOString().slice(0, 10)}.csv`;
      downloadCsv(file, [names, ...rows.map((row) => names.map((name) => row[name]))]);
    }
    const columns = [...dimensions.map((name) => DIMENSIONS[name]), ...COUNTS];
    if (session.caller.role !== "consumer") columns.push(GPU_HOURS);
    const key = (row) => JSON.stringify([row.owner, row.key, row.model]);
    const empty = result.data?.rows.length ? "Nothing matches." : "No tokens are recorded.";
    return card(
      [
        "Tokens",
        h("select", { "aria-label": "Group", value: by, onchange }, options),
        result.data && estimates(result.data),
        searchField("Search"),
        h("button", { onclick, disabled: !rows.length }, "Download CSV"),
      ],
      loaded(result, () => table(columns, rows, { key, empty, paging })),
    );
  }

  return () => [
    session.caller.role !== "consumer" &&
      h(
        "p.hint",
        "This page counts the tokens of served models. For the time that jobs held GPUs, see ",
        h("a", { href: pageUrl("usage") }, "GPU-hours by person"),
        ".",
      ),
    tabs(
      "Window",
      Object.entries(WINDOWS).map(([path, { label }]) => [
        label,
        keeping(pageUrl("models", path), "by", "q"),
        path === tab,
      ]),
    ),
    loaded(
      steps,
      (report) =>
        report.rows.length > 0 && card("History", h("div.plots", plotBy("owner", report), plotBy("model", report))),
    ),
    totalsCard(currentTotals()),
  ];
}
