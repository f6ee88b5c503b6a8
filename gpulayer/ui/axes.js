// The axes of a scatter plot. Each has `at(value)`, a percentage of its length, and `ticks`, each {at, text}.

const STEPS = 4;
const MARGIN_PERCENT = 4;
const DAY_SECONDS = 86400;
const TIME_STEPS = [
  ...[1, 2, 5, 10, 15, 30],
  ...[1, 2, 5, 10, 15, 30].map((minutes) => minutes * 60),
  ...[1, 2, 3, 4, 6, 12].map((hours) => hours * 3600),
];
const timeFormat = (options) => new Intl.DateTimeFormat("en-GB", options);
const DAY = timeFormat({ day: "numeric", month: "short" });
const MINUTE = timeFormat({ timeStyle: "short" });
const SECOND = timeFormat({ timeStyle: "medium" });

/** Return the lowest and the highest value. `Math.min(...values)` would overflow the stack for a large sweep. */
export const extentOf = (values) => [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))];

function scaleOf(low, high) {
  // The difference of two huge numbers can be infinite, and that of their halves cannot.
  const halfSpan = high / 2 - low / 2;
  if (halfSpan === 0) return () => 50;
  return (value) => MARGIN_PERCENT + (100 - 2 * MARGIN_PERCENT) * ((value / 2 - low / 2) / halfSpan);
}

/** Return the smallest of 1, 2, 5, 10, 20 and so on, or of their tenths, that is at least `least`. */
function roundStep(least) {
  const unit = 10 ** Math.floor(Math.log10(least));
  return unit * [1, 2, 5, 10].find((factor) => unit * factor >= least);
}

/** Return the multiples of `step` from `low` to `high`, or else `low` alone. */
function multiples(step, low, high) {
  const first = Math.ceil(low / step);
  const candidates = Array.from({ length: 2 * STEPS }, (_, index) => (first + index) * step);
  const inside = new Set(candidates.filter((value) => value <= high));
  return inside.size ? [...inside] : [low];
}

function numberText(value) {
  const rounded = +value.toPrecision(12); // 3 * 0.1 is 0.30000000000000004
  const isExtreme = rounded !== 0 && (Math.abs(rounded) >= 1e6 || Math.abs(rounded) < 1e-4);
  return isExtreme ? rounded.toExponential().replace("e+", "e") : String(rounded);
}

export function linearAxis(low, high) {
  const at = scaleOf(low, high);
  const step = roundStep(high / (STEPS + 1) - low / (STEPS + 1));
  return { at, ticks: multiples(step, low, high).map((value) => ({ at: at(value), text: numberText(value) })) };
}

/** Both bounds must be positive. */
export function logarithmicAxis(low, high) {
  const [first, last] = [low, high].map(Math.log10);
  const at = scaleOf(first, last);
  const powers = multiples(Math.ceil((last - first) / (STEPS + 1)), first, last);
  return {
    at: (value) => at(Math.log10(value)),
    ticks: powers.map((power) => ({ at: at(power), text: numberText(10 ** power) })),
  };
}

/** The ticks are round times of the browser's zone. A tick has a `detail` where the day changes. */
export function timeAxis(first, last) {
  const at = scaleOf(first, last);
  const least = (last - first) / STEPS;
  const step = TIME_STEPS.find((seconds) => seconds >= least) ?? DAY_SECONDS * Math.ceil(least / DAY_SECONDS);
  const offset = -60 * new Date(first * 1000).getTimezoneOffset();
  const times = multiples(step, first + offset, last + offset).map((local) => local - offset);
  const dayOf = (utc) => DAY.format(utc * 1000);
  function tickOf(utc, index) {
    if (step >= DAY_SECONDS) return { at: at(utc), text: dayOf(utc) };
    const isNewDay = index === 0 || dayOf(utc) !== dayOf(times[index - 1]);
    return { at: at(utc), text: (step < 60 ? SECOND : MINUTE).format(utc * 1000), detail: isNewDay && dayOf(utc) };
  }
  return { at, ticks: times.map(tickOf) };
}
