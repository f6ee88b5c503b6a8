// Give an ended job's results, or a notebook, to another owner, who then copies the files into his own notebook.

import { ApiError, jobPath, readSession, request } from "../api.js";
import { affectedList, announce } from "../dialog.js";
import { h } from "../dom.js";
import { listFiles } from "../job_files.js";
import { isNotebook } from "./notebook_state.js";
import { giveService } from "./person_actions.js";

const describeFiles = (files) => [
  affectedList("These change hands:", files.given),
  affectedList("Held back, because the directory was a home directory:", files.held_back),
  affectedList("Nothing is deleted. Root finds those in:", files.held_back_in),
  !files.complete && h("p.muted", "Only the first names are listed."),
  files.unknown_on.length > 0 && h("p.notice.warn", `Files on ${files.unknown_on.join(", ")} could not be listed.`),
];

export const giveResults = (job) => ({
  ...giveService(job.id),
  label: "Hand over files",
  title: `Give the files of ${job.name} to another owner`,
  text:
    (job.ended_at_utc === null ? "The notebook ends, and its links are revoked. " : "") +
    "The job becomes a kept result of the new owner. Project files, Git's settings in .git/config, logs and the " +
    "values of --env change hands, with any password in them. Files outside its sandbox keep their owner.",
  preview: { load: () => request("GET", jobPath(job.id, "/give")), describe: describeFiles },
  isDestructive: () => job.ended_at_utc === null,
  path: jobPath(job.id, "/give"),
  result: () => `Gave the files of ${job.name} away`,
});

/** It would be a notebook if it still belonged to the person in its name. */
export const isGivenNotebook = (job) =>
  !isNotebook(job) && isNotebook({ ...job, owner: job.name.replace("notebook-", "") });

async function copyToOwnNotebook(job, folder, showProgress) {
  const { id } = await request("GET", "/v1/notebook");
  if (!id) throw new ApiError(404, { message: "you have no notebook yet", hint: "open it once, and then try again" });
  const { ready } = await request("GET", jobPath(id));
  if (!ready) throw new ApiError(409, { message: "your notebook is not running", hint: "open it, and then try again" });
  const { signal } = new AbortController();
  const { entries } = await listFiles(id, 0, ".", signal);
  if (entries.some((entry) => entry.path === folder)) {
    const hint = "to get a second copy, rename that folder first";
    throw new ApiError(409, { message: `your notebook already has ${folder}`, hint });
  }
  showProgress("Copying…");
  await readSession(jobPath(id, "/copy-from"), { path: folder, from_job: job.id }, signal, () => {});
  announce(`Copied the files into the folder ${folder} of your notebook`);
  return true;
}

export const copyToNotebook = (job) => ({
  label: "Copy into my notebook",
  role: "submit",
  job,
  title: `Copy the files of ${job.name} into your notebook`,
  text: `They go into the new folder from-${job.name}. Your own files stay, and your cells keep running.`,
  run: (_, showProgress) => copyToOwnNotebook(job, `from-${job.name}`, showProgress),
});
