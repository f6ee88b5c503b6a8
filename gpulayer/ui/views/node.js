// One node: its health, devices, replicas and plots.

import { cordon, drain, uncordon } from "../actions.js";
import { actionButton } from "../dialog.js";
import { nodePath, poll } from "../api.js";
import { h } from "../dom.js";
import { NONE, date, duration, number, percent, size } from "../format.js";
import { gpuName, gpusOf, idleSecondsOf, isUp, live, nowUtc, useOf } from "../live.js";
import { firstIndex, plot } from "../plot.js";
import {
  badge,
  batchBadge,
  card,
  errorBox,
  facts,
  jobLink,
  loaded,
  meter,
  muted,
  nodeBadges,
  pager,
  reason,
  table,
} from "../widgets.js";
import { stateOf } from "./gpu_map.js";
import { otherJobs } from "./job_outlook.js";
import { isOpen, labelsOf } from "./nodes.js";
import { changeTeam } from "./teams.js";

const POLL_SECONDS = 10;

const ownerOf = (job) => live.overview?.jobs.get(job)?.owner;

export function nodeView(name, signal) {
  const status = poll(signal, nodePath(name), POLL_SECONDS);
  const series = poll(signal, nodePath(name, "/series"), POLL_SECONDS);
  const teams = poll(signal, "/v1/teams", POLL_SECONDS);
  const paging = pager(50);
  let drained = null;
  return () => {
    if (!status.data) return [h("h1", name), errorBox(status.error) ?? h("p.empty", "Loading…")];
    const node = live.overview?.nodes.get(status.data.id) ?? status.data;
    status.refreshOn(node.fingerprint);
    const isClosed = node.marks.some((mark) => ["cordoned", "draining", "drained"].includes(mark));
    const isDraining = node.marks.includes("draining");
    if (isDraining) (drained ??= poll(signal, nodePath(name, "/drain"), POLL_SECONDS)).refreshOn(node.fingerprint);
    const actions = [isClosed ? uncordon(node) : cordon(node), !node.marks.includes("drained") && drain(node)];
    if (teams.data?.teams.length) actions.push(changeTeam(node, teams.data.teams));
    const warnings = [...node.warnings, ...node.blocks.map((block) => block.text), ...(node.gateway?.problems ?? [])];
    return [
      h(
        "div.heading",
        h("h1", node.name),
        nodeBadges(node),
        h("div.buttons", actions.filter(Boolean).map(actionButton)),
      ),
      status.error?.status === 404 && errorBox(status.error),
      node.reason && h("div.notice.bad", node.reason),
      isDraining && deadline(drained.data?.stops_at_utc),
      h(
        "div",
        warnings.map((text) => h("div.notice.warn", text)),
      ),
      h("section.card", summary(node)),
      card(
        "Devices",
        devices(node),
        node.undetected.map((text) => h("div.hint", text)),
      ),
      card("Replicas", replicas(node, status.data.replicas, isDraining ? (drained.data?.left ?? []) : [], paging)),
      h("div", status.data.disks.map(diskCard)),
      card(
        "History",
        loaded(series, (data) => plots(node, data)),
      ),
    ];
  };
}

function deadline(utc) {
  if (!utc) return null;
  const left = utc > nowUtc() ? `in ${duration(utc - nowUtc())}` : "which has passed";
  return h("div.notice.warn", `The drain's deadline is ${date(utc)}, ${left}. What still runs here then is stopped.`);
}

/** The rows are the node's own last report. As on a job's page, a batch job that is ready is running. */
function stateBadge(node, { kind, state }) {
  if (kind !== "batch") return badge(state);
  const name = state === "ready" ? "running" : state;
  return isUp(node) ? batchBadge(name) : badge(`last seen ${name}`, "warn");
}

function summary(node) {
  const { containers } = node;
  const load = live.overview?.load.get(node.id);
  return facts({
    Address: h("code", node.address),
    Team: node.team,
    Version: node.gpulayer_version,
    Consensus: live.overview?.leader === node.name ? "leader" : node.voter ? "voter" : "no vote",
    CPUs: isOpen(node) ? `${number(node.cpus_free)} of ${number(node.cpus)} free` : number(node.cpus),
    Memory: isOpen(node) ? `${size(node.memory_free_mib)} of ${size(node.memory_mib)} free` : size(node.memory_mib),
    Disk: load && `${percent(load.disk_percent)} of ${size(node.disk_mib)} used`,
    Drivers: Object.entries(node.drivers)
      .map((entry) => entry.join(" "))
      .join(", "),
    Software: Object.entries(node.software ?? {})
      .map((each) => each.join(" ").trim())
      .join(", "),
    Containers: containers && `${containers.engine} ${containers.error ?? containers.version ?? ""}`,
    Gateway: node.gateway?.url,
    Volumes: Object.keys(node.volumes).join(", "),
    Labels: labelsOf(node),
  });
}

const DISK_PARTS = {
  running: "Sandboxes of running replicas",
  checkpoints: "Checkpoints",
  kept: "Kept results",
  results: "Other results and logs",
  uploads: "Uploaded weights",
  weights: "Downloaded weights and engines",
  setups: "Cached setups",
  caches: "Caches of jobs",
  bundles: "Bundles",
  other: "Other files",
};

function diskCard(disk) {
  const columns = [
    ["Used by", (part) => DISK_PARTS[part.name] ?? part.name],
    ["Size", (part) => meter(part.used_mib / disk.total_mib, size(part.used_mib))],
    ["Can be freed", (part) => (part.freeable_mib ? size(part.freeable_mib) : NONE), "number"],
  ];
  const title = disk.name === "data" ? "Disk" : `Disk of ${disk.name}/`;
  return card(
    [title, muted(`${size(disk.free_mib)} of ${size(disk.total_mib)} free`)],
    table(columns, disk.parts, { key: (part) => part.name }),
  );
}

function devices(node) {
  const holder = ({ job, name, replica, share }) =>
    h(
      "div",
      jobLink(job, `${name}.${replica}`, replica),
      " ",
      muted(ownerOf(job)),
      share < 1 && muted(` share ${share}`),
    );
  const memory = (gpu, used) =>
    used == null ? size(gpu.memory_mib) : meter(used / gpu.memory_mib, `${size(used)} / ${size(gpu.memory_mib)}`);
  const state = (gpu, idle) => (idle ? badge(`idle for ${duration(idle)}`, "warn") : badge(stateOf(node, gpu)));
  const columns = [
    ["GPU", (gpu) => h("b", { title: gpu.uuid }, gpuName(gpu))],
    ["Model", (gpu) => gpu.model, "model-name"],
    ["State", (gpu) => state(gpu, !gpu.unhealthy && idleSecondsOf(node, gpu))],
    ["Held by", (gpu) => (gpu.held_by.length ? gpu.held_by.map(holder) : NONE)],
    gpusOf(node).some((gpu) => gpu.reserved_for.length) && [
      "Reserved for",
      (gpu) => (gpu.reserved_for.length ? otherJobs(gpu.reserved_for) : NONE),
    ],
    [
      "Use",
      (gpu) =>
        useOf(node, gpu).percent == null
          ? NONE
          : meter(useOf(node, gpu).percent / 100, percent(useOf(node, gpu).percent)),
    ],
    ["Memory", (gpu) => memory(gpu, useOf(node, gpu).memory_used_mib)],
    ["Details", (gpu) => [gpu.unhealthy, gpu.blocked, gpu.foreign].filter(Boolean).join("; "), "wide"],
  ];
  return table(columns.filter(Boolean), gpusOf(node), { key: (gpu) => gpu.uuid, empty: "This node has no GPUs." });
}

function replicas(node, rows, remaining, paging) {
  const waitOf = (row) => remaining.find((each) => each.job === row.job && each.replica === row.replica)?.waits_for;
  const columns = [
    ["Replica", (row) => jobLink(row.job, `${row.name}.${row.replica}`, row.replica)],
    ["Owner", (row) => ownerOf(row.job) ?? NONE],
    ["Kind", (row) => row.kind],
    ["State", (row) => stateBadge(node, row)],
    ["Endpoint", (row) => (row.endpoint ? h("code.nowrap", row.endpoint) : NONE)],
    ["Pid", (row) => row.pid ?? NONE, "number"],
    ["Restarts", (row) => row.restarts, "number"],
    ["Details", (row) => reason(waitOf(row) ?? row.reason), "wide"],
  ];
  return table(columns, rows, {
    key: (row) => `${row.job} ${row.replica} ${row.attempt}`,
    empty: "Nothing runs here.",
    paging,
  });
}

function plots(node, series) {
  const from = firstIndex(series, [series.cpu_percent, series.memory_percent]);
  const gpuOf = (uuid) => node.devices.find((gpu) => gpu.uuid === uuid);
  const lines = (valuesOf) =>
    series.gpus.map((gpu) => ({
      label: `GPU ${gpuOf(gpu.uuid) ? gpuName(gpuOf(gpu.uuid)) : gpu.uuid}`,
      values: valuesOf(gpu),
    }));
  const memory = (gpu) =>
    gpu.gpu_memory_mib.map((mib) => mib && (100 * mib) / (gpuOf(gpu.uuid)?.memory_mib || Infinity));
  const hasData = (line) => line.values.some((value) => value !== null);
  const of = (title, lines) => plot({ title, series, from, lines, format: percent, top: 100 });
  // Declared GPUs report nothing.
  const ofGpus = (title, lines) => lines.some(hasData) && of(title, lines);
  return h(
    "div.plots",
    ofGpus(
      "GPU use",
      lines((gpu) => gpu.gpu_percent),
    ),
    ofGpus("GPU memory", lines(memory)),
    of("Host", [
      { label: "CPU", values: series.cpu_percent },
      { label: "memory", values: series.memory_percent },
    ]),
  );
}
