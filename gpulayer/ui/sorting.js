// Sort a table by a column. The order is the URL's parameter `sort`, such as `name`, or `-name` for descending.
//
// A column has an `id`, a `heading`, and `sortBy(row)`. With `startsDescending`, the first click shows the most first.

import { h } from "./dom.js";
import { param, setParam } from "./router.js";

const compareText = new Intl.Collator("en", { numeric: true }).compare;

/** Return the order that the URL names, or else the first column's. */
export function orderOf(columns) {
  const wanted = param("sort");
  const column = columns.find((each) => each.id === wanted.replace(/^-/, ""));
  return column ? { column, isDescending: wanted.startsWith("-") } : { column: columns[0], isDescending: false };
}

/** Rows without a value come last in both directions, and equal rows keep their order. */
export function sorted(rows, { column, isDescending }) {
  return rows.toSorted((first, second) => {
    const a = column.sortBy(first);
    const b = column.sortBy(second);
    if (a == null || b == null) return (a == null) - (b == null);
    const difference = typeof a === "string" ? compareText(a, b) : (a > b) - (a < b);
    return isDescending ? -difference : difference;
  });
}

export function sortingHeading(column, order) {
  const isCurrent = column.id === order.column.id;
  const willDescend = isCurrent ? !order.isDescending : column.startsDescending;
  const onclick = () => setParam("sort", willDescend ? `-${column.id}` : column.id);
  const direction = order.isDescending ? "descending" : "ascending";
  return h(
    "th",
    { key: column.id, scope: "col", class: column.style, "aria-sort": isCurrent && direction },
    h("button.sort", { type: "button", onclick }, column.heading),
  );
}
