// Show the cluster's list of problems (core/views/problems.py).

import { h } from "../dom.js";
import { live } from "../live.js";
import { badge, card, hint, jobLink, moreButton, nodeLink } from "../widgets.js";

const entryOf = (problem) => ({
  ...problem,
  tone: problem.severity === "error" ? "bad" : "warn",
  label: problem.code.replace(/^gpu_/, "GPU "),
  subject: problem.job ? jobLink(problem.job_id, problem.job) : nodeLink(problem.node),
});

export function entryList(title, entries, paging) {
  const item = (entry) =>
    h("li", badge(entry.label, entry.tone), entry.subject, h("div.reason", entry.text, hint(entry.hint)));
  return card(
    [title, h("span.count", entries.length)],
    h("ul.problems", entries.slice(0, paging.limit).map(item)),
    moreButton(paging, entries.length),
  );
}

export function problems(paging) {
  const found = live.overview.problems;
  if (!found) return h("p.notice", "Problems are listed once the leader is upgraded.");
  if (!found.length) return h("p.notice.good", "No problems.");
  return entryList("Problems", found.map(entryOf), paging);
}
