// Draw each node with its GPUs, coloured by the jobs that hold them.

import { h, memoized } from "../dom.js";
import { counted, duration, percent, size } from "../format.js";
import { colourOf, gpuName, gpusOf, idleSecondsOf, isUp, live, statesOf, useOf } from "../live.js";
import { jobUrl, pageUrl, param } from "../router.js";
import { badge, nodeLink, searchMatcher } from "../widgets.js";

// With more GPUs than this, each is a small square.
const DETAILED_MAX = 64;

export function gpuMap(nodes) {
  const isDense = nodes.flatMap(gpusOf).length > DETAILED_MAX;
  const idleness = (node) =>
    gpusOf(node)
      .map((gpu) => Math.floor(idleSecondsOf(node, gpu) / 60))
      .join();
  const owners = (node) => gpusOf(node).flatMap(ownersOf).join();
  const box = (node) =>
    nodeBox(node, isDense, live.overview.gpu_use.get(node.id), idleness(node), owners(node), param("q"));
  const hasTeams = nodes.some((node) => node.team);
  const gpus = Math.min(8, Math.max(2, ...nodes.map((node) => gpusOf(node).length)));
  return [h("div.map", { class: isDense && "dense", vars: { gpus } }, nodes.map(box)), legend(isDense, hasTeams)];
}

// The arguments after `isDense` are the other inputs of the description, which invalidate the cached one.
const nodeBox = memoized((node, isDense) => {
  const gpus = gpusOf(node);
  const models = [...new Set(gpus.map((gpu) => gpu.model))].join(", ");
  const states = statesOf(node).filter((state) => state !== "alive");
  return h(
    "div.node",
    { key: node.id, class: !isUp(node) && "away" },
    h(
      "div.title",
      nodeLink(node.name),
      states.map((state) => badge(state)),
      h("span.model", { title: models }, models),
    ),
    node.team && h("div.team", { title: `The team ${node.team} owns this host` }, `team ${node.team}`),
    gpus.length
      ? h(
          "div.gpus",
          gpus.map((gpu) => tile(node, gpu, isDense)),
        )
      : h("div.muted", `No GPUs, ${counted(node.cpus, "CPU")}`),
  );
});

// The list of jobs has what the viewer's role may see. It is empty on some nodes while there is no leader.
const ownerOf = (holder) => live.overview.jobs.get(holder.job)?.owner;
const ownersOf = (gpu) => [...new Set(gpu.held_by.map(ownerOf).filter(Boolean))];

function holderText(holder) {
  const owner = ownerOf(holder) ? ` of ${ownerOf(holder)}` : "";
  const share = holder.share < 1 ? ` (share ${holder.share})` : "";
  const guest = holder.guest_of ? `, a guest of ${holder.guest_of}` : "";
  return `${holder.name}.${holder.replica}${owner}${share}${guest}`;
}

function tile(node, gpu, isDense) {
  const use = useOf(node, gpu);
  const idleSeconds = idleSecondsOf(node, gpu);
  const names = [...new Set(gpu.held_by.map((holder) => holder.name))];
  const waiting = [...new Set(gpu.reserved_for.map((each) => each.name))];
  const state = stateOf(node, gpu);
  const owners = ownersOf(gpu);
  const guests = gpu.held_by.filter((holder) => holder.guest_of);
  const isFound = searchMatcher()(
    node.name,
    node.team,
    guests.length ? "guest" : null,
    gpu.model,
    state,
    ...names,
    ...owners,
    ...waiting,
    idleSeconds ? "idle" : null,
  );
  const memory =
    use.memory_used_mib == null ? size(gpu.memory_mib) : `${size(use.memory_used_mib)} of ${size(gpu.memory_mib)}`;
  const description = [
    `${node.name} GPU ${gpuName(gpu)}: ${gpu.model}`,
    ...gpu.held_by.map(holderText),
    gpu.unhealthy ?? gpu.blocked ?? gpu.foreign ?? (!["held", "reserved"].includes(state) && state),
    waiting.length > 0 && `reserved for ${waiting.join(", ")}`,
    use.percent == null ? `use unknown, ${memory}` : `${percent(use.percent)} busy, ${memory}`,
    idleSeconds > 0 && `held but idle for ${duration(idleSeconds)}`,
  ]
    .filter(Boolean)
    .join("\n");
  const onlyJob =
    state === "reserved" ? waiting.length === 1 && gpu.reserved_for[0] : names.length === 1 && gpu.held_by[0];
  const task = onlyJob && live.overview.jobs.get(onlyJob.job)?.tasks ? onlyJob.replica : null;
  const props = {
    href: onlyJob ? jobUrl(onlyJob.job, "", task) : pageUrl("nodes", node.name),
    class: [state, idleSeconds && "idle", guests.length && "guest", !isFound && "dimmed"].filter(Boolean).join(" "),
    title: description,
    "aria-label": isDense && description,
    // The node's link leads to the same facts, without hundreds of tab stops.
    tabindex: isDense && -1,
    vars: { job: fillOf(gpu), use: `${use.percent ?? (names.length ? 100 : 0)}%` },
  };
  if (isDense) return h("a.gpu", props);
  const flag =
    state === "reserved" ? `for ${waiting.join(", ")}` : idleSeconds > 0 && `idle for ${duration(idleSeconds)}`;
  const guestLabel = guests.length < gpu.held_by.length ? `${counted(guests.length, "guest")} · ` : "guest · ";
  const bar = (label, fraction, text) =>
    h(
      "span.bar",
      h("span", label),
      h("span.meter", { vars: { fill: `${Math.min(100, 100 * fraction)}%` } }),
      h("span", text),
    );
  return h(
    "a.gpu",
    props,
    h(
      "span.holders",
      h("span.holder", names[0] ?? (state === "foreign" ? "other process" : state)),
      names.length > 1 && `+${names.length - 1}`,
    ),
    h("span.owner", guests.length > 0 && h("b", guestLabel), owners.join(", ")),
    flag ? h("span.bar.flag", flag) : bar("use", (use.percent ?? 0) / 100, percent(use.percent)),
    bar(
      "mem",
      (use.memory_used_mib ?? 0) / (gpu.memory_mib || 1),
      percent(use.memory_used_mib == null ? null : (100 * use.memory_used_mib) / (gpu.memory_mib || 1)),
    ),
  );
}

export function stateOf(node, gpu) {
  if (gpu.unhealthy) return "unhealthy";
  if (gpu.held_by.length) return "held";
  if (gpu.foreign) return "foreign";
  if (gpu.blocked) return "blocked";
  if (gpu.share_reserved > 0) return "reserved";
  return gpu.share_free > 0 ? "free" : "unavailable";
}

/** Return the holders' colours as stripes, each as wide as its share. */
function fillOf(gpu) {
  if (gpu.held_by[0]?.share === 1) return colourOf(gpu.held_by[0].job);
  let end = 0;
  const stripes = gpu.held_by.map(({ job, share }) => `${colourOf(job)} ${end}% ${(end += 100 * share)}%`);
  return stripes.length ? `linear-gradient(90deg, ${stripes.join()}, transparent ${end}%)` : null;
}

function legend(isDense, hasTeams) {
  const entry = (state, text) =>
    h("span", h("span.gpu", { class: state, vars: { job: "var(--job-0)", use: "60%" } }), text);
  return h(
    "div.legend.dense",
    entry("held", isDense ? "held; the height is its use" : "held"),
    entry("held idle", "held but idle"),
    hasTeams && entry("held guest", "held by a guest"),
    entry("reserved", "reserved"),
    entry("free", "free"),
    entry("foreign", "other process"),
    entry("unavailable", "unavailable"),
    entry("unhealthy", "unhealthy"),
  );
}
