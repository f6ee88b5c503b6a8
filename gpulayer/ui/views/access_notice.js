// Tell the caller during the last week of their own access.

import { h } from "../dom.js";
import { date } from "../format.js";
import { nowUtc } from "../live.js";
import { hasRole, session } from "../session.js";

const NOTICE_SECONDS = 7 * 86400;

export function accessNotice() {
  const end = session.caller?.access_ends_at_utc;
  if (!end || end > nowUtc() + NOTICE_SECONDS) return null;
  const stopsNotebook = end === session.caller.end_date_utc && hasRole("submit");
  return h(
    "div.notice.warn",
    `Your access ends on ${date(end)}. Ask an admin to extend it.`,
    stopsNotebook && " A notebook with GPUs is stopped then, and keeps its files.",
  );
}
