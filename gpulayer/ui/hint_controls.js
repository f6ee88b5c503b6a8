// Turn the commands in the daemon's hints into the buttons and links that do the same on this page.

import { cancel, drain, kill, promote, restart, rollBack, start, stop, uncordon } from "./actions.js";
import { actionButton } from "./dialog.js";
import { h } from "./dom.js";
import { live } from "./live.js";
import { pageUrl } from "./router.js";
import { hasRole } from "./session.js";

// A command is in backquotes, or else it ends its clause.
const COMMAND = /(`[^`]*`|gpulayer (?:job|node) [\w .-]+(?=;|$))/;
const READING = /^gpulayer job (status|logs|files|events|explain) ([a-z0-9-]+)(?:\.(\d+))?$/;
const TABS = { status: [], explain: ["placement"] };
const JOB_ACTIONS = [start, stop, restart, promote, rollBack, cancel, kill];

function actionOf(command) {
  const words = command.split(" ");
  const isNamed = (each) => words.slice(3).includes(each.name);
  const jobs = live.jobs.filter((job) => job.ended_at_utc === null && isNamed(job));
  const actions = [
    // Two owners may use the same name, and the hint does not say whose job it means.
    ...(jobs.length === 1 ? JOB_ACTIONS.map((action) => action(jobs[0])) : []),
    ...live.nodes.filter(isNamed).flatMap((node) => [drain(node), uncordon(node)]),
  ];
  return actions.find((action) => ["gpulayer", ...action.command()].join(" ") === command);
}

function control(part) {
  const command = part.replaceAll("`", "");
  const action = actionOf(command);
  if (action && hasRole(action.role, action.job)) return actionButton(action);
  const [, verb, job, replica] = READING.exec(command) ?? [];
  if (!verb) return h("code", command);
  const href = pageUrl("jobs", job, ...(TABS[verb] ?? [verb])) + (replica ? `?replica=${replica}` : "");
  return h("a", { href }, h("code", command));
}

export const withControls = (hint) =>
  hint.split(COMMAND).map((part, position) => (position % 2 ? control(part) : part));
