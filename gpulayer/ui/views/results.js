// What batch jobs have written to $GPULAYER_RESULT: the ranking of `job list --sort`, its plot, and two runs compared.

import { jobPath } from "../api.js";
import { changingPoll } from "../changing_poll.js";
import { h, memoized, redraw } from "../dom.js";
import { NONE, counted, number } from "../format.js";
import { nowUtc } from "../live.js";
import { keeping, pageUrl, param, remembered, setParam } from "../router.js";
import { badge, card, errorBox, facts, hint, pager, searchField, searchMatcher, table } from "../widgets.js";
import { ownerOf } from "./job_cells.js";
import { namedReplica } from "./job_files.js";
import { comparisonOf } from "./result_comparison.js";
import { scoreCard } from "./result_plot.js";
import {
  ROWS_MAX,
  allRows,
  codeOf,
  entriesOf,
  exportCsv,
  idOf,
  keyOf,
  likelyScore,
  nameOf,
  projectNames,
  ranked,
  remarksOf,
  runLink,
  scoreKeys,
  usuallyRises,
  valueText,
} from "./result_rows.js";

const POLL_SECONDS = 10;
const OTHER_VALUES_MAX = 6;
// No project's path can be this, because a path begins with a slash.
const NO_PROJECT = "none";

export const resultsLink = ({ id }) => h("a.button", { href: `${pageUrl("results")}?job=${id}` }, "Compare results");

/** The card on a job's page. A watch has no result until the job ends, so this asks for it. */
export function resultCard(id, signal) {
  const pollOf = changingPoll(signal, POLL_SECONDS);

  function ofTask(index) {
    const task = pollOf(jobPath(id, `?task=${index}`)).data?.replicas.find((each) => each.index === index);
    return valuesCard(`Result of task ${index}`, task?.result, task?.result_note);
  }

  return (job) => {
    if (job.tasks) return namedReplica() !== null && ofTask(namedReplica());
    if (job.replicas.length > 1) return h("div", resultsLink(job));
    const results = pollOf(`/v1/reported-results?state=all&names=${id}`);
    results.refreshOn(job.state);
    const row = results.data?.rows[0];
    return row && valuesCard(row.final ? "Result" : "Result so far", row.result, row.note);
  };
}

function valuesCard(title, result, note) {
  const values = Object.fromEntries(entriesOf(result).map(([key, value]) => [key, valueText(value)]));
  return result && card(title, facts(values), note && h("div.hint", note));
}

/** Each key has its own direction. A plain `descending` is for the key that a link opens with. */
function isDescending(key) {
  const chosen = param(`descending.${key}`) || param("descending");
  return chosen ? chosen !== "no" : usuallyRises(key);
}

/** Apply the URL's choices. The page is described again every second, and there may be many rows. */
const rankingOf = memoized((data) => {
  const project = param("project");
  const ofProject = data.rows.filter((row) => !project || (row.project ?? NO_PROJECT) === project);
  const keys = scoreKeys(ofProject);
  const matches = searchMatcher();
  const found = ofProject.filter((row) => matches(row.name, row.owner, row.agent, row.command_line, row.commit));
  const key = keys.includes(param("sort")) ? param("sort") : (likelyScore(scoreKeys(found)) ?? keys[0]);
  const sign = isDescending(key) ? -1 : 1;
  return {
    keys,
    key,
    sign,
    ...ranked(found, key, sign),
    readAtUtc: data.readAtUtc,
    hasOtherValues: found.some((row) => row.values.size > Number(row.values.has(key))),
    hasMissing: found.some((row) => row.missing),
    hasEarlierJobs: found.some((row) => row.after.length),
    mixesProjects: new Set(found.map((row) => row.project)).size > 1,
  };
});

/** Each option is [value, text, title]. */
function choice(label, name, chosen, options) {
  function onchange(event) {
    setParam(name, event.target.value);
    setParam("descending", ""); // the key may have changed
  }
  const option = ([value, text, title]) => h("option", { key: value, value, title }, text);
  const title = options.find(([value]) => value === chosen)?.[2];
  return h(
    "label.field",
    label,
    h("select", { "aria-label": label, title, value: chosen, onchange }, options.map(option)),
  );
}

function projectChoice({ projects, hasRowsWithoutProject }) {
  const chosen = param("project");
  const options = [["", "All projects"], ...[...projects].map(([path, name]) => [path, name, path])];
  if (chosen === NO_PROJECT || (projects.size && hasRowsWithoutProject))
    options.push([NO_PROJECT, "Without a project"]);
  // A link may name a project whose jobs are gone, or are somebody else's.
  if (!options.some(([value]) => value === chosen)) options.push([chosen, chosen]);
  return choice("Project", "project", chosen, options);
}

/** Both directions stay in view, because a score's name is only a guess at its direction. */
function directionChoice(key, sign) {
  function option(text, value, checked) {
    const onchange = () => setParam(`descending.${key}`, value);
    return h("label", h("input", { type: "radio", name: "direction", checked, onchange }), text);
  }
  return h(
    "div.direction",
    { role: "radiogroup", "aria-label": "Direction" },
    option("Lower is better", "no", sign > 0),
    option("Higher is better", "yes", sign < 0),
  );
}

function controls(data, { keys, key, sign }) {
  return h(
    "div.result-controls",
    projectChoice(data),
    keys.length > 0 && [
      choice(
        "Score",
        "sort",
        key,
        keys.map((each) => [each, each]),
      ),
      directionChoice(key, sign),
    ],
    searchField("Filter by name or command"),
  );
}

/** The run's own page has all of them. */
function otherValues(row, key) {
  const others = [...row.values].filter(([name]) => name !== key);
  const texts = others.slice(0, OTHER_VALUES_MAX).map(([name, value]) => `${name} ${valueText(value)}`);
  const text = texts.join(", ") + (others.length > texts.length ? ", …" : "");
  return text ? h("div.command-line", { title: text }, text) : NONE;
}

function columnsOf({ scored, key, hasOtherValues, hasEarlierJobs, mixesProjects }, projects, paging) {
  const ranks = new Map(scored.slice(0, paging.limit).map(({ row }, at) => [row, at + 1]));
  const afterLinks = (row) => row.after.map((job) => h("div", runLink(job)));
  const projectOf = ({ project }) => (project ? h("span.project", { title: project }, projects.get(project)) : NONE);
  return [
    ["Rank", (row) => ranks.get(row) ?? NONE, "number"],
    ["Job", runLink, "nowrap"],
    ["State", (row) => badge(row.state), "minor"],
    [key, (row) => h("b", valueText(row.values.get(key))), "number score"],
    hasOtherValues && ["Other values", (row) => otherValues(row, key)],
    ["GPU-hours", (row) => number(row.gpu_hours), "number minor"],
    mixesProjects && ["Project", projectOf],
    ["Code", (row) => h("code", codeOf(row)), "nowrap minor"],
    hasEarlierJobs && ["After", afterLinks],
    ["Owner", ownerOf, "minor"],
    [
      "Command",
      (row) => [h("div.command-line", { title: row.command_line }, row.command_line), h("div.hint", remarksOf(row))],
      "wide",
    ],
  ].filter(Boolean);
}

function emptyCard(data) {
  const subject = param("project") && data.rows.length ? "No job of this project" : "No job that you can see";
  return h(
    "section.card",
    h("p", `${subject} has reported a score yet.`),
    hint('A batch job reports by writing JSON, such as `{"val_loss": 0.31}`, to the file `$GPULAYER_RESULT`.'),
  );
}

/** Return the rows that the URL's `compare` names, and the comparison if they are two. */
const pickOf = memoized((data, ids, signal) => {
  const named = [...new Set(ids.split(","))].slice(0, 2);
  const picked = named.map((id) => data.rows.find((row) => idOf(row) === id)).filter(Boolean);
  return { picked, comparison: picked.length === 2 && comparisonOf(picked, signal) };
});

const pick = (rows) => setParam("compare", rows.map(idOf).join());

export function resultsView(signal) {
  const paging = remembered("paging", pager(100));
  const plot = scoreCard(togglePick);
  let data = null;
  let error = null;
  const currentPick = () => pickOf(data, param("compare"), signal);

  async function load() {
    try {
      const { rows, isCut } = await allRows(param("job"), signal);
      const hasRowsWithoutProject = rows.some((row) => !row.project);
      data = { rows, isCut, hasRowsWithoutProject, projects: projectNames(rows), readAtUtc: nowUtc() };
      error = null;
    } catch (problem) {
      error = problem;
    }
    redraw();
  }

  /** A third run replaces the older of the two. */
  function togglePick(row) {
    const { picked } = currentPick();
    const others = picked.filter((other) => keyOf(other) !== keyOf(row));
    pick(others.length < picked.length ? others : [...others.slice(-1), row]);
  }

  function pickBox(row) {
    const checked = currentPick().picked.includes(row);
    const onchange = () => togglePick(row);
    return h("input", { type: "checkbox", "aria-label": `Compare ${nameOf(row)}`, checked, onchange });
  }

  /** The comparison is above the table, and so out of sight for someone who ticks a row far down. */
  function pickBar() {
    const { picked, comparison } = currentPick();
    const names = picked.map(nameOf).join(" and ");
    const show = () => document.getElementById("comparison").focus();
    return h(
      "div.pick-bar",
      h("span", comparison ? `Comparing ${names}` : `Pick a second run to compare with ${names}`),
      comparison && h("button", { onclick: show }, "Show"),
      h("button", { onclick: () => pick([]) }, "Clear"),
    );
  }

  function oneJobNotice() {
    function onclick() {
      setParam("job", "");
      load();
    }
    return h(
      "div.toolbar",
      `Only the results of ${param("job")} are shown.`,
      h("button", { onclick }, "Show all jobs"),
    );
  }

  function rankingCard(ranking) {
    const { rows, scored, key, sign } = ranking;
    const unscoredCount = rows.length - scored.length;
    const hidesSome = !param("unscored") && unscoredCount > 0 && scored.length > 0;
    const showUnscored = () => setParam("unscored", "yes");
    const columns = [["Compare", pickBox], ...columnsOf(ranking, data.projects, paging)];
    return card(
      [
        "Ranking",
        h("span.muted", `${sign > 0 ? "lowest" : "highest"} ${key} first`),
        h("div.buttons", h("button", { onclick: () => exportCsv(rows), disabled: !rows.length }, "Download CSV")),
      ],
      table(columns, hidesSome ? rows.slice(0, scored.length) : rows, { key: keyOf, empty: "No job matches.", paging }),
      hidesSome && h("button.more", { onclick: showUnscored }, `Show ${counted(unscoredCount, "run")} without ${key}`),
      currentPick().picked.length > 0 && pickBar(),
    );
  }

  load();
  return () => {
    const heading = h(
      "div.heading",
      h("h1", "Results"),
      h("a", { href: keeping(pageUrl("jobs"), "q") }, "Back to the jobs"),
      h("button.refresh", { onclick: load }, "Refresh"),
    );
    if (!data) return [heading, errorBox(error) || h("p.empty", "Loading…")];
    const ranking = rankingOf(data, location.search);
    const { picked, comparison } = currentPick();
    const hasScores = ranking.key !== undefined;
    return [
      heading,
      errorBox(error),
      param("job") && oneJobNotice(),
      (hasScores || param("project")) && controls(data, ranking),
      data.isCut && h("div.notice.warn", `Only the newest ${number(ROWS_MAX)} rows are ranked.`),
      ranking.hasMissing && h("div.notice.warn", "The results of some tasks cannot be read now."),
      hasScores ? plot(ranking, picked) : emptyCard(data),
      comparison && h("div", { id: "comparison", tabindex: -1 }, comparison()),
      hasScores && rankingCard(ranking),
    ];
  };
}
