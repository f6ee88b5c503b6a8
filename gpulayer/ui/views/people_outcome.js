// Change several people one after another, and report what happened to each.

import { h } from "../dom.js";
import { number, sentence } from "../format.js";
import { card } from "../widgets.js";

const NAMES_IN_TOAST_MAX = 5;

export const peopleCount = (count) => `${number(count)} ${count === 1 ? "person" : "people"}`;

/** Return the most common of some texts. In a tie, the least one wins that is not empty. */
export function mostCommon(texts) {
  const groups = [...Map.groupBy(texts.toSorted(), (text) => text).values()];
  groups.sort((a, b) => b.length - a.length || !a[0] - !b[0]);
  return groups[0]?.[0] ?? "";
}

/** Preview a change, with the people on whom it has the same effect in one line. */
export function effectList(label, people, effectOf) {
  const line = ([effect, some]) => h("li", h("b", `${effect}: `), some.map((each) => each.name).join(", "));
  const lines = [...Map.groupBy(people, effectOf)].map(line);
  return lines.length > 0 && h("ul.affected.scrolls", { tabindex: 0, "aria-label": label }, lines);
}

/** After such an error the request may have been carried out, and the next one would fail too. */
const isOutage = ({ status }) => !status || (status >= 500 && status !== 507);

export function failureText(error) {
  if (isOutage(error)) return `${error.message}. The change may still have been made.`;
  return [error.message, error.hint].filter(Boolean).join("; ");
}

/**
 * Call `change(name)` for each name, and return { results, failures }. A failure is { name, text }. As on the command
 * line, one person's refusal does not stop the others, but an unreachable cluster does.
 */
export async function changeEach(names, change, showProgress) {
  const results = [];
  const failures = [];
  for (const [position, name] of names.entries()) {
    showProgress(`${number(position + 1)} of ${number(names.length)}`);
    try {
      results.push({ name, response: await change(name) });
    } catch (error) {
      failures.push({ name, text: failureText(error) });
      if (!isOutage(error) && error.status !== 401) continue;
      const rest = names.slice(position + 1);
      failures.push(...rest.map((each) => ({ name: each, text: `Not tried, after the failure for ${name}.` })));
      break;
    }
  }
  return { results, failures };
}

/** Return a sentence such as "Suspended 2 of 3 people. It failed for bob". */
export function summaryOf(verb, changedCount, total, failures) {
  const summary = `${verb} ${changedCount === total ? "" : `${number(changedCount)} of `}${peopleCount(total)}`;
  if (!failures.length) return summary;
  const names = failures.slice(0, NAMES_IN_TOAST_MAX).map((each) => each.name);
  const more = failures.length > names.length ? ` and ${number(failures.length - names.length)} more` : "";
  return `${summary}. It failed for ${names.join(", ")}${more}`;
}

/** Put NAME in place of the person's name, so that the same remark about two people has the same text. */
const withoutName = ({ name, text }) => text.replace(/[\w.@-]+/g, (word) => (word === name ? "NAME" : word));

/** List remarks of the form { name, text }. People with the same remark share a line. */
export function remarkList(label, tone, remarks) {
  if (!remarks.length) return null;
  function line([, [first, ...others]]) {
    const alike =
      others.length > 0 && h("div", "The same holds for ", h("b", others.map((each) => each.name).join(", ")), ".");
    return h("li", h("b", first.name), ": ", sentence(first.text), alike);
  }
  const lines = [...Map.groupBy(remarks, withoutName)].map(line);
  return h("div.notice", { class: tone }, h("h3", label), h("ul.scrolls", { tabindex: 0, "aria-label": label }, lines));
}

export const reveal = (element) => element.scrollIntoView({ block: "center" });

export function outcomeCard({ summary, failures, notes }, close) {
  if (!failures.length && !notes.length) return null;
  return card(
    ["Result", h("div.buttons", h("button", { type: "button", onclick: close }, "Dismiss"))],
    h("p", { key: summary, after: reveal }, `${summary}.`),
    remarkList("Failed", "bad", failures),
    remarkList("Notes", "warn", notes),
  );
}
