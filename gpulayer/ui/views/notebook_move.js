// Offer a waiting notebook another host. `notebook` is the response of /v1/notebook, and has a `move`.

import { h } from "../dom.js";
import { folded, hint } from "../widgets.js";

export function moveNotice({ move: { node, text } }, job) {
  const loss = job.ready > 0 ? "Running cells end, and you" : "You";
  return h(
    "div.notice.busy.notebook-move",
    h("p", `It could start on ${node} now. A move takes your files along. ${loss} must install your packages again.`),
    folded("Details", hint(text)),
  );
}

export function moveButton(notebook, opener, isMain) {
  // It appears in the place of Open, so the second half of a double click must not move the notebook.
  const onclick = (event) => event.detail < 2 && opener.move(notebook);
  const label = `Move to ${notebook.move.node} and open`;
  return h("button", { key: "move", type: "button", class: isMain && "primary", onclick }, label);
}
