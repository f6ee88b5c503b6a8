// Start one's own notebook, follow it until it is ready, and enter it. Its page and its card each have one opener.

import { jobPath, poll, request } from "../api.js";
import { h, redraw } from "../dom.js";
import { sentence } from "../format.js";
import { live } from "../live.js";
import { withWayHome } from "../router.js";
import { session } from "../session.js";
import { noteTabKey } from "../sign_out.js";
import { folded, hint } from "../widgets.js";
import { loadEarlier } from "./earlier_notebook.js";
import { isReady, isStopped } from "./notebook_state.js";

export const POLL_SECONDS = 2;
const HOURS_SPENT = "gpu_hours_spent";

export class NotebookOpener {
  /** The notebook as it was asked for, until it is ready. */
  awaited = null;
  isSent = false;
  error = null;
  #signal;
  #onAnswer;
  #followed = null;

  /** `onAnswer` gets the notebook, in the form of /v1/notebook, after each change. */
  constructor(signal, onAnswer = () => {}) {
    this.#signal = signal;
    this.#onAnswer = onAnswer;
  }

  /** Poll the awaited notebook, or else the job `id`, if any. Return its status, and enter it when that is due. */
  follow(id) {
    const job = this.#statusOf(this.awaited?.id ?? id);
    if (job && this.awaited) this.#enterIfReady(job);
    return job;
  }

  /** What `body` omits stays as it is, so {} resumes the notebook with its previous GPUs. */
  start(body) {
    this.#send(async () => this.#await(await request("POST", "/v1/notebook", { body })));
  }

  startWithEarlier(body, earlier) {
    this.#send(async () => {
      const started = await request("POST", "/v1/notebook", { body });
      await loadEarlier(started, earlier, this.#signal);
      // Only now may this tab enter the notebook.
      this.#await({ ...started, earlier: null });
    });
  }

  move(notebook) {
    this.#send(async () => {
      await request("POST", jobPath(notebook.id, "/move"), { body: { node: notebook.move.node } });
      this.#await({ ...notebook, move: null });
    });
  }

  // This tab goes there, because a browser opens a new one only while it handles a click.
  enter() {
    this.#send(async () => {
      const owner = session.caller.name;
      const { link, key_id: id } = await request("POST", "/v1/notebook/link", { body: {} });
      await noteTabKey(owner, id, link.match(/#([^&]+)/)[1]);
      if (!this.#signal.aborted) location.assign(withWayHome(link));
    });
  }

  lacksBudget(job) {
    return this.error?.code === HOURS_SPENT || job?.reason?.code === HOURS_SPENT;
  }

  #await(notebook) {
    this.awaited = notebook;
    this.#onAnswer(notebook);
    this.#statusOf(null); // forget the status from before the request
  }

  #statusOf(id = null) {
    if (this.#followed?.id !== id) {
      this.#followed?.stop.abort();
      const stop = new AbortController();
      const status = id && poll(AbortSignal.any([this.#signal, stop.signal]), jobPath(id), POLL_SECONDS);
      this.#followed = { id, stop, status };
    }
    this.#followed.status?.refreshOn(live.overview.jobs.get(id)?.fingerprint);
    return this.#followed.status?.data;
  }

  #enterIfReady(job) {
    if (job.rolled_back?.revision >= this.awaited.revision) {
      this.error = { message: "the change failed and was undone", hint: job.rolled_back.reason.text };
      this.awaited = null;
    } else if (isStopped(job) || job.ended_at_utc !== null) {
      this.awaited = null;
    } else if (isReady(job)) {
      this.enter();
    }
  }

  async #send(work) {
    if (this.isSent) return;
    this.isSent = true;
    this.awaited = this.error = null;
    try {
      await work();
    } catch (error) {
      this.error = error;
    }
    this.isSent = false;
    redraw();
  }
}

/** Like `errorBox`, but the hint is folded, because it is written for the command line. */
export function notebookError(error) {
  if (!error) return null;
  const isSpent = error.code === HOURS_SPENT;
  return h(
    "div.notice.bad",
    { role: "alert" },
    isSpent
      ? "You have no GPU-hours left, so the notebook cannot start with GPUs. Your files are kept."
      : sentence(error.message),
    (isSpent || error.hint) && folded("Details", isSpent && h("p", error.message), hint(error.hint)),
  );
}
