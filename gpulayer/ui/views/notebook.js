// The page of one's own JupyterLab: its state, its GPUs, and the buttons that open and stop it.

import { startEmpty, stopNotebook } from "../actions.js";
import { poll } from "../api.js";
import { actionButton } from "../dialog.js";
import { h } from "../dom.js";
import { live } from "../live.js";
import { pageUrl } from "../router.js";
import { hasRole } from "../session.js";
import { folded, hint } from "../widgets.js";
import { gpuBudgetNotice, pollAllowance } from "./allowance.js";
import { earlierCard } from "./earlier_notebook.js";
import { gpuChoice } from "./notebook_gpus.js";
import { moveButton, moveNotice } from "./notebook_move.js";
import { NotebookOpener, POLL_SECONDS, notebookError } from "./notebook_opener.js";
import { gpusText, isStopped, notebookState, plainState } from "./notebook_state.js";

const FULL_CLUSTER = "Not enough GPUs are free, so your notebook may wait in the queue. To start now, choose No GPU.";
const WAITS_FOR_FILES = ["files_lost", "files_unavailable", "awaits_host"];

/** The server's notes are written for the command line. Only the fact before a colon or a semicolon is for everybody. */
function noteBox(note, name) {
  const [fact] = note.split(/[:;] /);
  const plain = fact.replace(name, "your notebook").replace(" is parked ", " is stopped ");
  const text = `${plain.charAt(0).toUpperCase()}${plain.slice(1)}.`;
  return h("div.notice.warn", text, fact !== note && folded("Details", hint(note)));
}

/** Return the main button's label, and the sentence that says what it does. */
function mainAction(job, choice, isAwaited) {
  const gpus = gpusText(choice.gpus);
  if (job?.ready > 0 && choice.isChanged) {
    return ["Restart and open", `Restarts JupyterLab with ${gpus}. Your files stay, and running cells end.`];
  }
  if (!job || isStopped(job) || choice.isChanged) {
    const when = choice.mayWait ? " when there is room" : "";
    return ["Open notebook", `Starts JupyterLab with ${gpus}${when}, and opens it in this tab.`];
  }
  if (isAwaited) return ["Opening…", "It opens here when it is ready. If you leave this page, it still starts."];
  const isDue = job.state === "running";
  return ["Open notebook", isDue ? "Opens JupyterLab in this tab." : "Opens JupyterLab in this tab when it is ready."];
}

const waitLabel = (isWaiting) => (isWaiting ? "Waiting…" : "Wait");

const links = (job) =>
  h(
    "div.notebook-links",
    h("a", { href: pageUrl("jobs", job.id, "files") }, "Files"),
    h("a", { href: pageUrl("jobs", job.id, "logs") }, "Logs"),
  );

export function notebookView(signal) {
  if (!hasRole("submit")) return () => h("p.notice", "A notebook needs the role submit or user.");
  const own = poll(signal, "/v1/notebook", POLL_SECONDS);
  const allowance = pollAllowance(signal);
  const opener = new NotebookOpener(signal, (notebook) => (own.data = notebook));
  const edited = {};

  function otherButtons(job) {
    const openWithoutGpus = () => {
      Object.assign(edited, { gpus: 0, isTyped: false });
      opener.start({ gpus: 0 });
    };
    const cannotResume = job && isStopped(job) && job.gpus > 0 && allowance.data?.gpu_budget?.gpu_hours_left <= 0;
    // A notebook that runs keeps its GPUs and its kernels. Without GPUs, it would lose both.
    const isRunning = job?.ready > 0;
    const lacksBudget = !isRunning && (cannotResume || opener.lacksBudget(job));
    const isStillRunning = isRunning && (job.state === "updating" || opener.lacksBudget(job));
    const waitsForFiles = job?.replicas?.some?.((replica) => WAITS_FOR_FILES.includes(replica.reason?.code));
    return [
      waitsForFiles && actionButton(startEmpty(job)),
      lacksBudget && h("button", { type: "button", onclick: openWithoutGpus }, "Open without GPUs"),
      isStillRunning && h("button", { type: "button", onclick: () => opener.enter() }, "Open with the present GPUs"),
    ];
  }

  function form(notebook, job, choice) {
    const onsubmit = (event) => {
      event.preventDefault();
      opener.start(choice.body);
    };
    const [label, effect] = mainAction(job, choice, opener.awaited !== null);
    const isBusy = opener.isSent || (opener.awaited !== null && !choice.isChanged);
    const canMove = Boolean(job && notebook.move && !isStopped(job));
    // A move would end the kernels of a notebook that runs, so it is then only the second choice.
    const isMoveMain = canMove && !job.ready && !choice.isChanged;
    const openProps = { key: "open", type: "submit", class: !isMoveMain && "primary", "aria-busy": isBusy && "true" };
    const state = job ? notebookState(job, canMove) : plainState(notebook.id ? "Loading…" : "Not started yet");
    return h(
      "form.card",
      { onsubmit },
      h("section", { "aria-label": "Status" }, state, canMove && moveNotice(notebook, job)),
      notebook.notes.map((note) => noteBox(note, notebook.name)),
      choice.fields,
      (!job || isStopped(job)) && choice.mayWait && h("div.notice.warn", FULL_CLUSTER),
      gpuBudgetNotice(allowance.data),
      notebookError(opener.error ?? own.error),
      h(
        "div.notebook-actions",
        isMoveMain && moveButton(notebook, opener, true),
        h("button", openProps, isMoveMain ? waitLabel(isBusy) : label),
        job && !isStopped(job) && actionButton(stopNotebook(job)),
        canMove && !isMoveMain && moveButton(notebook, opener, false),
        otherButtons(job),
      ),
      hint(isMoveMain ? "If you wait instead, it starts on its own host once that is possible." : effect),
    );
  }

  return () => {
    const notebook = own.data;
    const title = h("h1", "Your notebook");
    if (!notebook || !live.overview) {
      return h("div.notebook", h("div.heading", title), notebookError(own.error) ?? h("p.empty", "Loading…"));
    }
    const job = opener.follow(notebook.id);
    const choice = gpuChoice(notebook, edited, allowance.data?.gpu_budget?.gpu_hours_left !== 0);
    return h(
      "div.notebook",
      h("div.heading", title, job && links(job)),
      h("p.muted", "A private JupyterLab. Your files stay when it stops or gets other GPUs."),
      form(notebook, job, choice),
      earlierCard(notebook, () => opener.startWithEarlier(choice.body, notebook.earlier), opener.isSent),
    );
  };
}
