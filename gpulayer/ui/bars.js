// A chart of horizontal bars, each of which is stacked from parts.

import { h } from "./dom.js";

const COLOURS = 10;

/** Return the props that colour the series at `position`. Once the colours run out, they repeat with stripes. */
export function paintOf(position, vars = {}) {
  return { class: position >= COLOURS && "striped", vars: { ...vars, job: `var(--job-${position % COLOURS})` } };
}

/**
 * Each bar is {key, label, total, parts}, and each part is {name, value, position}. The bars are only a
 * picture, so a legend or `label` must say what the colours mean.
 */
export function barChart(bars, format) {
  const longest = Math.max(...bars.map((bar) => bar.total)) || 1;
  const segment = ({ name, value, position }) =>
    h("span", { title: `${name}: ${format(value)}`, ...paintOf(position, { width: `${(100 * value) / longest}%` }) });
  const item = ({ key, label, total, parts }) =>
    h(
      "li",
      { key },
      h("span.label", label),
      h("span.stacked", { "aria-hidden": "true" }, parts.map(segment)),
      h("b.number", format(total)),
    );
  return h("ol.bars", bars.map(item));
}
