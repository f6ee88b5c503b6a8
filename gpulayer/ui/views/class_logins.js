// Hold the tokens of a new class, which the cluster returns only once, until the admin has saved them.
//
// They outlive the dialog and the view, so that neither Escape nor a link loses them. They are only in memory.

import { downloadCsv } from "../csv.js";
import { openAction } from "../dialog.js";
import { h } from "../dom.js";
import { localDay } from "../format.js";
import { nowUtc } from "../live.js";
import { session } from "../session.js";
import { card, copyButton, folded } from "../widgets.js";
import { addressForOthers, loopbackNotice } from "./new_login.js";
import { remarkList, reveal } from "./people_outcome.js";

const batches = new Set();
let batchCount = 0;

/** Return a record that the caller fills. It has a `summary` once every person has been tried. */
export function newClassLogins() {
  const lists = { logins: [], failures: [], withoutLimits: [], withoutEnd: [] };
  const batch = { key: ++batchCount, admin: session.caller.name, ...lists };
  batches.add(batch);
  return batch;
}

const hasUnsavedTokens = (batch) => batch.logins.length > (batch.savedCount ?? 0);

/** `person` is the holder's present row of /v1/people, if it has loaded. Their access may end before the token does. */
function validityOf(made, person) {
  if (person?.state === "suspended") return "not while suspended";
  const login = person?.logins.find((each) => each.id === made.id) ?? made;
  const end = Math.min(login.expires_at_utc ?? Infinity, person?.end_date_utc ?? Infinity);
  if (end === Infinity) return "until revoked";
  // A bare date would get an apostrophe in the CSV file.
  return `${end > nowUtc() ? "until" : "not since"} ${localDay(end)}`;
}

function rowsOf(logins, owners) {
  const people = new Map(owners.map((person) => [person.name, person]));
  const address = `${addressForOthers(logins[0])}/ui`;
  const row = (made) => [made.user, made.token, address, validityOf(made, people.get(made.user))];
  return [["name", "token", "sign_in_at", "token_is_valid"], ...logins.map(row)];
}

function dismiss(batch) {
  if (!hasUnsavedTokens(batch)) return batches.delete(batch);
  openAction({
    label: "Discard",
    title: "Discard the tokens?",
    text: "You have not downloaded them, and they cannot be shown again. Go on only if you have a copy.",
    isDestructive: () => true,
    run: () => batches.delete(batch),
  });
}

function tokens(batch, owners) {
  const rows = rowsOf(batch.logins, owners);
  const url = addressForOthers(batch.logins[0]);
  // With tabs, the text pastes into a spreadsheet as columns.
  const text = rows.map((row) => row.join("\t")).join("\n");
  const onclick = () => {
    downloadCsv("logins.csv", rows);
    batch.savedCount = batch.logins.length;
  };
  return [
    h(
      "p",
      "Save the tokens now, because they are not shown again. Send each person their own, to enter at ",
      h("code", `${url}/ui`),
      ".",
    ),
    loopbackNotice(url),
    h("div.toolbar", h("button.primary", { type: "button", onclick }, "Download CSV"), copyButton(text)),
    folded("Show the tokens", h("pre.scrolls", { tabindex: 0 }, text)),
  ];
}

function batchCard(batch, owners) {
  const notesOf = (made) => made.notes.map((text) => ({ name: made.user, text }));
  const close = batch.summary && h("button", { type: "button", onclick: () => dismiss(batch) }, "Done");
  return card(
    ["Logins for the class", h("div.buttons", close)],
    h("p", { after: reveal }, h("b", batch.summary ? `${batch.summary}.` : "Adding people…")),
    remarkList("Failed", "bad", batch.failures),
    remarkList("Added, but setting their limits failed", "bad", batch.withoutLimits),
    remarkList("Added, but setting their end date failed", "bad", batch.withoutEnd),
    batch.logins.length > 0 && tokens(batch, owners),
    remarkList("Notes", "warn", [...(batch.notes ?? []), ...batch.logins.flatMap(notesOf)]),
  );
}

/** Somebody else who signs in to this tab does not see the tokens. */
export function classLoginCards(owners) {
  const own = [...batches].filter((batch) => batch.admin === session.caller.name);
  return own.map((batch) => h("div", { key: batch.key }, batchCard(batch, owners)));
}

addEventListener("beforeunload", (event) => {
  if ([...batches].some(hasUnsavedTokens)) event.preventDefault();
});
