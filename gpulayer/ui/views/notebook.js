// Choose the GPUs of one's own JupyterLab, follow its start, and enter it.

import { stopModel } from "../actions.js";
import { jobPath, poll, request } from "../api.js";
import { actionButton } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { commandLine, visibleText } from "../format.js";
import { gpusOf, isUp, live } from "../live.js";
import { pageUrl } from "../router.js";
import { hasRole, session } from "../session.js";
import { card, equivalentCommand, errorBox, hint, jobBadge, reason } from "../widgets.js";
import { earlierCard, loadEarlier } from "./earlier_notebook.js";

const POLL_SECONDS = 2;
// They sound like faults, but only say that JupyterLab is loading.
const LOADING_REASONS = ["not_listening", "check_pending", "starting"];

/** This only chooses a label or a link. The server decides which job is the notebook. */
export const isOwnNotebook = (job) =>
  job.owner === session.caller?.name &&
  job.ended_at_utc === null &&
  job.name.startsWith("notebook-") &&
  (job.command_line ?? job.command?.join(" ") ?? "").includes("/notebook_server.py");

export function notebookButton() {
  const label = live.jobs.some(isOwnNotebook) ? "Your notebook" : "New notebook";
  return hasRole("submit") && h("a.button", { href: pageUrl("notebook") }, label);
}

const stop = (job) => ({
  ...stopModel(job),
  text: "It frees its GPUs, and keeps its files. Its kernels end, so save your work first.",
});

export function notebookView(signal) {
  if (!hasRole("submit")) return () => h("p.notice", "A notebook needs the role submit or user.");
  const own = poll(signal, "/v1/notebook", POLL_SECONDS);
  // The fields that the user has edited.
  const edited = {};
  let followed = null;
  // The notebook as it was asked for, until it is ready.
  let awaited = null;
  let isSent = false;
  let error = null;

  function statusOf(id) {
    if (followed?.id !== id) {
      followed?.stop.abort();
      const stop = new AbortController();
      followed = { id, stop, status: id && poll(AbortSignal.any([signal, stop.signal]), jobPath(id), POLL_SECONDS) };
    }
    followed.status?.refreshOn(live.overview.jobs.get(id)?.fingerprint);
    return followed.status?.data;
  }

  async function send(work) {
    if (isSent) return;
    isSent = true;
    awaited = error = null;
    try {
      await work();
    } catch (failure) {
      error = failure;
    }
    isSent = false;
    redraw();
  }

  async function start(body) {
    awaited = own.data = await request("POST", "/v1/notebook", { body });
    statusOf(null); // forget the status from before the request
  }

  async function startWithEarlier(body, earlier) {
    const started = await request("POST", "/v1/notebook", { body });
    await loadEarlier(started, earlier, signal);
    // Only now may this tab enter the notebook.
    awaited = own.data = { ...started, earlier: null };
    statusOf(null);
  }

  async function move(notebook) {
    await request("POST", jobPath(notebook.id, "/move"), { body: { node: notebook.move.node } });
    awaited = own.data = { ...notebook, move: null };
    statusOf(null);
  }

  function moveOffer(notebook) {
    if (!notebook.move) return null;
    const { node, text } = notebook.move;
    const onclick = () => send(() => move(notebook));
    return [
      h("div.notice.warn", hint(text)),
      equivalentCommand(commandLine(["gpulayer", "job", "move", notebook.name, node])),
      h("div.buttons", h("button.primary", { onclick }, `Move to ${node}`)),
    ];
  }

  // This tab goes there, because a browser opens a new one only while it handles a click.
  async function enter() {
    const { link } = await request("POST", "/v1/notebook/link", { body: {} });
    if (!signal.aborted) location.assign(link);
  }

  function enterIfReady(job) {
    if (job.rolled_back?.revision >= awaited.revision) {
      error = { message: `the change failed and was undone: ${job.rolled_back.reason.text}` };
      awaited = null;
    } else if (job.state === "parked" || job.ended_at_utc !== null) {
      awaited = null;
    } else if (job.state === "running" && job.ready > 0) {
      send(enter);
    }
  }

  function form(notebook, job) {
    const devices = live.nodes.filter(isUp).flatMap(gpusOf);
    const gpus = edited.gpus ?? String(notebook.id ? notebook.gpus : Math.min(1, devices.length));
    const present = notebook.gpu_model.join(", ");
    const model = +gpus ? (edited.model ?? present) : "";
    const models = new Set(["", present, ...devices.map((gpu) => gpu.model)]);
    const free = devices.filter((gpu) => gpu.share_free === 1);
    const restarts = job?.ready > 0 && (+gpus !== notebook.gpus || model !== present);

    const body = { gpus: +gpus };
    const command = ["gpulayer", "notebook", "--gpus", gpus || "N"];
    if (model !== present) {
      body.gpu_model = model ? [model] : [];
      command.push("--gpu-model", model);
    }
    const onsubmit = (event) => {
      event.preventDefault();
      send(() => start(body));
    };
    const lacksBudget = error?.code === "gpu_hours_spent" || job?.reason?.code === "gpu_hours_spent";
    const openWithoutGpus = () => {
      edited.gpus = "0";
      send(() => start({ gpus: 0 }));
    };
    const oninput = (event) => (edited.gpus = event.target.value);
    const onchange = (event) => (edited.model = event.target.value);
    const options = [...models].map((value) => h("option", { key: value, value }, value || "Any"));
    const offer = earlierCard(notebook, () => send(() => startWithEarlier(body, notebook.earlier)), isSent);
    const fields = h(
      "form.card",
      { onsubmit, key: "fields" },
      h("p", "A private JupyterLab. It keeps your files when it stops, and when you choose other GPUs."),
      h(
        "div.fields",
        h(
          "label.field",
          "GPUs",
          h("input", { type: "number", min: 0, step: "any", required: true, value: gpus, oninput }),
        ),
        h("label.field", "GPU model", h("select", { value: model, disabled: !+gpus, onchange }, options)),
      ),
      hint(`Free GPUs: ${free.length} of ${devices.length}. Enter 0.5 to share one, or 0 for none.`),
      equivalentCommand(commandLine(command)),
      notebook.notes.map((text) => h("div.notice.warn", hint(text))),
      restarts && h("div.notice.warn", "Other GPUs restart the notebook. Its files stay, and its kernels end."),
      errorBox(error ?? own.error),
      h(
        "div.buttons",
        h(
          "button.primary",
          { type: "submit", "aria-busy": isSent && "true" },
          restarts ? "Restart and open" : "Open notebook",
        ),
        lacksBudget && h("button", { type: "button", onclick: openWithoutGpus }, "Open without GPUs"),
      ),
    );
    return [fields, offer];
  }

  function progress(job) {
    if (job.state === "running") return null;
    if (job.state === "parked") return card("Status", reason({ ...job.reason, hint: "Open it to start it again." }));
    const [replica] = job.replicas;
    const why = replica?.successor?.reason ?? replica?.reason ?? job.reason;
    const hasFailed = replica?.last_exit?.ended_by === "itself";
    const isStillRunning = job.state === "updating" && job.ready > 0;
    return card(
      "Status",
      !why || LOADING_REASONS.includes(why.code) ? h("p", "JupyterLab is starting.") : reason(why),
      hasFailed && h("pre", replica.last_lines.map(visibleText).join("\n")),
      moveOffer(own.data),
      awaited && hint("It opens here when it is ready. If you leave this page, it still starts."),
      isStillRunning && h("div.buttons", h("button", { onclick: () => send(enter) }, "Open with the present GPUs")),
    );
  }

  return () => {
    const notebook = own.data;
    if (!notebook || !live.overview) return [h("h1", "Notebook"), errorBox(own.error) ?? h("p.empty", "Loading…")];
    const job = statusOf(awaited?.id ?? notebook.id);
    if (job && awaited) enterIfReady(job);
    const buttons = job && [
      h("a.button", { href: pageUrl("jobs", job.id) }, "Job"),
      job.state !== "parked" && actionButton(stop(job)),
    ];
    return [
      h("div.heading", h("h1", job?.name ?? "New notebook"), job && [jobBadge(job), h("div.buttons", buttons)]),
      job && progress(job),
      h("div.columns", { key: "form" }, form(notebook, job)),
    ];
  };
}
