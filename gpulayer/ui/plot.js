// Plot the series of a job or a node. The legend shows the latest values, or those under the pointer.

import { h } from "./dom.js";
import { clock } from "./format.js";

const SECONDS_MIN = 300;
let pointer = null;

/**
 * `series` is a response with start_utc and step_seconds, and each line is {label, values}. All plots of one response
 * should get the same `from`, which is the index of their first value. `top` is the least height of the axis.
 */
export function plot({ title, series, from, lines, format, formatTime, top = 0, isStepped = false }) {
  const count = lines[0].values.length;
  const known = lines.flatMap((line) => line.values.slice(from)).filter((value) => value !== null);
  const highest = Math.max(...known, 0);
  const max = highest <= top && top ? top : roundedUp(highest || 1, isStepped);
  const x = (index) => (100 * (index - from)) / Math.max(1, count - 1 - from);
  const y = (value) => 100 - (100 * value) / max;
  const timeAt = (index) => (formatTime ?? clock)(series.start_utc + index * series.step_seconds);
  const tick = (index) => h("span", formatTime ? timeAt(index) : timeAt(index).slice(0, 5));
  const at = pointer === null ? null : from + Math.round(pointer * (count - 1 - from));
  const valueOf = ({ values }) => (at === null ? values.slice(-3).findLast((value) => value !== null) : values[at]);
  const colour = (position) => ({ job: `var(--job-${position % 10})` });
  const onpointermove = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    pointer = Math.min(1, Math.max(0, (event.clientX - box.left) / box.width));
  };
  // Later lines are dashed, so that they do not hide an equal one.
  const graph = h(
    "svg",
    {
      viewBox: "0 0 100 100",
      preserveAspectRatio: "none",
      "aria-hidden": "true",
      onpointermove,
      onpointerleave: () => (pointer = null),
    },
    [0, 50, 100].map((height) => h("line.grid", { x1: 0, x2: 100, y1: height, y2: height })),
    lines.map((line, position) =>
      h("path", {
        d: pathOf(line.values, from, x, y, isStepped),
        class: position > 0 && lines.length <= 3 && "dashed",
        vars: colour(position),
      }),
    ),
    at !== null && h("line.cursor", { x1: x(at), x2: x(at), y1: 0, y2: 100 }),
  );
  const entry = (line, position) =>
    h("span", h("span.swatch", { vars: colour(position) }), `${line.label} `, h("b", format(valueOf(line))));
  return h(
    "figure.plot",
    { key: title },
    h("figcaption", h("h3", title), at !== null && h("span.muted", timeAt(at))),
    h(
      "div.area",
      h(
        "div.y",
        [max, max / 2, 0].map((value) => h("span", format(value))),
      ),
      graph,
      !known.length && h("p", "No data"),
    ),
    h("div.x", tick(from), tick(count - 1)),
    h("div.legend", lines.map(entry)),
  );
}

/** Return the index from which to plot, so that a short history fills the width. */
export function firstIndex(series, columns) {
  const starts = columns.map((values) => values.findIndex((value) => value !== null)).filter((index) => index >= 0);
  return Math.max(0, Math.min(...starts, columns[0].length - SECONDS_MIN / series.step_seconds));
}

function roundedUp(value, isWhole) {
  const unit = 10 ** Math.floor(Math.log10(value));
  const max = unit * [1, 2, 4, 6, 8, 10].find((factor) => unit * factor >= value);
  return isWhole ? Math.max(2, max) : max;
}

function pathOf(values, from, x, y, isStepped) {
  let path = "";
  for (let index = from; index < values.length; index++) {
    if (values[index] === null) continue;
    const [left, height] = [x(index).toFixed(2), y(values[index]).toFixed(2)];
    // The empty segment makes a single value visible as a dot.
    if (index === from || values[index - 1] === null) path += `M${left} ${height}h0`;
    else path += isStepped ? `H${left}V${height}` : `L${left} ${height}`;
  }
  return path;
}
