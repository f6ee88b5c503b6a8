// Recognize a notebook, and say in plain words what it is doing. A `job` is its status, or its row in `live.jobs`.

import { h } from "../dom.js";
import { codeText, counted, number, visibleText } from "../format.js";
import { session } from "../session.js";
import { folded, hint } from "../widgets.js";
import { within } from "./job_outlook.js";

// They sound like faults, but only say that JupyterLab is loading.
const LOADING_REASONS = ["not_listening", "check_pending", "starting", "updating", "replaced", "draining"];
// Only an admin can act on it.
const ADMINS_WARNING = "cgroup_unavailable";
// That of optional/notebooks/rules.py, with the quotes of a list of jobs or without. Any other command is never hidden.
const COMMAND = /^sh -c '?exec "\$GPULAYER_WEIGHTS\/bin\/python" -I "\$GPULAYER_WEIGHTS\/notebook_server\.py"'?$/;
const READABLE_CHARS_MAX = 42;

/** Mirrors notebook_name() in model/serving/notebooks.py, apart from the digest at the end of some names. */
function hasNotebookName({ name, owner }) {
  const readable = (owner ?? "")
    .toLowerCase()
    .replace(/[^a-z0-9]+/g, "-")
    .replace(/^-|-$/g, "");
  return name === `notebook-${owner}` || name.startsWith(`notebook-${readable.slice(0, READABLE_CHARS_MAX)}--`);
}

/** This only chooses a view or a label. The server decides which job is a person's notebook. */
export function isNotebook(job) {
  if (job.kind !== "service" || !job.name.startsWith("notebook-") || !hasNotebookName(job)) return false;
  const command = job.command_line ?? job.command?.join(" ");
  // The role user does not see the commands of other people.
  return command ? COMMAND.test(command) : Boolean(job.gateway?.private && job.gateway.keep_prefix);
}

export const isOwnNotebook = (job) =>
  job.owner === session.caller?.name && job.ended_at_utc === null && isNotebook(job);
export const isReady = (job) => job.state === "running" && job.ready > 0;
export const isStopped = (job) => job.state === "parked";

export function gpusText(gpus) {
  if (gpus === 0) return "no GPU";
  if (gpus === 0.5) return "half a GPU";
  return gpus < 1 ? `${number(gpus * 100)}% of a GPU` : counted(gpus, "GPU");
}

// In a row, `replicas` is only a count.
const replicaOf = (job) => (Array.isArray(job.replicas) ? job.replicas[0] : undefined);
export const hostOf = (job) => replicaOf(job)?.node ?? job.node;
const headlineOf = (why) => why.headline || why.text || codeText(why.code);

/** Return the state's `tone` and `title`, perhaps a `note`, and the reason `why` if it has more to say. */
function stateOf(job, canMove) {
  const replica = replicaOf(job);
  const why = replica?.successor?.reason ?? replica?.reason ?? job.reason;
  const running = hostOf(job) ? `Running on ${hostOf(job)}` : "Running";
  if (job.ended_at_utc !== null) return { title: "Ended", why: job.reason };
  if (job.state === "stopping") return { tone: "busy", title: "Ending", why: job.reason };
  if (isStopped(job)) {
    // A reason of this form means that its owner has not stopped it herself.
    const [, cause] = /^stopped (because .*); its files are kept$/.exec(job.reason?.text ?? "") ?? [];
    return { title: "Stopped; your files are kept", note: cause && `It stopped ${cause}.` };
  }
  if (isReady(job)) {
    const warning = job.warning?.code === ADMINS_WARNING ? null : job.warning;
    const isUnconfirmed = warning?.code.startsWith("node_");
    const title = isUnconfirmed ? `Last seen running on ${hostOf(job)}` : `${running} with ${gpusText(job.gpus)}`;
    return warning ? { tone: "warn", title, note: `${headlineOf(warning)}.`, why: warning } : { tone: "good", title };
  }
  if (job.state === "updating" && job.ready > 0) {
    return { tone: "warn", title: running, note: `It is waiting to restart with ${gpusText(job.gpus)}.`, why };
  }
  if (why?.code === "fetching" && why.text.startsWith("installing")) {
    const note = "This happens once on each host, and can take a few minutes.";
    return { tone: "busy", title: "Installing JupyterLab", note, why };
  }
  const isLoading = !why || LOADING_REASONS.includes(why.code);
  const hasExited = job.state === "starting" && replica?.last_exit?.ended_by === "itself";
  const hasCrashed = hasExited || (job.crash_looping && job.state !== "waiting");
  if (hasCrashed) {
    const title = job.crash_looping ? "JupyterLab keeps crashing" : "JupyterLab has crashed";
    const output = replica?.last_lines.map(visibleText).join("\n");
    return { tone: "bad", title, note: "It is starting again, and your files are kept.", why, output };
  }
  if (isLoading) return { tone: "busy", title: "Starting JupyterLab" };
  const title = why.code === "gpu_hours_spent" ? "Waiting, because the GPU-hours are spent" : headlineOf(why);
  return { tone: "warn", title, note: !canMove && queueNote(job), why };
}

function queueNote({ outlook, expected_start_utc: expectedUtc }) {
  if (!outlook) return expectedUtc && ["It should start ", within(expectedUtc), "."];
  if (outlook.start === "now") return null;
  if (outlook.start === "never")
    return "It cannot start as things stand. The details say why, and your admin can help.";
  const start = outlook.start === "known" ? ["It should start ", within(outlook.start_by_utc), "."] : null;
  const place = `Place ${number(outlook.position)} of ${number(outlook.waiting)} in the queue. `;
  return [place, start ?? "Its start time is not known yet."];
}

/** A state that has nothing but a title. */
export const plainState = (title, tone) => h("p.notebook-title", { class: tone }, title);

/** The state as a line with a coloured dot. The scheduler's own words are one click away. */
export function notebookState(job, canMove = false) {
  const { tone, title, note, why, output } = stateOf(job, canMove);
  const isOwn = job.owner === session.caller?.name;
  const worded = (text) => (isOwn || typeof text !== "string" ? text : text.replace("your files", "its files"));
  return h(
    "div.notebook-state",
    h("div", { "aria-live": "polite" }, plainState(worded(title), tone)),
    note && h("p", worded(note)),
    why && folded("Details", h("p", why.text), hint(why.hint), output && h("pre", { tabindex: 0 }, output)),
  );
}
