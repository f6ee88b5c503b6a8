// Read a pasted class list. The rules are those of files/people_list.py, for `gpulayer token create --user @FILE`.
//
// A line has a name, and then `same` if the cluster already knows that very person. A name is never corrected.

export const CLASS_MAX = 1000;
const SAME = "same";
const NAME = /^[A-Za-z_][A-Za-z0-9_.@-]{0,63}$/;
const HEADER = /^(names?|users?|username|login|person|people|students?|e-?mail)$/i;
const SEPARATORS = /[\s,;]+/;
// A # inside a word starts no comment, or `ann#2` would become `ann`.
const COMMENT = /(^|[\s,;])"?#.*/s;

export const namesIn = (lines) => lines.filter((line) => line.name).map((line) => line.name);
/** Only single sign-on gives out such a name. */
export const isSignInName = (name) => name.endsWith("@sso");
/** Takes a row of /v1/people. A linked person signs in under an ordinary name. */
export const signsIn = (person) => person?.ways_in.includes("sign-in");

function cellsOf(line) {
  const cells = line.replace(COMMENT, "").split(SEPARATORS);
  return cells.map((cell) => cell.replace(/^["']+|["']+$/g, "")).filter(Boolean);
}

function problemOf([name, ...rest]) {
  if (name.toLowerCase() === SAME) return `The name is missing before "${SAME}".`;
  const hasOnlyName = rest.length === 0 || rest.join(" ").toLowerCase() === SAME;
  if (!hasOnlyName) return "Several words or columns. Put one login name on each line.";
  // The names are checked in a URL, where a secret must not be.
  if (name.startsWith("gpl_")) return "This is a token, not a name.";
  if (!NAME.test(name)) return "A name has up to 64 ASCII letters, digits and _.@- and begins with a letter or _.";
  return null;
}

/** Return the lines that are not empty. Each has `number` and `text`, and `isHeader`, a `problem`, or a `name` and `isSame`. */
export function readClassList(pasted) {
  const lines = [];
  const numberByName = new Map();
  for (const [index, raw] of pasted
    .replace(/\x1a$/, "")
    .split(/\r\n?|\n/)
    .entries()) {
    const cells = cellsOf(raw);
    const isExcelsSeparator = cells.length === 1 && cells[0] === "sep=";
    if (!cells.length || isExcelsSeparator) continue;
    const line = { number: index + 1, text: raw.trim() };
    const [name, mark] = cells;
    const earlier = numberByName.get(name.toLowerCase());
    const problem = problemOf(cells) ?? (earlier && `Listed twice, first on line ${earlier}.`);
    if (!lines.length && HEADER.test(name)) {
      lines.push({ ...line, isHeader: true });
    } else if (problem) {
      lines.push({ ...line, problem });
    } else {
      lines.push({ ...line, name, isSame: mark !== undefined });
      numberByName.set(name.toLowerCase(), line.number);
    }
  }
  return lines;
}
