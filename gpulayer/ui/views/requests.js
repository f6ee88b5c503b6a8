// List the gateways' recent requests, and why each has failed or moved.

import { changingPoll } from "../changing_poll.js";
import { h } from "../dom.js";
import { NONE, latency, number } from "../format.js";
import { param, withParams } from "../router.js";
import { ago, badge, card, loaded, muted, searchField, table } from "../widgets.js";

const POLL_SECONDS = 5;
const MATCH_LENGTH_MAX = 200;
const TONES = { ok: "good", moved: "warn", abandoned: "warn", refused: "warn", failed: "bad" };

const result = (row) => [
  badge(row.outcome, TONES[row.outcome]),
  ` ${row.status ?? ""}`,
  row.moves.map((move) => h("div.reason", `left ${move.target}: ${move.reason}`)),
  row.reason && h("div.reason", row.reason),
];

const caller = (row) =>
  row.forwarded_for ? [row.forwarded_for, h("div", muted(`via ${row.address}`))] : (row.address ?? NONE);

const COLUMNS = [
  ["Request", (row) => [h("code", row.id), h("div", muted(ago(row.ended_at_utc), ` at ${row.node}`))]],
  ["Person", (row) => [h("b", row.owner ?? NONE), row.key && h("div", h("code.nowrap", row.key))]],
  ["From", caller],
  ["Model", (row) => row.model ?? NONE],
  ["Target", (row) => [row.target ?? NONE, row.replica !== null && `.${row.replica}`]],
  ["Result", result],
  ["Held", (row) => latency(row.held_seconds), "number"],
  ["First token", (row) => latency(row.first_token_seconds), "number"],
  ["Total", (row) => latency(row.seconds), "number"],
  ["Input", (row) => number(row.input_tokens), "number"],
  ["Output", (row) => number(row.output_tokens), "number"],
];

export function requestsTab(signal) {
  const pollOf = changingPoll(signal, POLL_SECONDS);

  /** The nodes do the search, because they have far more records than one response. */
  function currentSearch() {
    const match = param("q").trim().slice(0, MATCH_LENGTH_MAX);
    return pollOf(withParams("/v1/usage/requests", { match }));
  }

  const key = (row) => JSON.stringify([row.node, row.id, row.ended_at_utc]);
  return () =>
    card(
      [
        "Requests",
        muted("search for a whole id, person, address, model or target, or “failed”"),
        searchField("Search"),
      ],
      loaded(currentSearch(), ({ requests, missing }) => [
        missing.length > 0 && h("div.notice.warn", `No records from ${missing.join(", ")}.`),
        table(COLUMNS, requests, { key, empty: "No matching request is recorded." }),
      ]),
    );
}
