// Plot scores against time, with the best score so far as a step line. The pointer or the keyboard picks a point.
//
// A point is {key, utc, score, isHollow}. All dots of one kind are a single path, so a large sweep adds no elements.

import { extentOf, linearAxis, logarithmicAxis, timeAxis } from "./axes.js";
import { h } from "./dom.js";

// Of the points in one cell of this grid, only one is drawn. A cell is smaller than a dot.
const GRID = { columns: 200, rows: 50 };
const REACH_PIXELS = 24;

/** Give each point its `x` and `y`. There must be a point. `sign` is 1 if a lower score is better, and otherwise -1. */
export function layOut(points, { sign, isLogarithmic }) {
  const xAxis = timeAxis(...extentOf(points.map((point) => point.utc)));
  const yAxis = (isLogarithmic ? logarithmicAxis : linearAxis)(...extentOf(points.map((point) => point.score)));
  const place = (point) => Object.assign(point, { x: xAxis.at(point.utc), y: 100 - yAxis.at(point.score) });
  const placed = points.map(place).sort((a, b) => a.utc - b.utc || sign * (a.score - b.score));

  const records = [];
  for (const point of placed) {
    const isRecord = !records.length || sign * point.score < sign * records.at(-1).score;
    if (isRecord) records.push(point);
  }
  // The later point of a cell wins. The records come last, so that the best run is always there to be picked.
  const drawn = onePerCell([...placed, ...records]).sort((a, b) => a.utc - b.utc);
  const find = (key) => (key ? placed.find((point) => point.key === key) : undefined);
  return { xAxis, yAxis, drawn, find, best: records.at(-1), graph: graphOf(yAxis, drawn, onePerCell(records)) };
}

function onePerCell(points) {
  const cellOf = ({ x, y }) => Math.round((x * GRID.columns) / 100) + 1000 * Math.round((y * GRID.rows) / 100);
  return [...new Map(points.map((point) => [cellOf(point), point])).values()];
}

function graphOf(yAxis, drawn, records) {
  const dots = (points) => points.map(({ x, y }) => `M${x.toFixed(2)} ${y.toFixed(2)}h0`).join("");
  const steps = records.map(({ x, y }) => `H${x.toFixed(2)}V${y.toFixed(2)}`).join("");
  return h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    yAxis.ticks.map(({ at }) => h("line.grid", { x1: 0, x2: 100, y1: 100 - at, y2: 100 - at })),
    h("path.dots", { d: dots(drawn) }),
    h("path.holes", { d: dots(drawn.filter((point) => point.isHollow)) }),
    h("path.best", { d: `${dots(records.slice(0, 1))}${steps}H100` }),
  );
}

function pointNear(event, points) {
  const box = event.currentTarget.getBoundingClientRect();
  let nearest = null;
  let least = REACH_PIXELS;
  for (const point of points) {
    const dx = box.left + (box.width * point.x) / 100 - event.clientX;
    const dy = box.top + (box.height * point.y) / 100 - event.clientY;
    const distance = Math.hypot(dx, dy);
    if (distance < least) [nearest, least] = [point, distance];
  }
  return nearest;
}

const positionOf = ({ x, y }) => ({ x: `${x}%`, y: `${y}%` });

/** Return a function that describes the plot of a layout. It remembers the point under the pointer. */
export function scatterPlot({ describePoint, onPick }) {
  let activeKey = null;

  function onKey(event, { drawn, best }, active) {
    const index = drawn.indexOf(active ?? best);
    const targets = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: drawn.length - 1 };
    if (Object.hasOwn(targets, event.key)) activeKey = drawn[targets[event.key]]?.key ?? activeKey;
    else if (event.key === "Escape") activeKey = null;
    else if (active && ["Enter", " "].includes(event.key)) onPick(active);
    else return;
    event.preventDefault();
  }

  return (layout, { label, xTitle, pickedKeys }) => {
    const { xAxis, yAxis, drawn, find, best } = layout;
    const active = find(activeKey);
    const picked = pickedKeys.map(find).filter(Boolean);
    const area = {
      tabindex: 0,
      role: "application",
      "aria-label": `${label}. The left and right arrow keys move between runs, and Enter picks one.`,
      class: active && "has-active",
      onpointermove: (event) => (activeKey = pointNear(event, drawn)?.key),
      // A finger leaves after each tap, and its point should stay named.
      onpointerleave: (event) => event.pointerType === "mouse" && (activeKey = null),
      onclick(event) {
        const point = pointNear(event, drawn);
        activeKey = point?.key;
        if (point) onPick(point);
      },
      onfocus: (event) => event.target.matches(":focus-visible") && (activeKey = best.key),
      onblur: () => (activeKey = null),
      // Two keys can arrive before the next redraw.
      onkeydown: (event) => onKey(event, layout, find(activeKey)),
    };
    const yTick = ({ at, text }) => h("span", { vars: { y: `${100 - at}%` } }, text);
    const xTick = ({ at, text, detail }) => h("span", { vars: { x: `${at}%` } }, text, detail && h("div", detail));
    const widest = Math.max(...yAxis.ticks.map((tick) => tick.text.length));
    return h(
      "div.scatter",
      h("div.y", { vars: { width: `${widest}ch` } }, yAxis.ticks.map(yTick)),
      h(
        "div.area",
        area,
        layout.graph,
        picked.map((point) => h("span.ring.picked", { vars: positionOf(point) })),
        active && h("span.ring", { vars: positionOf(active) }),
        h(
          "div.tip",
          { key: "tip", role: "status", class: active?.y < 50 && "below", vars: active && positionOf(active) },
          active && describePoint(active),
        ),
      ),
      h("div.x", xAxis.ticks.map(xTick)),
      h("div.x-title", xTitle),
    );
  };
}
