// One's own notebook on the home page: its state, and the buttons that open and stop it.

import { stopNotebook } from "../actions.js";
import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { knowsJobs, live } from "../live.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { card, hint } from "../widgets.js";
import { moveButton, moveNotice } from "./notebook_move.js";
import { NotebookOpener, POLL_SECONDS, notebookError } from "./notebook_opener.js";
import { gpusText, isOwnNotebook, isStopped, notebookState, plainState } from "./notebook_state.js";

/** Return a function that describes the card. It polls only while the notebook waits or is being opened. */
export function notebookCard(signal) {
  const opener = new NotebookOpener(signal);
  let waiting = null;

  /** Return the response of /v1/notebook if the notebook waits and could move. */
  function movable(job) {
    if (job.state !== "waiting") {
      waiting?.stop.abort();
      waiting = null;
    } else if (!waiting) {
      const stop = new AbortController();
      waiting = { stop, own: poll(AbortSignal.any([signal, stop.signal]), "/v1/notebook", POLL_SECONDS) };
    }
    return waiting?.own.data?.move ? waiting.own.data : null;
  }

  /** Return the button's label, the sentence that says what it does, and its handler. */
  function actionFor(job) {
    const resume = () => opener.start({});
    if (opener.lacksBudget(job) && !job.ready) {
      return ["Open without GPUs", "Starts JupyterLab with your files and no GPU.", () => opener.start({ gpus: 0 })];
    }
    if (opener.awaited) return ["Opening…", "It opens here when it is ready.", null];
    if (job.ready > 0) return ["Open notebook", "Opens JupyterLab in this tab.", () => opener.enter()];
    if (isStopped(job)) return ["Open notebook", `Starts it with ${gpusText(job.gpus)}, and opens it here.`, resume];
    return ["Open notebook", "Opens JupyterLab in this tab when it is ready.", resume];
  }

  function content(job) {
    const [label, effect, onclick] = actionFor(job);
    const toMove = movable(job);
    const isBusy = opener.isSent || !onclick;
    return [
      notebookState(job, Boolean(toMove)),
      toMove && moveNotice(toMove, job),
      notebookError(opener.error),
      !toMove && hint(effect),
      h(
        "div.notebook-actions",
        toMove
          ? moveButton(toMove, opener, true)
          : h("button.primary", { onclick, "aria-busy": isBusy && "true" }, label),
        !isStopped(job) && actionButton(stopNotebook(job)),
        h("a", { href: pageUrl("notebook") }, "Settings"),
      ),
    ];
  }

  const offer = () => [
    plainState("You have no notebook yet"),
    hint("A notebook is your private JupyterLab. You choose its GPUs on the next page."),
    h("div.notebook-actions", h("a.button.primary", { href: pageUrl("notebook") }, "New notebook")),
  ];

  return () => {
    if (!hasRole("submit") || !live.overview) return null;
    if (!knowsJobs()) return card("Your notebook", plainState("Its state is not known right now"));
    const row = live.jobs.find(isOwnNotebook);
    // Only the status has the place in the queue.
    const job = opener.follow(row?.state === "waiting" ? row.id : null) ?? row;
    return card("Your notebook", job ? content(job) : offer());
  };
}

/** The way to the notebook for a page without its card. */
export function notebookButton() {
  const label = live.jobs.some(isOwnNotebook) ? "Your notebook" : "New notebook";
  return hasRole("submit") && h("a.button", { href: pageUrl("notebook") }, label);
}
