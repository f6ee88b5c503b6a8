// Confirm an action in a dialog, send its request, and report the result. actions.js has examples of actions.

import { request } from "./api.js";
import { h, redraw } from "./dom.js";
import { commandLine } from "./format.js";
import { go } from "./router.js";
import { hasRole } from "./session.js";
import { equivalentCommand, errorBox } from "./widgets.js";

const RESULT_SECONDS = 8;

let pending = null;
let dialogCount = 0;
let result = null;

/** An action asks for one number with `field`, or for more with `form`. `isAllowed` makes its `role` unnecessary. */
export function actionButton(action) {
  const isAllowed = action.isAllowed || hasRole(action.role, action.job);
  const onclick = () => {
    const value = action.form?.values() ?? action.field?.value;
    pending = { key: ++dialogCount, action, value, error: null, isSent: false };
  };
  const title = !isAllowed && `Needs the role ${action.role}${action.job ? ", or a user's own job" : ""}`;
  return h("button", { key: action.label, type: "button", disabled: !isAllowed, title, onclick }, action.label);
}

/** Report the result of a change for a few seconds. */
export function announce(text, warning) {
  const shown = (result = warning ? `${text}. Warning: ${warning.text}` : text);
  setTimeout(() => {
    if (result === shown) result = null;
    redraw();
  }, RESULT_SECONDS * 1000);
}

async function perform(attempt, element) {
  const { action, value } = attempt;
  Object.assign(attempt, { isSent: true, error: null });
  try {
    const body = action.method ? undefined : (action.body?.(value) ?? {});
    const response = await request(action.method ?? "POST", action.path, { body });
    announce(action.result(response), response?.warning);
    action.done?.(response);
    // Notes may have a command to copy, so the dialog stays open to show them.
    attempt.notes = action.notes?.(response);
    if (pending === attempt && !attempt.notes?.length) element.close();
    if (action.next && pending === attempt) go(action.next(response));
  } catch (error) {
    if (!error.status) error.hint = "The change may still have been made. Check the result before you try again.";
    Object.assign(attempt, { isSent: false, error });
    if (pending !== attempt) announce(`${action.label} failed: ${error.message}`);
  }
  redraw();
}

const showModal = (element) => element.showModal();

function dialog(attempt) {
  const { action, value } = attempt;
  const { label, ...field } = action.field ?? {};
  const onsubmit = (event) => {
    event.preventDefault();
    if (!attempt.isSent) perform(attempt, event.target.closest("dialog"));
  };
  const oninput = (event) => (attempt.value = event.target.value);
  const onclose = () => pending === attempt && dismissAction();
  const isDone = attempt.notes?.length > 0;
  const style = action.isDestructive?.(value) ? "danger" : "primary";
  return h(
    "dialog",
    { key: attempt.key, "aria-labelledby": "action-title", after: showModal, onclose },
    h(
      "form",
      { onsubmit },
      h("h2", { id: "action-title" }, action.title),
      isDone ? attempt.notes.map((text) => h("p.notice", text)) : h("p", action.text),
      label && h("label.field", label, h("input", { ...field, type: "number", value, autofocus: true, oninput })),
      action.form?.describe(value),
      equivalentCommand(commandLine(["gpulayer", ...action.command(value)])),
      errorBox(attempt.error),
      h(
        "div.buttons",
        h(
          "button",
          {
            type: "button",
            autofocus: !label && !action.form,
            onclick: (event) => event.target.closest("dialog").close(),
          },
          "Close",
        ),
        !isDone &&
          h(
            "button",
            { type: "submit", class: style, "aria-busy": attempt.isSent && "true" },
            action.confirmation ?? action.label,
          ),
      ),
    ),
  );
}

export const actionOverlays = () => [pending && dialog(pending), h("div.toast", { role: "status" }, result)];
export const dismissAction = () => (pending = null);
