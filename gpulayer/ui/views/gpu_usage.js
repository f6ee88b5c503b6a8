// Who has used the GPUs in a month: GPU-hours by person and by GPU model, as charts, a table and a CSV.

import { poll } from "../api.js";
import { barChart, paintOf } from "../bars.js";
import { h } from "../dom.js";
import { NONE, counted, number } from "../format.js";
import { gpusOf, live, nowUtc } from "../live.js";
import { isMonth, monthAfter, monthAt, monthName, startOf } from "../months.js";
import { pageUrl, param, setParam } from "../router.js";
import {
  card,
  equivalentCommand,
  loaded,
  moreButton,
  muted,
  pager,
  searchField,
  searchMatcher,
  table,
} from "../widgets.js";
import { exportCsv, isFuture, isUnfinished, moment, recordNotices } from "./usage_record.js";

const POLL_SECONDS = 60;
// Records last for 400 days, which reach into 14 months, or rarely 15.
const MONTHS_OFFERED = 15;
const BARS_MAX = 10;
const TOKEN_PREFIX = "token:";
const TENTHS = new Intl.NumberFormat("en", { minimumFractionDigits: 1, maximumFractionDigits: 1 });

const hoursText = (hours) => (hours > 0 && hours < 0.05 ? "<0.1" : TENTHS.format(hours));
const sumOf = (rows) => rows.reduce((sum, row) => sum + row.gpu_hours, 0);
const isPerson = (owner) => owner !== "" && !owner.startsWith(TOKEN_PREFIX);
const modelName = (model) => (model === "unknown" ? "Unknown model" : model);
const shortName = (model) => modelName(model).replace(/^NVIDIA /, "");

function shareText(hours, total) {
  const share = total ? (100 * hours) / total : 0;
  return share > 0 && share < 1 ? "<1%" : `${Math.round(share)}%`;
}

function ownerName(owner) {
  if (isPerson(owner)) return owner;
  return owner ? `API token ${owner.slice(TOKEN_PREFIX.length)}` : "No recorded owner";
}

function ownerLabel(owner) {
  const name = ownerName(owner);
  const title = owner.startsWith(TOKEN_PREFIX) ? `${name}, which belongs to no person` : name;
  return h("span.name", { title, class: !isPerson(owner) && "muted" }, name);
}

/** Group the report's rows by one of their keys. Return each {name, hours, rows}, the largest first. */
function totalsBy(key, rows) {
  const groups = new Map();
  for (const row of rows) {
    if (!groups.has(row[key])) groups.set(row[key], []);
    groups.get(row[key]).push(row);
  }
  const totals = [...groups].map(([name, rows]) => ({ name, hours: sumOf(rows), rows }));
  return totals.sort((a, b) => b.hours - a.hours);
}

function monthPicker(month) {
  const current = monthAt(nowUtc());
  const recent = Array.from({ length: MONTHS_OFFERED }, (_, age) => monthAfter(current, -age));
  const months = [...new Set([month, ...recent])].sort().reverse();
  const step = (label, arrow, to) => {
    const disabled = !isMonth(to) || (to > month && to > current);
    return h("button", { "aria-label": label, title: label, disabled, onclick: () => setParam("month", to) }, arrow);
  };
  // Firefox and Safari have no picker for <input type="month">.
  const select = h(
    "select",
    { "aria-label": "Month", value: month, onchange: (event) => setParam("month", event.target.value) },
    months.map((value) => h("option", { key: value, value }, monthName(value))),
  );
  return h(
    "div.month-picker",
    step("Previous month", "‹", monthAfter(month, -1)),
    select,
    step("Next month", "›", monthAfter(month)),
  );
}

function summary(month, report) {
  const owners = totalsBy("owner", report.rows);
  const [model] = totalsBy("model", report.rows);
  const tile = (name, value, detail) => h("div.total", h("dt", name), h("dd", h("b", value), h("span", detail)));
  const amount = ({ hours }) => `${hoursText(hours)} GPU-hours, ${shareText(hours, report.gpu_hours)}`;
  const period = isUnfinished(month, report) ? `so far, until ${moment(report.until_utc)}` : `in ${monthName(month)}`;
  const total = report.gaps.length ? "GPU-hours, at least" : "GPU-hours";
  return h(
    "dl.totals.usage-totals",
    tile(total, hoursText(report.gpu_hours), `by everyone ${period}`),
    tile("People", number(owners.filter((owner) => isPerson(owner.name)).length), "whose jobs held a GPU"),
    tile("Top user", ownerName(owners[0].name), amount(owners[0])),
    tile("Most used GPU model", shortName(model.name), amount(model)),
  );
}

function peopleChart(owners, models, positions) {
  const partOf = (row) => ({ name: modelName(row.model), value: row.gpu_hours, position: positions.get(row.model) });
  // Every bar has its models in the same order, to be easy to compare.
  const partsOf = (rows) => rows.map(partOf).sort((a, b) => a.position - b.position);
  const barOf = ({ name, hours, rows }) => ({ key: name, label: ownerLabel(name), total: hours, parts: partsOf(rows) });
  const entry = (name) => h("span", h("span.swatch", paintOf(positions.get(name))), shortName(name));
  const names = models.map(({ name }) => name).sort((a, b) => positions.get(a) - positions.get(b));
  return card(
    ["By person", owners.length > BARS_MAX && muted(`the ${BARS_MAX} largest; the table has the others`)],
    h("div.legend", names.map(entry)),
    barChart(owners.slice(0, BARS_MAX).map(barOf), hoursText),
  );
}

function modelChart(models, positions) {
  const barOf = ({ name, hours }) => ({
    key: name,
    label: modelName(name),
    total: hours,
    parts: [{ name: modelName(name), value: hours, position: positions.get(name) }],
  });
  return card("By GPU model", h("div.labels-above", barChart(models.map(barOf), hoursText)));
}

function usageTable(report, owners, models, paging) {
  const rows = owners.flatMap((owner) => owner.rows);
  const isFiltered = rows.length < report.rows.length;
  const total = { name: null, hours: isFiltered ? sumOf(rows) : report.gpu_hours, rows };
  const totalLabel = isFiltered ? "Total of the matches" : "Total";
  function hoursOn(model, line) {
    const held = line.rows.filter((row) => row.model === model);
    return held.length ? hoursText(sumOf(held)) : NONE;
  }
  const columns = [
    ["Person", (line) => (line === total ? totalLabel : ownerLabel(line.name))],
    ["GPU-hours", (line) => h("b", hoursText(line.hours)), "number"],
    ["Share", (line) => shareText(line.hours, report.gpu_hours), "number"],
    ...models.map(({ name }) => [modelName(name), (line) => hoursOn(name, line), "number"]),
  ];
  const lines = [...owners.slice(0, paging.limit), total];
  return card(
    "GPU-hours by person and GPU model",
    // With many GPU models the table scrolls sideways, which the keyboard can do only where it has the focus.
    h("div.usage-table", { tabindex: 0, role: "group", "aria-label": "Table" }, table(columns, lines)),
    moreButton(paging, owners.length),
  );
}

function breakdown(report, paging) {
  const matches = searchMatcher();
  const rows = report.rows.filter((row) => matches(row.owner, ownerName(row.owner)));
  const owners = totalsBy("owner", rows);
  const models = totalsBy("model", rows);
  // A model keeps its colour during a search, and from month to month while the cluster has the same models.
  const present = live.nodes.flatMap(gpusOf).map((gpu) => gpu.model);
  const names = new Set([...present.sort(), ...report.rows.map((row) => row.model).sort()]);
  const positions = new Map([...names].map((name, position) => [name, position]));
  const isFiltered = rows.length < report.rows.length;
  const scope = `${counted(owners.length, "name")} found. The figures above and the CSV still cover everyone.`;
  return [
    h("div.toolbar", searchField("Find a person"), h("span.muted", { role: "status" }, isFiltered && scope)),
    rows.length > 0 && [
      h("div.columns", peopleChart(owners, models, positions), modelChart(models, positions)),
      usageTable(report, owners, models, paging),
    ],
  ];
}

function reportOf(month, report, paging) {
  const empty = (text) => h("section.card", h("p.empty", text));
  if (isFuture(month, report)) return empty(`${monthName(month)} has not begun.`);
  const soFar = isUnfinished(month, report) ? " so far" : "";
  return [
    recordNotices(month, report),
    report.rows.length
      ? [summary(month, report), breakdown(report, paging)]
      : empty(`No use of a GPU is recorded for ${monthName(month)}${soFar}.`),
    equivalentCommand(`gpulayer usage --since ${month}-01 --until ${monthAfter(month)}-01 --by owner --csv`),
  ];
}

export function gpuUsageView(signal) {
  const paging = pager(50);
  let current = null;

  function pollMonth(month) {
    if (current?.month !== month) {
      current?.stop.abort();
      const stop = new AbortController();
      const path = `/v1/usage?by=owner&since_utc=${startOf(month)}&until_utc=${startOf(monthAfter(month))}`;
      current = { month, stop, result: poll(AbortSignal.any([signal, stop.signal]), path, POLL_SECONDS) };
    }
    return current.result;
  }

  return () => {
    const wanted = param("month");
    const month = isMonth(wanted) ? wanted : monthAt(nowUtc());
    const result = pollMonth(month);
    const onclick = () => exportCsv(month, result.data);
    return [
      h(
        "div.heading",
        h("h1", "GPU usage"),
        h(
          "div.buttons",
          monthPicker(month),
          h("button", { onclick, disabled: !result.data?.rows.length }, "Download CSV"),
        ),
      ),
      h(
        "p.hint",
        "A GPU-hour is one GPU that a job held for one hour, busy or not. Months are in UTC. For served models, see ",
        h("a", { href: pageUrl("models", "usage") }, "token usage"),
        ".",
      ),
      wanted !== "" &&
        !isMonth(wanted) &&
        h("div.notice.warn", `"${wanted.slice(0, 40)}" is not a month such as ${month}. This is the current month.`),
      loaded(result, (report) => reportOf(month, report, paging)),
    ];
  };
}
