// Draw an array's tasks as a grid. In a large array, one cell stands for several tasks.

import { h, memoized } from "../dom.js";
import { number } from "../format.js";
import { jobUrl } from "../router.js";

const CELLS_MAX = 1000;
const LINKS_MAX = 20;
// A cell shows the first of these states that any of its tasks has.
const STATES = ["failed", "running", "waiting", "cancelled", "succeeded"];

/** Parse indices such as "0-4,7" into [first, last] pairs. */
function rangesOf(text) {
  return text
    .split(",")
    .filter(Boolean)
    .map((range) => range.split("-").map(Number))
    .map(([first, last]) => [first, last ?? first]);
}

export const taskGrid = memoized((job) => {
  const ranges = Object.fromEntries(STATES.map((state) => [state, rangesOf(job.task_indices[state])]));
  const end = Math.max(...STATES.map((state) => (ranges[state].at(-1)?.[1] ?? 0) + 1));
  const width = Math.ceil(end / CELLS_MAX);
  const cells = [];
  for (const state of STATES) {
    for (const [first, last] of ranges[state]) {
      for (let cell = Math.floor(first / width); cell * width <= last; cell++) {
        cells[cell] ??= { state, task: Math.max(first, cell * width) };
      }
    }
  }
  const label = (state) => (state === "waiting" && job.ended_at_utc !== null ? "never started" : state);
  const logsOf = (task) => jobUrl(job.id, "logs", task);
  const cell = ({ state, task }) =>
    h("a.task", { class: state, href: logsOf(task), title: `task ${task}: ${label(state)}`, tabindex: -1 });
  const failed = ranges.failed
    .slice(0, LINKS_MAX)
    .map(([first, last]) => [h("a", { href: logsOf(first) }, first === last ? first : `${first}-${last}`), " "]);
  return [
    h(
      "div.legend",
      STATES.toReversed()
        .filter((state) => job.tasks[state] > 0)
        .map((state) =>
          h("span", h("span.task", { class: state }), `${label(state)} `, h("b", number(job.tasks[state]))),
        ),
      width > 1 && h("span", `Each cell is ${width} tasks.`),
    ),
    failed.length > 0 && h("div.hint", "Logs of the failed: task ", failed, ranges.failed.length > LINKS_MAX && "…"),
    h("div.tasks", { "aria-hidden": "true" }, cells.filter(Boolean).map(cell)),
  ];
});
