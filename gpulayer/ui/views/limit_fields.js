// The fields in which an admin types limits. Each holds a number, "unlimited", or nothing for the default.

import { h } from "../dom.js";
import { counted, number } from "../format.js";
import { live } from "../live.js";
import { GPUS } from "./budgets.js";

const FACTORS = { "": 1, k: 1e3, m: 1e6, b: 1e9 };
const DECIMAL = /^(\d+(?:\.\d+)?|\.\d+)()$/;
const AMOUNT = /^(\d+|\d+\.\d{1,3}(?=[kmb]))([kmb]?)$/;
const TEXT_LENGTH_MAX = 24;

export const textOf = (values, { key }) => (values[key] ?? "").trim();

/** Return { value } as POST /v1/policy takes it, or { problem }. */
function parseLimit(limit, typed) {
  const text = typed.toLowerCase();
  if (text === "" || text === "default") return { value: null };
  if (text === "unlimited") return { value: text };
  const [, digits, suffix] = (limit.isForGpus ? DECIMAL : AMOUNT).exec(text) ?? [];
  if (!digits) return { problem: `Enter a number such as ${limit.example}, or unlimited.` };
  const value = limit.isForGpus ? +digits : Math.round(digits * FACTORS[suffix]);
  if (value > limit.most) return { problem: `The most is ${number(limit.most)}.` };
  if (value === 0 && !limit.zero) return { problem: "The least is 1." };
  return { value };
}

export const areValid = (limits, values) => limits.every((each) => !parseLimit(each, textOf(values, each)).problem);

export const limitsBody = (limits, values) =>
  Object.fromEntries(limits.map((each) => [each.key, parseLimit(each, textOf(values, each)).value]));

export const limitOptions = (limits, values) =>
  limits.flatMap((each) => [each.option, textOf(values, each).toLowerCase() || "default"]);

/** Warn if the GPU limit that is being typed is below what a waiting job of these owners needs. */
export function blockedJobsNotice(owners, values) {
  const { value: limit } = parseLimit(GPUS, textOf(values, GPUS));
  if (typeof limit !== "number") return null;
  const named = new Set(owners);
  const blocked = live.jobs.filter((job) => job.state === "waiting" && named.has(job.owner) && job.gpus > limit);
  const whose = [...new Set(blocked.map((job) => job.owner))].join(", ");
  const text = `With this GPU limit, ${counted(blocked.length, "waiting job")} of ${whose} cannot start.`;
  return blocked.length > 0 && h("div.notice.warn", text);
}

export const defaultText = (value) => `Default: ${typeof value === "number" ? number(value) : "no limit"}`;

/** `note` stands below the field, unless its text needs an explanation. */
export function limitField(values, limit, { placeholder, note }) {
  const { value, problem } = parseLimit(limit, textOf(values, limit));
  const noteId = `note-${limit.key}`;
  const input = h("input", {
    id: limit.key,
    value: values[limit.key],
    placeholder,
    maxlength: TEXT_LENGTH_MAX,
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "none",
    "aria-invalid": problem && "true",
    "aria-describedby": noteId,
    oninput: (event) => (values[limit.key] = event.target.value),
  });
  const explanation = problem ?? (value === 0 ? limit.zero : note);
  return h(
    "div.field.limit",
    { key: limit.key },
    h("label", { for: limit.key }, limit.label),
    input,
    h("span.hint", { id: noteId, class: problem && "problem" }, explanation),
  );
}
