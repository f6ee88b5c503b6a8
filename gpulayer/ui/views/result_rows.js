// The rows of /v1/reported-results: read, name, rank and export them.

import { request } from "../api.js";
import { downloadCsv } from "../csv.js";
import { NONE, codeText } from "../format.js";
import { jobLink } from "../widgets.js";

export const ROWS_MAX = 100_000;
const KEYS_MAX = 1000;
const CSV_COLUMNS = "name task id state owner agent gpu_hours commit changes command_line directory".split(" ");

// A result does not say which of its numbers are scores, so their names give the first guess.
const wordsIn = (words) => new RegExp(`(^|[^a-z])(${words.replaceAll(" ", "|")})($|[^a-z])`, "i");
const FALLING_SCORES = wordsIn("loss err error perplexity ppl nll mse rmse mae wer cer fid");
const RISING_SCORES = wordsIn("acc accuracy auc bleu f1 precision recall reward rouge score iou miou top\\d+");
const SETTINGS = wordsIn("lr learning epochs? steps? seed batch size weight decay dropout momentum warmup scale");

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
export const entriesOf = (result, prefix = "") =>
  Object.entries(result ?? {}).flatMap(([key, value]) =>
    isObject(value) ? entriesOf(value, `${prefix}${key}.`) : [[prefix + key, value]],
  );

export const nameOf = (row) => (row.task === null ? row.name : `${row.name}.${row.task}`);
export const idOf = (job) => (job.task === null ? job.id : `${job.id}.${job.task}`);
export const runLink = (run) => jobLink(run.id, nameOf(run), run.task);
export const keyOf = (row) => `${row.id}.${row.task}`;
export const remarksOf = (row) =>
  [...row.warning_codes.filter((code) => code !== "bad_result").map(codeText), row.note].filter(Boolean).join("; ");

export function valueText(value) {
  if (value == null) return NONE;
  const isFraction = typeof value === "number" && !Number.isInteger(value);
  return isFraction ? String(+value.toPrecision(6)) : JSON.stringify(value);
}

export function codeOf({ commit, changes, warning_codes: codes }) {
  const doubt = codes.includes("code_changed") || codes.includes("code_unknown") ? "?" : "";
  return `${commit?.slice(0, 7) ?? ""}${changes ? `+${changes.slice(0, 6)}` : ""}${doubt}` || NONE;
}

/** A ranking of only the first page would name the wrong winner, so this returns after the last. */
export async function allRows(job, signal) {
  const query = new URLSearchParams({ state: "all", ...(job && { names: job }) });
  const rows = [];
  for (;;) {
    const page = await request("GET", `/v1/reported-results?${query}`, { signal });
    for (const row of page.rows) rows.push({ ...row, values: new Map(entriesOf(row.result)) });
    if (!page.next || rows.length >= ROWS_MAX) return { rows, isCut: Boolean(page.next) };
    query.set("cursor", page.next);
  }
}

/** Return the keys under which any of the rows has a number. */
export function scoreKeys(rows) {
  const keys = new Set();
  for (const row of rows) {
    row.values.forEach((value, key) => typeof value === "number" && keys.size < KEYS_MAX && keys.add(key));
  }
  return [...keys];
}

/** Return the key that is most likely a score, and not a setting that the job reports beside it. */
export function likelyScore(keys) {
  const candidates = keys.filter((key) => !SETTINGS.test(key));
  return candidates.find((key) => FALLING_SCORES.test(key) || RISING_SCORES.test(key)) ?? candidates[0] ?? keys[0];
}

/** "top1_error" has a word of each kind, and falls. */
export const usuallyRises = (key) => RISING_SCORES.test(key) && !FALLING_SCORES.test(key);

/** Return a Map from each project's path to the shortest end of it that no other has, such as "alice/gpt". */
export function projectNames(rows) {
  const paths = [...new Set(rows.map((row) => row.project).filter(Boolean))];
  const endsOf = (path) => path.split("/").map((_, at, parts) => parts.slice(-1 - at).join("/"));
  const counts = new Map();
  for (const end of paths.flatMap(endsOf)) counts.set(end, (counts.get(end) ?? 0) + 1);
  const names = paths.map((path) => [path, endsOf(path).find((end) => end && counts.get(end) === 1) ?? path]);
  return new Map(names.sort((a, b) => a[1].localeCompare(b[1])));
}

/** Return `scored`, each {row, score} with the best first, and `rows`, in which the rows without a score follow. */
export function ranked(rows, key, sign) {
  const hasScore = (row) => typeof row.values.get(key) === "number" && (row.final || row.state !== "succeeded");
  const scored = rows.filter(hasScore).map((row) => ({ row, score: row.values.get(key) }));
  scored.sort((a, b) => sign * (a.score - b.score));
  return { scored, rows: [...scored.map(({ row }) => row), ...rows.filter((row) => !hasScore(row))] };
}

export function exportCsv(rows) {
  const keys = [...new Set(rows.flatMap((row) => [...row.values.keys()]))].slice(0, KEYS_MAX);
  const cell = (value) => (Array.isArray(value) || typeof value === "boolean" ? JSON.stringify(value) : value);
  const cells = (row) => [
    ...CSV_COLUMNS.map((column) => row[column]),
    remarksOf(row),
    ...keys.map((key) => cell(row.values.get(key))),
    ...[nameOf, idOf].map((textOf) => row.after.map(textOf).join(" ")),
  ];
  const heading = [...CSV_COLUMNS, "notes", ...keys.map((key) => `result.${key}`), "after", "after_ids"];
  downloadCsv("results.csv", [heading, ...rows.map(cells)], { isExact: true });
}
