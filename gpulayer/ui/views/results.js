// What batch jobs have written to $GPULAYER_RESULT: the ranking of `job list --sort`, and two runs side by side.

import { poll, request } from "../api.js";
import { downloadCsv } from "../csv.js";
import { h, redraw } from "../dom.js";
import { NONE, codeText, number } from "../format.js";
import { pageUrl, param, setParam } from "../router.js";
import { badge, card, errorBox, facts, jobLink, pager, searchField, searchMatcher, table } from "../widgets.js";
import { compareWords } from "../word_diff.js";
import { ownerOf } from "./job_cells.js";

const POLL_SECONDS = 10;
const ROWS_MAX = 100_000;
const KEYS_MAX = 1000;
const CSV_COLUMNS = "name task id state owner agent gpu_hours commit changes command_line directory".split(" ");

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
const entriesOf = (result, prefix = "") =>
  Object.entries(result ?? {}).flatMap(([key, value]) =>
    isObject(value) ? entriesOf(value, `${prefix}${key}.`) : [[prefix + key, value]],
  );

const nameOf = (row) => (row.task === null ? row.name : `${row.name}.${row.task}`);
const idOf = (job) => (job.task === null ? job.id : `${job.id}.${job.task}`);
const earlierJobsOf = (row) => row.after ?? []; // absent before 0.8.0
const keyOf = (row) => `${row.id}.${row.task}`;
const remarksOf = (row) =>
  [...row.warning_codes.filter((code) => code !== "bad_result").map(codeText), row.note].filter(Boolean).join("; ");

function valueText(value) {
  if (value == null) return NONE;
  const isFraction = typeof value === "number" && !Number.isInteger(value);
  return isFraction ? String(+value.toPrecision(6)) : JSON.stringify(value);
}

function codeOf({ commit, changes, warning_codes: codes }) {
  const doubt = codes.includes("code_changed") || codes.includes("code_unknown") ? "?" : "";
  return `${commit?.slice(0, 7) ?? ""}${changes ? `+${changes.slice(0, 6)}` : ""}${doubt}` || NONE;
}

/** The card on a job's page. A watch has no result until the job ends, so this asks for it. */
export function resultCard(id, signal) {
  let results = null;
  return (job) => {
    if (job.tasks || job.replicas.length > 1) {
      return h("div.hint", h("a", { href: `${pageUrl("results")}?job=${id}` }, "Compare the reported results"));
    }
    results ??= poll(signal, `/v1/reported-results?state=all&names=${id}`, POLL_SECONDS);
    results.refreshOn(job.state);
    const row = results.data?.rows[0];
    if (!row?.result) return null;
    const values = Object.fromEntries(entriesOf(row.result).map(([key, value]) => [key, valueText(value)]));
    return card(row.final ? "Result" : "Result so far", facts(values), row.note && h("div.hint", row.note));
  };
}

/** A ranking of only the first page would name the wrong winner, so this returns after the last. */
async function allRows(signal) {
  const query = new URLSearchParams({ state: "all", ...(param("job") && { names: param("job") }) });
  const rows = [];
  const keys = new Set();
  const projects = new Set();
  for (;;) {
    const page = await request("GET", `/v1/reported-results?${query}`, { signal });
    for (const row of page.rows) {
      const values = new Map(entriesOf(row.result));
      values.forEach((value, key) => typeof value === "number" && keys.size < KEYS_MAX && keys.add(key));
      if (row.project) projects.add(row.project);
      rows.push({ ...row, values });
    }
    if (!page.next || rows.length >= ROWS_MAX) {
      return { rows, keys: [...keys], projects: [...projects].sort(), isCut: Boolean(page.next) };
    }
    query.set("cursor", page.next);
  }
}

function ranked(rows, key, sign) {
  const hasScore = (row) => typeof row.values.get(key) === "number" && (row.final || row.state !== "succeeded");
  const scored = rows.filter(hasScore).sort((a, b) => sign * (a.values.get(key) - b.values.get(key)));
  return [...scored.map((row, at) => ({ ...row, rank: at + 1 })), ...rows.filter((row) => !hasScore(row))];
}

function exportCsv(rows) {
  const keys = [...new Set(rows.flatMap((row) => [...row.values.keys()]))].slice(0, KEYS_MAX);
  const cell = (value) => (Array.isArray(value) || typeof value === "boolean" ? JSON.stringify(value) : value);
  const cells = (row) => [
    ...CSV_COLUMNS.map((column) => row[column]),
    remarksOf(row),
    ...keys.map((key) => cell(row.values.get(key))),
    ...[nameOf, idOf].map((textOf) => earlierJobsOf(row).map(textOf).join(" ")),
  ];
  const heading = [...CSV_COLUMNS, "notes", ...keys.map((key) => `result.${key}`), "after", "after_ids"];
  downloadCsv("results.csv", [heading, ...rows.map(cells)], { isExact: true });
}

function comparison(pair) {
  const commands = compareWords(...pair.map((row) => row.command_line.split(" ")));
  const marked = (words) =>
    h(
      "code.command",
      words.map(([word, isShared]) => [isShared ? word : h("mark", word), " "]),
    );
  const sides = (text) => pair.map((row) => (text(pair[0]) === text(pair[1]) ? text(row) : h("mark", text(row))));
  const keys = new Set(pair.flatMap((row) => [...row.values.keys()]));
  const lines = [
    ["Command", ...commands.map(marked)],
    ["Code", ...sides(codeOf)],
    ["After", ...sides((row) => earlierJobsOf(row).map(nameOf).join(", ") || NONE)],
    ...[...keys].map((key) => [key, ...sides((row) => valueText(row.values.get(key)))]),
  ];
  const columns = [["Of", (line) => line[0]], ...pair.map((row, at) => [nameOf(row), (line) => line[at + 1], "wide"])];
  return card("Difference", table(columns, lines));
}

const afterLinks = (row) => earlierJobsOf(row).map((job) => h("div", jobLink(job.id, nameOf(job))));

function projectChoice(projects) {
  const options = [["", "All projects"], ...projects.map((each) => [each, each])];
  return (projects.length > 1 || param("project")) && choice("Project", "project", param("project"), options);
}

function choice(label, name, chosen, options) {
  const onchange = (event) => setParam(name, event.target.value);
  const option = ([value, text]) => h("option", { value, selected: value === chosen }, text);
  return h("select", { "aria-label": label, onchange }, options.map(option));
}

export function resultsView(signal) {
  const paging = pager(100);
  let data = null;
  let error = null;
  let picked = [];
  let shown = {};

  async function load() {
    try {
      [data, error, picked] = [await allRows(signal), null, []];
    } catch (problem) {
      error = problem;
    }
    redraw();
  }
  load();

  // The page is described again every second, and there may be many rows.
  function rowsBy(key) {
    if (shown.data !== data || shown.search !== location.search) {
      const matches = searchMatcher();
      const found = data.rows
        .filter((row) => !param("project") || row.project === param("project"))
        .filter((row) => matches(row.name, row.owner, row.agent, row.command_line, row.commit));
      shown = { data, search: location.search, rows: ranked(found, key, param("descending") ? -1 : 1) };
    }
    return shown.rows;
  }

  function pickBox(row) {
    const others = picked.filter((other) => keyOf(other) !== keyOf(row));
    const checked = others.length < picked.length;
    const onchange = () => (picked = checked ? others : [...others.slice(-1), row]);
    return h("input", { type: "checkbox", "aria-label": `Compare ${nameOf(row)}`, checked, onchange });
  }

  return () => {
    const heading = h("div.heading", h("h1", "Results"), searchField("Filter by name or command"));
    if (!data) return [heading, errorBox(error) || h("p.empty", "Loading…")];
    const key = data.keys.includes(param("sort")) ? param("sort") : data.keys[0];
    const rows = key === undefined ? [] : rowsBy(key);
    const columns = [
      ["Compare", pickBox],
      ["Rank", (row) => row.rank ?? NONE, "number"],
      ["Job", (row) => jobLink(row.id, nameOf(row)), "nowrap"],
      ["State", (row) => badge(row.state)],
      [key, (row) => valueText(row.values.get(key)), "number"],
      ["GPU-hours", (row) => number(row.gpu_hours), "number"],
      ["Code", (row) => h("code", codeOf(row)), "nowrap"],
      ...(rows.some((row) => earlierJobsOf(row).length) ? [["After", afterLinks]] : []),
      ["Owner", ownerOf],
      ["Command", (row) => [h("code.command", row.command_line), h("div.hint", remarksOf(row))], "wide"],
    ];
    const directions = Object.entries({ "": "Lowest first", yes: "Highest first" });
    const empty = key === undefined ? "No job has written a number to $GPULAYER_RESULT yet." : "No job matches.";
    return [
      heading,
      errorBox(error),
      data.isCut && h("div.notice.warn", `Only the newest ${number(ROWS_MAX)} rows are ranked.`),
      rows.some((row) => row.missing) && h("div.notice.warn", "The results of some tasks cannot be read now."),
      picked.length === 2 && comparison(picked),
      card(
        [
          "Ranking",
          h(
            "div.buttons",
            choice(
              "Rank by",
              "sort",
              key,
              data.keys.map((each) => [each, each]),
            ),
            projectChoice(data.projects),
            choice("Order", "descending", param("descending"), directions),
            h("button", { onclick: load }, "Refresh"),
            h("button", { onclick: () => exportCsv(rows) }, "Download CSV"),
          ),
        ],
        table(columns, rows, { key: keyOf, empty, paging }),
      ),
    ];
  };
}
