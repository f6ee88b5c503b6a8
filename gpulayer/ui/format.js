// Format numbers, times and commands as text.

export const NONE = "–";
const NUMBER = new Intl.NumberFormat("en");

export function number(value) {
  if (value == null) return NONE;
  const digits = Math.abs(value) >= 100 ? 0 : Math.abs(value) >= 10 ? 1 : 2;
  return NUMBER.format(+value.toFixed(digits));
}

export const gpuCount = (value) => NUMBER.format(+value.toFixed(2));
export const percent = (value) => (value == null ? NONE : `${Math.round(value)}%`);
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
/** Capitalize a message, unless it may begin with a name. */
export const sentence = (text) =>
  text.replace(/^(?=(the|this|there|no|cannot|fits|would) )./, (first) => first.toUpperCase());
export const codeText = (code) =>
  code.replaceAll("_", " ").replace(/\b([cg]pu)(?=s?\b)/g, (name) => name.toUpperCase());

const ORDINALS = new Intl.PluralRules("en", { type: "ordinal" });
const SUFFIXES = { one: "st", two: "nd", few: "rd", other: "th" };
export const ordinal = (value) => number(value) + SUFFIXES[ORDINALS.select(value)];

export function size(mib) {
  if (mib == null) return NONE;
  if (mib >= 1024 * 1024) return `${number(mib / 1024 / 1024)} TiB`;
  return mib >= 1024 ? `${number(mib / 1024)} GiB` : `${Math.round(mib)} MiB`;
}

export function fileSize(bytes) {
  if (bytes < 1024) return `${bytes} B`;
  if (bytes < 2 ** 20) return `${number(bytes / 1024)} KiB`;
  return bytes < 2 ** 30 ? `${number(bytes / 2 ** 20)} MiB` : size(bytes / 2 ** 20);
}

export function latency(seconds) {
  if (seconds == null) return NONE;
  return seconds < 1 ? `${number(seconds * 1000)} ms` : `${number(seconds)} s`;
}

export function duration(seconds) {
  const whole = (unit) => Math.floor(Math.max(0, seconds) / unit);
  if (seconds < 60) return `${whole(1)}s`;
  if (seconds < 3600) return `${whole(60)}m`;
  return seconds < 86400 ? `${whole(3600)}h ${whole(60) % 60}m` : `${whole(86400)}d ${whole(3600) % 24}h`;
}

/** Like `duration`, but precise enough to compare two runs. */
export function exactDuration(seconds) {
  if (seconds < 10) return `${number(Math.max(0, seconds))}s`;
  if (seconds < 60 || seconds >= 3600) return duration(seconds);
  return `${duration(seconds)} ${duration(seconds % 60)}`;
}

const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const CALENDAR = { day: "numeric", month: "short", year: "numeric" };
const DATE = new Intl.DateTimeFormat("en-GB", {
  ...CALENDAR,
  hour: "2-digit",
  minute: "2-digit",
  timeZoneName: "short",
});
const LOCAL_DAY = new Intl.DateTimeFormat("en-GB", CALENDAR);
export const localDay = (utc) => LOCAL_DAY.format(utc * 1000);
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "long", timeZone: "UTC" });
/** Budgets renew by UTC. */
export const day = (utc) => DAY.format(utc * 1000);
export const clock = (utc) => CLOCK.format(utc * 1000);
export const date = (utc) => DATE.format(utc * 1000);

const ESCAPE_SEQUENCE = /\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\))/g;

/** Return what a terminal would show of a line: no colours, and only the last state of a progress bar. */
export const visibleText = (text) =>
  text
    .replace(ESCAPE_SEQUENCE, "")
    .split("\r")
    .findLast((part) => part.trim()) ?? "";

export const isPlainWord = (word) => /^[\w@%+=:,./-]+$/.test(word);

/** Join words into a command line for a POSIX shell. */
export function commandLine(argv) {
  return argv.map((word) => (isPlainWord(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
}

const WORD = /(?:[^\s'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+/gs;
const QUOTED = /\\(.)|'([^']*)'|"((?:[^"\\]|\\.)*)"/gs;

/** Split a line into words as a POSIX shell does, without any expansion. Return null if a quote is not closed. */
export function wordsOf(line) {
  if (line.replace(WORD, "").trim()) return null;
  const unquoted = (_, char, single, double) => char ?? single ?? double.replace(/\\(["\\$`])/g, "$1");
  return (line.match(WORD) ?? []).map((word) => word.replace(QUOTED, unquoted));
}
