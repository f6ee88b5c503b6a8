// The small parts that views are made of.

import { failure, isLoading } from "./api.js";
import { h } from "./dom.js";
import { NONE, date, duration, sentence, codeText } from "./format.js";
import { withControls } from "./hint_controls.js";
import { colourOf, live, nowUtc, statesOf } from "./live.js";
import { jobUrl, pageUrl, param, setParam } from "./router.js";

const TONES = {
  good: ["running", "ready", "alive", "succeeded", "healthy", "current", "passing", "leader", "fits", "placed"],
  busy: ["starting", "assigned", "updating", "stopping", "draining", "trial"],
  warn: ["waiting", "degraded", "unready", "suspect", "cordoned", "drained", "blocked", "unfinished", "refused"],
  bad: [
    "failed",
    "lost",
    "silent",
    "unsupervised",
    "backing_off",
    "unhealthy",
    "failing",
    "crash_looping",
    "shut_down",
  ],
};
const ORDINARY_WAITS = ["queued", "no_capacity", "dependency", "deferred"];
const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state));

// The API has other words for a job than for its model, but the page has one name for each state.
const STATE_NAMES = { parked: "stopped", idle: "starts on demand" };
const nameOf = (state) => STATE_NAMES[state] ?? codeText(state);
export const badge = (state, tone = toneOf(state)) => h("span.badge", { class: tone }, nameOf(state));
/** Green is the goal: a batch job has reached it when it has succeeded, and a service when it runs. */
export const batchBadge = (state) => badge(state, state === "running" ? "busy" : toneOf(state));

export function jobBadge(job) {
  if (job.crash_looping) return badge("crash_looping");
  // A queue is normal. Only a wait that will not end by itself soon stands out.
  if (job.state === "waiting") return badge("waiting", ORDINARY_WAITS.includes(job.reason?.code) ? "quiet" : "warn");
  return job.kind === "batch" ? batchBadge(job.state) : badge(job.state);
}

export const nodeBadges = (node) =>
  h(
    "span.badges",
    statesOf(node).map((each) => badge(each)),
    node.conditions.filter((each) => each !== "shut_down").map((each) => badge(each, "warn")),
    node.devices.some((device) => device.unhealthy) && badge("GPU_fault", "bad"),
  );

const UNBROKEN_NAME_MAX = 24;

export const nameLink = (href, name, mark) =>
  h("a.name", { href, class: name.length > UNBROKEN_NAME_MAX && "wraps" }, mark, name);

export function jobLink(id, name, replica) {
  const colour = colourOf(id);
  return nameLink(jobUrl(id, "", replica), name, colour && h("span.swatch", { vars: { job: colour } }));
}

export const nodeLink = (name) => (name ? nameLink(pageUrl("nodes", name), name) : NONE);
export const ago = (utc) => (utc == null ? NONE : h("time", { title: date(utc) }, `${duration(nowUtc() - utc)} ago`));
export const muted = (...children) => h("span.muted", children);

export const hint = (text) => (text ? h("div.hint", withControls(text)) : null);
export const reason = (why) => why && h("div.reason", why.text || codeText(why.code), hint(why.hint));

/** Show a reason's headline, with its text and hint one click away. */
export function foldedReason(why) {
  return why?.headline ? h("details.why", h("summary", why.headline), reason(why)) : reason(why);
}

export function errorBox(error) {
  return error && h("div.notice.bad", { role: "alert" }, sentence(error.message), hint(error.hint));
}

/** Describe the data of a `poll`, or its error. */
export function loaded({ data, error }, describe) {
  return [errorBox(error), data ? describe(data) : !error && h("p.empty", "Loading…")];
}

export function card(title, ...children) {
  const [name, ...extras] = [title].flat();
  return h("section.card", { "aria-label": name }, h("header", h("h2", name), extras), children);
}

export function facts(entries) {
  const known = Object.entries(entries).filter(([, value]) => value != null && value !== false && value !== "");
  return h(
    "dl.facts",
    known.map(([name, value]) => h("div", { key: name }, h("dt", name), h("dd", value))),
  );
}

/** A list is known to be empty only if the page's requests have been answered. */
function emptyText(text) {
  if (failure()) return "Not known, because a request has failed.";
  return isLoading() || (live.stream && !live.overview) ? "Loading…" : text;
}

/**
 * Each column is [heading, cell(row), class]. On a narrow screen each row becomes a block with its headings.
 * With `paging`, from `pager()`, only the first rows are shown, and a button adds more. A narrow screen omits the
 * columns of the class "minor". The rows for which `isMarked` holds are tinted.
 */
export function table(columns, rows, { key, empty = "None.", paging, isMarked } = {}) {
  if (!rows.length) return h("p.empty", emptyText(empty));
  const shown = paging ? rows.slice(0, paging.limit) : rows;
  const cells = (row) =>
    columns.map(([heading, cell, style]) => {
      const content = cell(row);
      return h("td", { class: style, "data-label": heading, "data-none": content === NONE }, content);
    });
  const head = h(
    "tr",
    columns.map(([heading, , style]) =>
      h("th", { scope: "col", class: style }, heading || h("span.unseen", "Actions")),
    ),
  );
  const body = shown.map((row) => h("tr", { key: key?.(row), class: isMarked?.(row) && "marked" }, cells(row)));
  return h("div.table", h("table", h("thead", head), h("tbody", body)), paging && moreButton(paging, rows.length));
}

export const pager = (limit) => ({ limit });

export function moreButton(paging, total) {
  const left = total - paging.limit;
  return left > 0 && h("button.more", { onclick: () => (paging.limit += 200) }, `Show more (${left} left)`);
}

/** A bar that is `fraction` full. */
export function meter(fraction, label) {
  const vars = { fill: `${Math.round(100 * Math.min(1, fraction || 0))}%` };
  return h("span.metered", h("span.meter", { vars, "aria-hidden": "true" }), label);
}

const COPIED_SECONDS = 2;

/** A browser offers the clipboard only over HTTPS and on loopback. */
export function copyButton(text) {
  // Finished answers are not described again, so the button marks itself, and the style sheet shows the mark.
  const onclick = async ({ target }) => {
    await navigator.clipboard.writeText(text);
    target.dataset.copied = "";
    setTimeout(() => delete target.dataset.copied, COPIED_SECONDS * 1000);
  };
  if (!navigator.clipboard) return null;
  return h("button.copy", { type: "button", onclick }, "Copy");
}

/** Text to copy. */
export const copyable = (text) => h("div.copyable", h("code", text), copyButton(text));

/** Content that is one click away. */
export const folded = (label, ...children) => h("details.more", h("summary", label), children);

export const equivalentCommand = (line) => folded("Equivalent command", copyable(line));

/** A search field whose text is the URL's parameter `q`. The key / focuses it. */
export function searchField(label) {
  const oninput = (event) => setParam("q", event.target.value);
  return h("input.search", { type: "search", placeholder: label, "aria-label": label, value: param("q"), oninput });
}

/** Return a function that tells whether any of its arguments contains the search text. */
export function searchMatcher() {
  const wanted = param("q").trim().toLowerCase();
  return (...texts) => texts.some((text) => text?.toLowerCase().includes(wanted));
}

/** Each tab is [label, url, isCurrent]. */
export function tabs(label, entries) {
  const link = ([text, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "page" }, text);
  return h("nav.tabs", { "aria-label": label }, entries.map(link));
}
