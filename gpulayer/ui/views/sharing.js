// Who may use a served model, and the actions that share it with all users.

import { jobPath } from "../api.js";
import { actionButton } from "../dialog.js";
import { badge } from "../widgets.js";

const share = (job) => ({
  label: "Share",
  role: "submit",
  job,
  title: `Share ${job.name}`,
  text: "Everyone who can sign in can then chat with it, and call it with keys of their own. It does not restart.",
  command: () => ["job", "update", job.name, "--shared", ...(job.gateway.private ? ["--unset", "private"] : [])],
  path: jobPath(job.id, "/update"),
  body: () => ({ changes: { shared: true, private: false } }),
  result: () => `Shared ${job.name}`,
});

const unshare = (job) => ({
  label: "Unshare",
  role: "submit",
  job,
  title: `Stop sharing ${job.name}?`,
  text: "The keys that other people have created stop opening it, except through a shared route.",
  isDestructive: () => true,
  command: () => ["job", "update", job.name, "--unset", "shared"],
  path: jobPath(job.id, "/update"),
  body: () => ({ changes: { shared: false } }),
  result: () => `${job.name} is no longer shared`,
});

export const sharingButton = (job) => !job.gateway.public && actionButton((job.gateway.shared ? unshare : share)(job));

export function accessBadge({ gateway }) {
  if (gateway.public) return badge("public", "warn");
  return gateway.shared ? badge("shared", "good") : badge(gateway.private ? "private" : "not shared");
}
