// Calendar months in UTC, as budgets count them. A month is its text, such as "2026-12", which also sorts by time.

const NAME = new Intl.DateTimeFormat("en-GB", { month: "long", year: "numeric", timeZone: "UTC" });

/** The API accepts no time before 1970, and none far beyond the year 3000. */
export const isMonth = (text) => /^(19[7-9]\d|2\d{3})-(0[1-9]|1[0-2])$/.test(text);
export const monthAt = (utc) => new Date(utc * 1000).toISOString().slice(0, 7);
export const startOf = (month) => Date.parse(`${month}-01T00:00:00Z`) / 1000;
export const monthName = (month) => NAME.format(startOf(month) * 1000);

/** A period is { first, last }, and includes both months. */
export const endOf = ({ last }) => startOf(monthAfter(last));
export const periodName = ({ first, last }) =>
  first === last ? monthName(first) : `${monthName(first)} to ${monthName(last)}`;

/** Return the month that is `count` months later, or earlier if `count` is negative. */
export function monthAfter(month, count = 1) {
  const day = new Date(startOf(month) * 1000);
  day.setUTCMonth(day.getUTCMonth() + count);
  return monthAt(day / 1000);
}
