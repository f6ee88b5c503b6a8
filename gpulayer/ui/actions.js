// The changes that a user can make to a job or a node. Each is confirmed in the dialog of dialog.js.

import { jobPath, nodePath, request } from "./api.js";
import { affectedList } from "./dialog.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { pageUrl } from "./router.js";
import { isOwn } from "./session.js";

const nameOf = (each) => each.name;
const verbToScale = (job) => (job.state === "parked" ? "Start" : "Scale");
const initialCount = (job, count) => String(count || job.resume_replicas || 1);

export const scale = (job, count) => ({
  label: verbToScale(job),
  role: "submit",
  job,
  title: `${verbToScale(job)} ${job.name}`,
  text:
    (job.autoscaling
      ? `Autoscaling continues, from ${job.autoscaling.min_replicas} to ${job.autoscaling.max_replicas} replicas. `
      : "The replicas that stay are not restarted. ") + "0 stops the service: requests fail until you start it.",
  field: { label: "Replicas", value: initialCount(job, count), min: 0, required: true },
  isDestructive: (value) => +value < (count || 1),
  command: (value = initialCount(job, count)) => ["job", "scale", job.name, value || "N"],
  path: jobPath(job.id, "/scale"),
  body: (value) => ({ replicas: +value }),
  result: ({ replicas }) =>
    replicas ? `Scaling ${job.name} to ${counted(replicas, "replica")}` : `Stopped ${job.name}`,
});

/** The preview of an action after which a model no longer answers. */
function routesTo(job) {
  const text = "These routes lead to it. Their requests then go to their other targets, or fail:";
  const describe = ({ routes }) => affectedList(text, routes.map(nameOf));
  return job.gateway?.models.length ? { load: () => request("GET", `/v1/routes?job=${job.id}`), describe } : undefined;
}

export const stop = (job) => ({
  label: "Stop",
  isDangerous: true,
  role: "submit",
  job,
  title: `Stop ${job.name}?`,
  text: "It frees its GPUs, and keeps its settings and keys. Requests fail or go to a fallback until you start it.",
  preview: routesTo(job),
  isDestructive: () => true,
  command: () => ["job", "scale", job.name, "0"],
  path: jobPath(job.id, "/scale"),
  body: () => ({ replicas: 0 }),
  result: () => `Stopped ${job.name}`,
});

export function stopNotebook(job) {
  const name = isOwn(job) ? "your notebook" : `${job.owner}'s notebook`;
  return {
    ...stop(job),
    title: `Stop ${name}?`,
    text: "It frees its GPUs, and keeps its files. Running cells end, and what they have not saved is lost.",
    result: () => `Stopped ${name}`,
  };
}

export const startEmpty = (job) => ({
  label: "Start empty",
  role: "submit",
  job,
  title: "Start your notebook without its files?",
  text: "It gets an empty directory. If you wait instead, it starts with your files as soon as they are back.",
  isDestructive: () => true,
  command: () => ["job", "move", job.name, "--empty"],
  path: jobPath(job.id, "/move"),
  body: () => ({ empty: true }),
  result: () => "Starting your notebook in an empty directory",
});

export const start = (job) => scale(job, 0);

export const restart = (job, index) => {
  const name = index === undefined ? job.name : `${job.name}.${index}`;
  return {
    label: "Restart",
    role: "submit",
    job,
    title: `Restart ${name}?`,
    text:
      index === undefined
        ? "All replicas restart at once on their nodes. The service is unavailable until one is ready again."
        : job.replicas.some((replica) => replica.rank)
          ? "Every rank of its group restarts on its node."
          : "The replica restarts on its node.",
    isDestructive: () => true,
    command: () => ["job", "restart", name],
    path: jobPath(job.id, "/restart"),
    body: () => (index === undefined ? {} : { replicas: [index] }),
    result: (response) => [`Restarting ${name}`, ...(response.skipped ?? [])].join("; "),
  };
};

// A job's row in the overview does not name the revision.
const revisionText = (revision) => (revision ? `revision ${revision}` : "its previous revision");

export const rollBack = (job, to) => ({
  label: "Roll back",
  role: "submit",
  job,
  title: `Roll ${job.name} back to ${revisionText(to ?? job.rollback_target)}?`,
  text: "The replicas that run another revision are replaced one at a time. Access is never widened.",
  isDestructive: () => true,
  command: () => ["job", "rollback", job.name, ...(to ? ["--to", String(to)] : [])],
  path: jobPath(job.id, "/rollback"),
  body: () => (to ? { to } : {}),
  result: rollbackResult,
  notes: (response) => [response.outage ?? [], response.rollback?.notes ?? []].flat(),
});

export const promote = (job) => ({
  label: "Promote",
  role: "submit",
  job,
  title: `Promote revision ${job.revision} of ${job.name}?`,
  text: "The other replicas are replaced too. If one of them fails, the whole service is rolled back.",
  command: () => ["job", "promote", job.name],
  path: jobPath(job.id, "/promote"),
  body: () => ({ revision: job.revision }),
  result: (response) => `Promoting revision ${response.revision} of ${job.name}`,
});

export const restoreWeights = (job, revision) => ({
  ...rollBack(job),
  label: "Restore weights",
  title: `Return ${job.name} to its earlier weights?`,
  text: `This restores all of revision ${revision}, but keeps the current access and scaling.`,
  command: () => ["job", "rollback", job.name, "--weights", "--to", String(revision)],
  body: () => ({ weights: true, to: revision }),
});

function rollbackResult({ name, revision, was }) {
  return revision === was ? `${name} keeps revision ${revision}` : `Rolling ${name} back, as revision ${revision}`;
}

export const acceptWeights = (job) => ({
  label: "Keep the old weights",
  role: "submit",
  job,
  title: `Keep the old weights of ${job.name}?`,
  text: "Jobs can then use it again without a warning, and a rerun of its training no longer updates it.",
  command: () => ["model", "accept", job.name],
  path: jobPath(job.id, "/accept-weights"),
  body: () => ({}),
  result: (response) => `${job.name} keeps revision ${response.revision}`,
});

export const cancel = (job) => ({
  label: "Cancel job",
  isDangerous: true,
  role: "submit",
  job,
  title: `Cancel ${job.name}?`,
  text: "It stops permanently. This cannot be undone.",
  preview: routesTo(job),
  isDestructive: () => true,
  command: () => ["job", "cancel", job.name],
  path: jobPath(job.id, "/cancel"),
  result: ({ files_kept_days: days }) => `Cancelled ${job.name}${days ? `. Its files are kept for ${days} days` : ""}`,
});

/** Without `index`, the dialog asks for the task. */
export function stopTask(job, index) {
  const taskOf = (value) => index ?? value;
  return {
    label: index === undefined ? "Stop a task" : "Stop",
    confirmation: "Stop task",
    isDangerous: true,
    role: "submit",
    job,
    title: index === undefined ? `Stop a task of ${job.name}` : `Stop task ${index} of ${job.name}?`,
    text: "The task is cancelled, whether it runs or waits, and is not retried. The other tasks go on.",
    field: index === undefined ? { label: "Task", value: "", min: 0, required: true } : undefined,
    isDestructive: () => true,
    command: (value) => ["job", "stop", `${job.id}.${taskOf(value) === "" ? "N" : taskOf(value)}`],
    path: jobPath(job.id, "/stop"),
    body: (value) => ({ replica: +taskOf(value) }),
    result: ({ stopped }) => `Stopped task ${stopped[0]} of ${job.name}`,
  };
}

export const kill = (job) => ({
  label: "Kill now",
  role: "submit",
  job,
  title: `Kill ${job.name}?`,
  text: "Its processes get SIGKILL at once, and cannot save their state.",
  isDestructive: () => true,
  command: () => ["job", "cancel", "--force", job.name],
  path: jobPath(job.id, "/cancel"),
  body: () => ({ force: true }),
  result: () => `Killed ${job.name}`,
});

export const resume = (job) => ({
  label: "Resume",
  role: "submit",
  job,
  title: `Resume ${job.name}`,
  text:
    "This submits a new job with the same specification, which " +
    (job.stateful ? "starts with a copy of this job's files." : "continues from this job's checkpoint."),
  command: () => ["job", "rerun", job.id, "--resume"],
  path: jobPath(job.id, "/rerun"),
  body: () => ({ resume: true }),
  result: (response) => `Submitted ${response.name}`,
  next: (response) => pageUrl("jobs", response.id),
});

export const rerun = (job, failed = false) => ({
  label: failed ? "Rerun unfinished tasks" : "Rerun",
  role: "submit",
  job,
  title: `Run ${job.name} again`,
  text: `This submits a new job with the same specification${failed ? ", for the tasks that did not succeed" : ""}.`,
  command: () => ["job", "rerun", job.id, ...(failed ? ["--failed"] : [])],
  path: jobPath(job.id, "/rerun"),
  body: () => ({ failed }),
  result: (response) => `Submitted ${response.name}`,
  next: (response) => pageUrl("jobs", response.id),
});

export const keep = (job, kept) => ({
  label: kept ? "Keep results" : "Release results",
  role: "submit",
  job,
  title: kept ? `Keep the results of ${job.name}` : `Release the results of ${job.name}?`,
  text: kept
    ? "The job, its files and its logs stay until you release them."
    : "A prune or a retention period may then delete them.",
  isDestructive: () => !kept,
  command: () => ["job", "keep", job.id, ...(kept ? [] : ["--release"])],
  path: jobPath(job.id, "/keep"),
  body: () => ({ kept }),
  result: () => `${kept ? "Keeping" : "Released"} the results of ${job.name}`,
});

export const cordon = (node) => ({
  label: "Cordon",
  role: "admin",
  title: `Cordon ${node.name}`,
  text: "No new job or replica starts on this node. Those that run there keep running.",
  command: () => ["node", "cordon", node.name],
  path: nodePath(node.id, "/cordon"),
  result: () => `Cordoned ${node.name}`,
});

export const uncordon = (node) => ({
  label: "Uncordon",
  role: "admin",
  title: `Uncordon ${node.name}`,
  text: "Replicas can be placed on this node again, and a drain ends.",
  command: () => ["node", "uncordon", node.name],
  path: nodePath(node.id, "/uncordon"),
  result: () => `Uncordoned ${node.name}`,
});

const STOPPING = { stays_down: "Stops and stays down:", restarts: "Stops, and starts again elsewhere:" };
const RUNNING = { stays: "Has nowhere to go now:", moves: "Moves:", finishes: "Finishes here:" };
const AT_DEADLINE = "At the deadline, what still runs here is stopped and queued. A batch job then starts over.";

function drainEffects({ effects, stops_at_utc: earlierDeadline }, minutes) {
  if (!effects.length) return h("p", "Nothing runs here.");
  const lineOf = ({ name, replica, text }) => [h("strong", `${name}.${replica}`), ` ${text}`];
  const listOf = ([kind, title]) => affectedList(title, effects.filter((each) => each.effect === kind).map(lineOf));
  const hasDeadline = Boolean(minutes || earlierDeadline);
  return [
    Object.entries({ ...STOPPING, ...RUNNING }).map(listOf),
    hasDeadline && effects.some((each) => each.effect in RUNNING) && h("p.notice.warn", AT_DEADLINE),
  ];
}

export const drain = (node) => ({
  label: "Drain",
  isDangerous: true,
  role: "admin",
  title: `Drain ${node.name}?`,
  text: "Nothing new starts on this node until you uncordon it.",
  preview: { load: () => request("GET", nodePath(node.id, "/drain?effects=1")), describe: drainEffects },
  field: { label: "Deadline in minutes (optional)", value: "", min: 0 },
  isDestructive: () => true,
  command: (value) => ["node", "drain", node.name, ...(value ? ["--deadline", `${+value}m`] : [])],
  path: nodePath(node.id, "/drain"),
  body: (value) => (value ? { deadline_seconds: value * 60 } : {}),
  result: () => `Draining ${node.name}`,
});
