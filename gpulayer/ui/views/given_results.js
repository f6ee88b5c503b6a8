// Give an ended job's results, or a notebook, to another owner.

import { jobPath } from "../api.js";
import { giveService } from "./person_actions.js";

export const giveResults = (job) => ({
  ...giveService(job.id),
  label: "Hand over files",
  title: `Give the files of ${job.name} to another owner`,
  text:
    (job.ended_at_utc === null ? "The notebook ends, and its links are revoked. " : "") +
    "The job becomes a kept result of the new owner. Files outside its sandbox keep their owner.",
  isDestructive: () => job.ended_at_utc === null,
  path: jobPath(job.id, "/give"),
  result: () => `Gave the files of ${job.name} away`,
});
