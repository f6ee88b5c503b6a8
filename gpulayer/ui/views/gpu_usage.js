// Who has used the GPUs in some months: GPU-hours by person or team and by GPU model, as charts, a table and a CSV.

import { poll } from "../api.js";
import { barChart, paintOf } from "../bars.js";
import { h } from "../dom.js";
import { NONE, counted, number } from "../format.js";
import { gpusOf, live, nowUtc } from "../live.js";
import { endOf, isMonth, monthAfter, monthAt, monthName, periodName, startOf } from "../months.js";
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
const sumOf = (rows, key = "gpu_hours") => rows.reduce((sum, row) => sum + row[key], 0);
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

const teamName = (team) => team || "No team";
const teamLabel = (team) => h("span.name", { title: teamName(team), class: !team && "muted" }, teamName(team));
const hoursColumn = (heading, key) => [heading, (line) => hoursText(sumOf(line.rows, key)), "number"];

const PEOPLE = { key: "owner", noun: "person", heading: "Person", name: ownerName, label: ownerLabel, columns: [] };
const TEAMS = {
  key: "team",
  noun: "team",
  heading: "Team",
  name: teamName,
  label: teamLabel,
  columns: [hoursColumn("Lent", "lent_gpu_hours"), hoursColumn("Borrowed", "borrowed_gpu_hours")],
};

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

/** Return the period that the URL names: from `month` to `to`, or that month alone. */
function chosenPeriod() {
  const first = isMonth(param("month")) ? param("month") : monthAt(nowUtc());
  const isRange = isMonth(param("to")) && param("to") > first;
  return { first, last: isRange ? param("to") : first };
}

function choosePeriod(first, last) {
  setParam("month", first);
  setParam("to", last > first ? last : "");
}

function periodPicker({ first, last }) {
  const current = monthAt(nowUtc());
  const recent = Array.from({ length: MONTHS_OFFERED }, (_, age) => monthAfter(current, -age));
  const months = [...new Set([first, last, ...recent])].sort().reverse();
  const step = (label, arrow, count) => {
    const moved = [monthAfter(first, count), monthAfter(last, count)];
    const disabled = !moved.every(isMonth) || (count > 0 && last >= current);
    return h("button", { "aria-label": label, title: label, disabled, onclick: () => choosePeriod(...moved) }, arrow);
  };
  // Firefox and Safari have no picker for <input type="month">.
  const select = (label, value, offered, choose) =>
    h(
      "select",
      { "aria-label": label, value, onchange: (event) => choose(event.target.value) },
      offered.map((each) => h("option", { key: each, value: each }, monthName(each))),
    );
  const possibleEnds = months.filter((month) => month >= first);
  return h(
    "div.month-picker",
    step("Previous month", "‹", -1),
    // A single month stays a single month, and a range keeps its end.
    select("Month", first, months, (month) => choosePeriod(month, first === last ? month : last)),
    "to",
    select("Last month", last, possibleEnds, (month) => choosePeriod(first, month)),
    step("Next month", "›", 1),
  );
}

function groupPicker(by) {
  const onchange = (event) => setParam("by", event.target.value);
  const options = [h("option", { value: "owner" }, "By person"), h("option", { value: "team" }, "By team")];
  return h("select", { "aria-label": "Group", value: by, onchange }, options);
}

function summary(period, grouping, report) {
  const groups = totalsBy(grouping.key, report.rows);
  const [model] = totalsBy("model", report.rows);
  const tile = (name, value, detail) => h("div.total", h("dt", name), h("dd", h("b", value), h("span", detail)));
  const amount = ({ hours }) => `${hoursText(hours)} GPU-hours, ${shareText(hours, report.gpu_hours)}`;
  const when = isUnfinished(period, report) ? `so far, until ${moment(report.until_utc)}` : `in ${periodName(period)}`;
  const total = report.gaps.length ? "GPU-hours, at least" : "GPU-hours";
  const teamTiles = () => [
    tile("Teams", number(groups.filter((team) => team.name).length), "that held or lent a GPU"),
    tile("Lent", hoursText(sumOf(report.rows, "lent_gpu_hours")), "GPU-hours on the hosts of another team"),
  ];
  const peopleTiles = () => [
    tile("People", number(groups.filter((owner) => isPerson(owner.name)).length), "whose jobs held a GPU"),
    tile("Top user", ownerName(groups[0].name), amount(groups[0])),
  ];
  return h(
    "dl.totals.usage-totals",
    tile(total, hoursText(report.gpu_hours), `by everyone ${when}`),
    grouping === TEAMS ? teamTiles() : peopleTiles(),
    tile("Most used GPU model", shortName(model.name), amount(model)),
  );
}

/** `grouping` is PEOPLE or TEAMS, and `groups` are its totals. */
function groupChart(grouping, groups, models, positions) {
  const partOf = (row) => ({ name: modelName(row.model), value: row.gpu_hours, position: positions.get(row.model) });
  // Every bar has its models in the same order, to be easy to compare.
  const partsOf = (rows) => rows.map(partOf).sort((a, b) => a.position - b.position);
  const barOf = ({ name, hours, rows }) => ({
    key: name,
    label: grouping.label(name),
    total: hours,
    parts: partsOf(rows),
  });
  const entry = (name) => h("span", h("span.swatch", paintOf(positions.get(name))), shortName(name));
  const names = models.map(({ name }) => name).sort((a, b) => positions.get(a) - positions.get(b));
  return card(
    [`By ${grouping.noun}`, groups.length > BARS_MAX && muted(`the ${BARS_MAX} largest; the table has the others`)],
    h("div.legend", names.map(entry)),
    barChart(groups.slice(0, BARS_MAX).map(barOf), hoursText),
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

function usageTable(report, grouping, groups, models, paging) {
  const rows = groups.flatMap((group) => group.rows);
  const isFiltered = rows.length < report.rows.length;
  const total = { name: null, hours: isFiltered ? sumOf(rows) : report.gpu_hours, rows };
  const totalLabel = isFiltered ? "Total of the matches" : "Total";
  function hoursOn(model, line) {
    const held = line.rows.filter((row) => row.model === model);
    return held.length ? hoursText(sumOf(held)) : NONE;
  }
  const columns = [
    [grouping.heading, (line) => (line === total ? totalLabel : grouping.label(line.name))],
    ["GPU-hours", (line) => h("b", hoursText(line.hours)), "number"],
    ["Share", (line) => shareText(line.hours, report.gpu_hours), "number"],
    ...grouping.columns,
    ...models.map(({ name }) => [modelName(name), (line) => hoursOn(name, line), "number"]),
  ];
  const lines = [...groups.slice(0, paging.limit), total];
  return card(
    `GPU-hours by ${grouping.noun} and GPU model`,
    // With many GPU models the table scrolls sideways, which the keyboard can do only where it has the focus.
    h("div.usage-table", { tabindex: 0, role: "group", "aria-label": "Table" }, table(columns, lines)),
    moreButton(paging, groups.length),
  );
}

function breakdown(report, grouping, paging) {
  const matches = searchMatcher();
  const rows = report.rows.filter((row) => matches(row[grouping.key], grouping.name(row[grouping.key])));
  const groups = totalsBy(grouping.key, rows);
  const models = totalsBy("model", rows);
  // A model keeps its colour during a search, and from month to month while the cluster has the same models.
  const present = live.nodes.flatMap(gpusOf).map((gpu) => gpu.model);
  const names = new Set([...present.sort(), ...report.rows.map((row) => row.model).sort()]);
  const positions = new Map([...names].map((name, position) => [name, position]));
  const isFiltered = rows.length < report.rows.length;
  const scope = `${counted(groups.length, "name")} found. The figures above and the CSV still cover everyone.`;
  return [
    h("div.toolbar", searchField(`Find a ${grouping.noun}`), h("span.muted", { role: "status" }, isFiltered && scope)),
    rows.length > 0 && [
      h("div.columns", groupChart(grouping, groups, models, positions), modelChart(models, positions)),
      usageTable(report, grouping, groups, models, paging),
    ],
  ];
}

function reportOf(period, grouping, report, paging) {
  const empty = (text) => h("section.card", h("p.empty", text));
  if (isFuture(period, report)) return empty(`${monthName(period.first)} has not begun.`);
  const soFar = isUnfinished(period, report) ? " so far" : "";
  const dates = `--since ${period.first}-01 --until ${monthAfter(period.last)}-01`;
  return [
    recordNotices(period, report),
    report.notes && h("div.notice", report.notes.join(" ")),
    report.rows.length
      ? [summary(period, grouping, report), breakdown(report, grouping, paging)]
      : empty(`No use of a GPU is recorded for ${periodName(period)}${soFar}.`),
    equivalentCommand(`gpulayer usage ${dates} --by ${grouping.key} --csv`),
  ];
}

export function gpuUsageView(signal) {
  const paging = pager(50);
  let current = null;

  function pollReport(path) {
    if (current?.path !== path) {
      current?.stop.abort();
      const stop = new AbortController();
      current = { path, stop, result: poll(AbortSignal.any([signal, stop.signal]), path, POLL_SECONDS) };
    }
    return current.result;
  }

  return () => {
    const wanted = param("month");
    const period = chosenPeriod();
    const grouping = param("by") === "team" ? TEAMS : PEOPLE;
    const result = pollReport(
      `/v1/usage?by=${grouping.key}&since_utc=${startOf(period.first)}&until_utc=${endOf(period)}`,
    );
    const onclick = () => exportCsv(period, result.data);
    return [
      h(
        "div.heading",
        h("h1", "GPU usage"),
        h(
          "div.buttons",
          groupPicker(grouping.key),
          periodPicker(period),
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
        h(
          "div.notice.warn",
          `"${wanted.slice(0, 40)}" is not a month such as ${period.first}. This is the current month.`,
        ),
      loaded(result, (report) => reportOf(period, grouping, report, paging)),
    ];
  };
}
