// A job's output, live and searchable.

import { follow, jobPath } from "../api.js";
import { h, memoized } from "../dom.js";
import { clock, counted, number, visibleText } from "../format.js";
import { live } from "../live.js";
import { param } from "../router.js";
import { hasRole, session } from "../session.js";
import { errorBox, muted, searchField } from "../widgets.js";
import { namedReplica, replicaField } from "./job_files.js";

const TAIL_LINES = 1000;
const KEPT_LINES_MAX = 20000;
const KEPT_CHARS_MAX = 20e6;
const SHOWN_LINES_MAX = 1000;
const SHOWN_CHARS_MAX = 4000;
const MERGED_MAX = 100;
const MARKS_MAX = 50;

function load(job, replica, tail, signal) {
  const log = { replica, tail, lines: [], unfinished: new Map(), chars: 0, count: 0, stop: new AbortController() };
  let offset = null;
  const query = () => ({
    follow: 1,
    unfinished: 1,
    ...(offset ? { after: offset } : { tail }),
    ...(replica && { replica }),
  });
  const path = () => jobPath(job, `/logs?${new URLSearchParams(query())}`);
  const receive = (line) => {
    offset = line.offset;
    const { at_utc, stream } = line;
    const source = `${line.replica} ${stream}`;
    if (line.unfinished_at !== undefined) {
      // Such as a progress bar. The whole line follows once it is complete.
      const before = line.unfinished_at ? (log.unfinished.get(source)?.raw ?? "") : "";
      const raw = (before + line.text).slice(-SHOWN_CHARS_MAX);
      log.unfinished.set(source, { key: source, raw, text: visibleText(raw), at_utc, replica: line.replica, stream });
      return;
    }
    const text = visibleText(line.text);
    log.unfinished.delete(source);
    log.lines.push({ key: log.count++, text, at_utc, replica: line.replica, stream });
    log.chars += text.length;
    while (log.lines.length > KEPT_LINES_MAX || log.chars > KEPT_CHARS_MAX) log.chars -= log.lines.shift().text.length;
  };
  log.stream = follow(AbortSignal.any([signal, log.stop.signal]), path, receive);
  return log;
}

/** Choose a replica if there are too many to merge their logs: a failed task if there is one. */
function defaultReplica({ tasks, task_indices: indices, replicas }) {
  const count = tasks ? tasks.total : replicas.length;
  const first = indices && (indices.failed || indices.running || indices.succeeded || indices.cancelled);
  return count > MERGED_MAX ? String(parseInt(first) || 0) : "";
}

export function logsTab(opened, signal) {
  if (session.caller?.role === "user" && !hasRole("submit", opened))
    return () => h("p.notice", "The role user can read only the output of its own jobs.");
  const fallback = defaultReplica(opened);
  let log = null;
  let tail = TAIL_LINES;
  // While the user has scrolled up, the lines on screen stay as they are.
  let frozen = null;
  return (job) => {
    const replica = String(namedReplica() ?? fallback);
    if (log?.replica !== replica || log.tail !== tail) {
      log?.stop.abort();
      [log, frozen] = [load(job.id, replica, tail, signal), null];
    }
    log.stream.reconnectOn(live.overview?.leader);
    const wanted = param("q").toLowerCase();
    const lines = frozen ?? [...log.lines, ...log.unfinished.values()];
    const found = wanted ? lines.filter((line) => line.text.toLowerCase().includes(wanted)) : lines;
    const shown = found.slice(-SHOWN_LINES_MAX);
    const onscroll = ({ target }) => {
      const isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 30;
      frozen = isAtEnd ? null : lines;
    };
    const after = (element) => frozen || (element.scrollTop = element.scrollHeight);
    const state = log.stream.hasEnded ? "ended" : frozen ? "paused" : log.stream.isOpen ? "following" : "connecting";
    const counts = wanted
      ? `${number(found.length)} of ${counted(lines.length, "line")} match`
      : counted(lines.length, "line");
    return h(
      "section.card",
      { "aria-label": "Logs" },
      h(
        "div.toolbar",
        searchField("Search the log"),
        replicaField(job, fallback || "all"),
        tail < KEPT_LINES_MAX &&
          log.count >= tail &&
          h("button", { onclick: () => (tail = KEPT_LINES_MAX) }, `Load the last ${number(KEPT_LINES_MAX)} lines`),
        frozen && h("button", { onclick: () => (frozen = null) }, "Jump to the end"),
        muted(counts, found.length > shown.length && `, last ${number(shown.length)} shown`, `; ${state}`),
      ),
      errorBox(log.stream.error),
      h(
        "div.log",
        { tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Output", onscroll, after },
        shown.map((line) => row(line, wanted)),
      ),
    );
  };
}

const row = memoized((line, wanted) => {
  const at = Math.max(0, line.text.length > SHOWN_CHARS_MAX ? line.text.toLowerCase().indexOf(wanted) - 200 : 0);
  const end = at + SHOWN_CHARS_MAX;
  const text = `${at ? "…" : ""}${line.text.slice(at, end)}${line.text.length > end ? "…" : ""}`;
  return h(
    "div",
    { key: line.key, class: line.stream },
    h("time", clock(line.at_utc)),
    h("span.replica", line.replica),
    h("span.text", marked(text, wanted)),
  );
});

function marked(text, wanted) {
  if (!wanted) return text;
  const parts = text.split(new RegExp(`(${wanted.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i"));
  const rest = parts.splice(2 * MARKS_MAX).join("");
  return [parts.map((part, position) => (position % 2 ? h("mark", part) : part)), rest];
}
