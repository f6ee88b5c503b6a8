// The files of one replica or task, to browse and to download.

import { h, redraw } from "../dom.js";
import { commandLine, fileSize, number, percent } from "../format.js";
import { listFiles, saveFile } from "../job_files.js";
import { jobUrl, param, setParam, withParams } from "../router.js";
import { hasRole } from "../session.js";
import { ago, card, copyable, errorBox, loaded, meter, muted, nodeLink, pager, table } from "../widgets.js";
import { retentionOf } from "./job_cells.js";

// A browser has six connections to the node, and the page needs the others.
const DOWNLOADS_MAX = 2;
/** By job, replica and path. They go on while the user looks at other views. */
const downloads = new Map();
/** Why the latest download has failed, by job. */
const failures = new Map();

addEventListener("beforeunload", (event) => downloads.size > 0 && event.preventDefault());

/** Return the index of the task or replica that the URL names, or null. */
export const namedReplica = () => (/^\d{1,6}$/.test(param("replica")) ? Number(param("replica")) : null);

/** Return the index in the URL, or else that of a task or replica worth looking at: one that has failed comes first. */
export function chosenReplica({ task_indices: indices, replicas }) {
  if (namedReplica() !== null) return namedReplica();
  if (indices) return parseInt(indices.failed || indices.succeeded || indices.running || indices.cancelled) || 0;
  const failed = replicas.find(({ last_exit: exit }) => exit?.ended_by === "itself" && exit.code !== 0);
  return (failed ?? replicas[0])?.index ?? 0;
}

/** `placeholder` says what an empty field shows. */
export function replicaField(job, placeholder = chosenReplica(job)) {
  if (!job.tasks && job.replicas.length < 2) return null;
  const oninput = (event) => setParam("replica", event.target.value);
  const field = { type: "number", min: 0, placeholder, value: param("replica"), oninput };
  return h("label.check", job.tasks ? "Task" : "Replica", h("input.short", field));
}

export function filesTab(opened, signal) {
  const files = filesCard(signal, 200);
  return (job) => files(job, replicaField(job));
}

/** Return a function that describes the directory which the URL names. */
export function filesCard(signal, rows) {
  let listing = null;
  return (job, field) => {
    if (!hasRole("submit", job)) {
      return card("Files", h("p.empty", "Files need the role submit, or the role user for your own jobs."));
    }
    const place = { job: job.id, replica: chosenReplica(job), path: param("path") };
    const key = JSON.stringify([place, job.state]);
    if (listing?.key !== key) {
      listing?.stop.abort();
      listing = { key, place, paging: pager(rows), stop: new AbortController() };
      load(listing, signal);
    }
    const refresh = h("button", { onclick: () => (listing.key = null) }, "Refresh");
    return card(
      ["Files", field, h("div.buttons", refresh)],
      h("div", trail(job, place), listing.data && muted(" on ", nodeLink(listing.data.node))),
      hasWorkdir(job) && h("div.hint", "This is the directory as it is now, also with files of other programs."),
      retentionOf(job) && h("div.hint", `Results: ${retentionOf(job)}.`),
      errorBox(failures.get(job.id)),
      loaded(listing, (data) => contents(job, listing, data)),
    );
  };
}

// A container's --workdir is a path in its image, and `job cp` reads its sandbox.
const hasWorkdir = (job) => Boolean(job.workdir) && !job.image;

async function load(listing, signal) {
  const { job, replica, path } = listing.place;
  try {
    listing.data = await listFiles(job, replica, path || ".", AbortSignal.any([signal, listing.stop.signal]));
  } catch (error) {
    listing.error = error;
  }
  redraw();
}

function directoryLink({ job, replica }, path, text) {
  return h("a", { href: withParams(jobUrl(job, "files"), { replica, path }) }, text);
}

function trail(job, place) {
  const names = place.path.split("/").filter(Boolean);
  const top = hasWorkdir(job) ? job.workdir : `${job.name}.${place.replica}`;
  const below = names.map((name, at) => [" / ", directoryLink(place, names.slice(0, at + 1).join("/"), name)]);
  return [directoryLink(place, "", top), below];
}

function contents(job, listing, { entries, complete }) {
  const { place, paging } = listing;
  const pathOf = (entry) => (place.path ? `${place.path}/${entry.path}` : entry.path);
  const name = (entry) => {
    if (entry.type === "directory") return directoryLink(place, pathOf(entry), `${entry.path}/`);
    if (entry.type === "file") return entry.path;
    return [entry.path, muted(" (a link that leads outside or nowhere, or a special file)")];
  };
  const columns = [
    ["Name", name, "wide"],
    ["Size", (entry) => entry.type === "file" && fileSize(entry.size), "number"],
    ["Changed", (entry) => ago(entry.mtime_ns / 1e9), "number"],
    ["", (entry) => entry.type === "file" && downloadButton({ ...place, path: pathOf(entry), entry })],
  ];
  const isCollected = job.tasks?.succeeded > 0 && !hasWorkdir(job);
  const copyCommand = (replica) =>
    copyable(commandLine(["gpulayer", "job", "cp", `${job.id}.${replica}:${place.path || "."}`, `./${job.name}`]));
  return [
    h("div.files", table(columns, entries, { key: (entry) => entry.path, empty: "This directory is empty.", paging })),
    !complete && h("div.hint", `Only ${number(entries.length)} entries of this directory are listed.`),
    entries.length > 0 && [
      h("div.hint", "To copy the whole directory:"),
      copyCommand(place.replica),
      isCollected && [h("div.hint", "To copy it from every task that has succeeded:"), copyCommand("*")],
    ],
  ];
}

function downloadButton(file) {
  const key = JSON.stringify([file.job, file.replica, file.path]);
  const running = downloads.get(key);
  if (running) {
    const fraction = running.bytes / Math.max(1, file.entry.size);
    const stop = h("button", { onclick: () => running.stop.abort() }, "Stop");
    return h("div.buttons", meter(fraction, percent(100 * fraction)), stop);
  }
  const onclick = () => void save(key, file);
  const button = { onclick, disabled: downloads.size >= DOWNLOADS_MAX, "aria-label": `Download ${file.entry.path}` };
  return h("div.buttons", h("button", button, "Download"));
}

async function save(key, file) {
  const running = { bytes: 0, stop: new AbortController() };
  downloads.set(key, running);
  failures.delete(file.job);
  try {
    await saveFile(file, running.stop.signal, (bytes) => {
      running.bytes += bytes;
      redraw();
    });
  } catch (error) {
    const isCancelled = running.stop.signal.aborted || error.name === "AbortError";
    if (!isCancelled)
      failures.set(file.job, { message: `cannot save ${file.path}: ${error.message}`, hint: error.hint });
  }
  downloads.delete(key);
  redraw();
}
