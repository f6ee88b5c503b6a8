// The card that plots a ranking's scores against time.

import { extentOf } from "../axes.js";
import { h, memoized } from "../dom.js";
import { counted, date } from "../format.js";
import { param, setParam } from "../router.js";
import { layOut, scatterPlot } from "../scatter.js";
import { card, muted } from "../widgets.js";
import { keyOf, nameOf, runLink, valueText } from "./result_rows.js";

// One run that has diverged would press all others into a line.
const LOGARITHMIC_RATIO_MIN = 100;
const isLive = (row) => row.state === "running" || row.state === "waiting";

/** Return when a run is plotted, and what happened then. A hollow point is not where the axis's title says. */
function timeOf(row, readAtUtc) {
  if (row.ended_at_utc !== null) return { utc: row.ended_at_utc, event: "ended" };
  if (isLive(row)) return { utc: readAtUtc, event: `still ${row.state} at`, isHollow: true };
  return { utc: row.submitted_at_utc, event: "end not recorded, submitted", isHollow: true };
}

function hollowText(rows) {
  const liveCount = rows.filter(isLive).length;
  const endlessCount = rows.length - liveCount;
  const kinds = [
    liveCount > 0 && `${counted(liveCount, "unfinished run")}, at the last refresh`,
    endlessCount > 0 && `${counted(endlessCount, "run")} without a recorded end, at the time of submission`,
  ];
  return kinds.filter(Boolean).join("; ");
}

const plotOf = memoized(({ rows, scored, sign, readAtUtc }) => {
  if (!scored.length) return null;
  const points = scored.map(({ row, score }, at) => {
    const { utc, event, isHollow } = timeOf(row, readAtUtc);
    return { key: keyOf(row), utc, score, isHollow, event, row, rank: at + 1 };
  });
  const [low, high] = extentOf(points.map((point) => point.score));
  const offersLogarithmic = low > 0 && high / low >= LOGARITHMIC_RATIO_MIN;
  const isLogarithmic = offersLogarithmic && param("scale") === "log";
  return {
    layout: layOut(points, { sign, isLogarithmic }),
    offersLogarithmic,
    isLogarithmic,
    hollow: hollowText(points.filter((point) => point.isHollow).map((point) => point.row)),
    unscoredCount: rows.length - scored.length,
  };
});

function scaleBox(checked) {
  const onchange = () => setParam("scale", checked ? "" : "log");
  return h("div.buttons", h("label.check", h("input", { type: "checkbox", checked, onchange }), "Logarithmic scale"));
}

const describePoint = ({ row, score, rank, event, utc }) => [
  h("div", h("b", nameOf(row)), `: ${valueText(score)}, rank ${rank}`),
  h("div.muted", `${event} ${date(utc)}`),
];

const scoreOf = ({ row, score }) => [h("b", valueText(score)), ", from ", runLink(row)];

/** Return a function that describes the card for a ranking and the picked rows. */
export function scoreCard(onPick) {
  const scatter = scatterPlot({ describePoint, onPick: (point) => onPick(point.row) });
  return (ranking, picked) => {
    const plot = plotOf(ranking);
    if (!plot) return null;
    const first = ranking.scored[0];
    const last = ranking.scored.at(-1);
    const [extreme, opposite] = ranking.sign > 0 ? ["lowest", "highest"] : ["highest", "lowest"];
    return card(
      ["Score over time", plot.offersLogarithmic && scaleBox(plot.isLogarithmic)],
      // Both ends are named, because the chosen direction may be the wrong one for this score.
      h(
        "p.best-run",
        ["The ", h("b", extreme), ` ${ranking.key} is `, scoreOf(first), "."],
        first !== last && muted(` The ${opposite} is `, scoreOf(last), "."),
      ),
      scatter(plot.layout, {
        label: `Plot of ${ranking.key}`,
        xTitle: "When the run ended, in your time zone",
        pickedKeys: picked.map(keyOf),
      }),
      h(
        "div.legend.scatter-legend",
        h("span", h("span.dot"), "a run; pick two to compare them"),
        h("span", h("span.step"), `${extreme} so far`),
        plot.hollow && h("span", h("span.dot.hollow"), plot.hollow),
        plot.unscoredCount > 0 && h("span", `Not shown: ${counted(plot.unscoredCount, "run")} without this score`),
      ),
    );
  };
}
