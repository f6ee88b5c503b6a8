// Write CSV whose text stays text when a spreadsheet opens it. The rules are those of cli/spreadsheet.py.

import { download } from "./download.js";

const MONTH =
  "jan(?:uary?)?|feb(?:ruary?)?|mar(?:ch|s)?|apr(?:il)?|ma[yi]|jun[ei]?|jul[yi]?|aug(?:ust)?|sep(?:t|tember)?" +
  "|o[ck]t(?:ober)?|nov(?:ember)?|de[cz](?:ember)?";
const SPECIAL_START = /^[-=+@\uff1d\uff0b\uff0d\uff20#'" \\]/;
const CONSTANT = /^(?:true|false|inf|infinity|nan) *$/i;
const NUMERIC_SIGN = String.raw`[-+/.,:()%' $\u00a2-\u00a5\u20a0-\u20bf\u5e74\u6708\u65e5]`;
const NUMERIC_PART = String.raw`${NUMERIC_SIGN}|${MONTH}|(?<=\p{Nd})[et](?=[-+]?\p{Nd})|[ap]m?$`;
const NUMERIC = new RegExp(String.raw`^(?=\P{Nd}*\p{Nd})(?:\p{Nd}|${NUMERIC_PART})+$`, "iu");
const AFTER_SEMICOLON = /;(?=[ "]*[-=+@\uff1d\uff0b\uff0d\uff20])/g;
const TRUTH_VALUES = ["true", "false"];
const UNPRINTABLE = /(?! )[\p{C}\p{Z}]/gu;
const SHORT_ESCAPES = { "\t": "\\t", "\n": "\\n", "\r": "\\r" };

function escape(char) {
  const hex = char.codePointAt(0).toString(16);
  const [prefix, digits] = hex.length > 4 ? ["\\U", 8] : hex.length > 2 ? ["\\u", 4] : ["\\x", 2];
  return SHORT_ESCAPES[char] ?? prefix + hex.padStart(digits, "0");
}

function cell(value, isExact) {
  if (typeof value === "number") return isExact || Number.isInteger(value) ? String(value) : value.toFixed(9);
  const text = (value ?? "").replace(UNPRINTABLE, escape).replace(AFTER_SEMICOLON, ";'");
  if (isExact && TRUTH_VALUES.includes(text)) return `"${text}"`;
  const isInterpreted = [SPECIAL_START, CONSTANT, NUMERIC].some((pattern) => pattern.test(text));
  return `"${isInterpreted ? "'" : ""}${text.replaceAll('"', '""')}"`;
}

export const csvLine = (cells, { isExact } = {}) => `${cells.map((value) => cell(value, isExact)).join(",")}\r\n`;

export const downloadCsv = (name, rows, options) =>
  download(
    name,
    new Blob(
      rows.map((row) => csvLine(row, options)),
      { type: "text/csv" },
    ),
  );
