// Where weights have come from, and which weights a job with --uses has got.

import { acceptWeights } from "../actions.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { visibleText } from "../format.js";
import { jobLink, muted, reason } from "../widgets.js";

export function weightSource({ job, name, task, path, git, notes, doubts }) {
  return h(
    "div",
    jobLink(job, task === null ? name : `${name}.${task}`, task),
    path && `:${visibleText(path)}`,
    git && muted(` commit ${git.commit.slice(0, 12)}${git.dirty ? " with uncommitted changes" : ""}`),
    doubts.map((text) => h("div", `Warning: ${visibleText(text)}`)),
    notes.map((text) => h("div", muted(visibleText(text)))),
  );
}

export function usedModel({ job, name, got }) {
  const revisions = got.map((each) =>
    h("div", muted(`got revision ${each.revision}`), each.weight_sources.map(weightSource)),
  );
  return h("div", jobLink(job, name), revisions);
}

export function updateNotice(job) {
  if (!job.missing_update) {
    return job.dropped_update && h("div.notice.warn", "The update was dropped: ", reason(job.dropped_update));
  }
  return h(
    "div.notice.warn",
    "Its update is missing, so it has its old weights: ",
    reason(job.missing_update.reason),
    h("div.buttons", actionButton(acceptWeights(job))),
  );
}
