// Offer the files of a cancelled notebook to its successor.

import { jobPath, readSession, request } from "../api.js";
import { h } from "../dom.js";
import { ago, card, hint } from "../widgets.js";

/** Copy the files to the notebook's node, and restart it with them. Leaving the page calls the copy off. */
export async function loadEarlier(notebook, earlier, signal) {
  const { node, load } = await readSession(jobPath(notebook.id, "/stage"), { from_job: earlier.id }, signal, () => {});
  await request("POST", jobPath(notebook.id, "/directories/load"), { body: { node, load } });
}

export function earlierCard({ id, earlier }, onclick, isBusy) {
  if (!earlier) return null;
  return card(
    "Earlier files",
    h("p", "Your earlier notebook ended ", ago(earlier.ended_at_utc), ". A new notebook starts without its files."),
    hint("Installed packages are not copied. Stay on this page until the notebook opens."),
    id && hint("The notebook restarts, and the files that it has now are set aside."),
    h(
      "div.notebook-actions",
      h("button", { type: "button", onclick, "aria-busy": isBusy && "true" }, "Open with the earlier files"),
    ),
  );
}
