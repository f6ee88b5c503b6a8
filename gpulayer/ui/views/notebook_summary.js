// What a job's page shows of anybody's notebook, in place of the technical summary.

import { h } from "../dom.js";
import { number } from "../format.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { ago, card, facts, nodeLink } from "../widgets.js";
import { gpusText, hostOf, isOwnNotebook, notebookState } from "./notebook_state.js";

/** `job` is the response of /v1/jobs/ID. */
export function notebookSummary(job) {
  const host = hostOf(job);
  const mayOpen = isOwnNotebook(job) && hasRole("submit");
  return card(
    "Notebook",
    notebookState(job),
    facts({
      Owner: job.owner,
      GPUs: gpusText(job.gpus),
      Host: host && nodeLink(host),
      "GPU-hours used": job.gpu_hours >= 0.01 && number(job.gpu_hours),
      Created: ago(job.submitted_at_utc),
      Ended: job.ended_at_utc && ago(job.ended_at_utc),
    }),
    mayOpen && h("div.notebook-actions", h("a.button.primary", { href: pageUrl("notebook") }, "Open or change it")),
  );
}
