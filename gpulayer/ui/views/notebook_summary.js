// What a job's page shows of anybody's notebook, in place of the technical summary.

import { h } from "../dom.js";
import { duration, number } from "../format.js";
import { gpusOf, idleSecondsOf, live } from "../live.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { ago, card, facts, nodeLink } from "../widgets.js";
import { retentionOf } from "./job_cells.js";
import { gpusText, hostOf, isOwnNotebook, notebookState } from "./notebook_state.js";

function idleSecondsOfJob({ id }) {
  const heldOn = (node) => gpusOf(node).filter((gpu) => gpu.held_by.some((holder) => holder.job === id));
  const seconds = live.nodes.flatMap((node) => heldOn(node).map((gpu) => idleSecondsOf(node, gpu)));
  return seconds.length ? Math.min(...seconds) : 0;
}

/** `job` is the response of /v1/jobs/ID. */
export function notebookSummary(job) {
  const host = hostOf(job);
  const idleSeconds = idleSecondsOfJob(job);
  const mayOpen = isOwnNotebook(job) && hasRole("submit");
  return card(
    "Notebook",
    notebookState(job),
    facts({
      Owner: job.owner,
      GPUs: gpusText(job.gpus),
      Host: host && nodeLink(host),
      "GPUs idle for": idleSeconds > 0 && duration(idleSeconds),
      "GPU-hours used": job.gpu_hours >= 0.01 && number(job.gpu_hours),
      Created: ago(job.submitted_at_utc),
      Ended: job.ended_at_utc && ago(job.ended_at_utc),
      Files: job.ended_at_utc && retentionOf(job),
    }),
    mayOpen && h("div.notebook-actions", h("a.button.primary", { href: pageUrl("notebook") }, "Open or change it")),
  );
}
