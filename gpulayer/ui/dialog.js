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

/** Open an action's dialog. An action asks for one number with `field`, or for more with `form`. */
export function openAction(action) {
  const value = action.form?.values() ?? action.field?.value;
  pending = { key: ++dialogCount, action, value, error: null, isSent: false };
  if (action.preview) loadPreview(pending);
}

/**
 * An action's `preview` shows what it would affect. `load(value)` asks the API when the dialog opens, and again when
 * an optional `keyOf(value)` changes. `describe(response, value)` draws the response. A failure is shown, but does not
 * prevent the action.
 */
async function loadPreview(attempt) {
  const { action, value } = attempt;
  // A late response fills its own object, and so cannot replace the preview of a newer choice.
  const preview = (attempt.preview = { key: action.preview.keyOf?.(value), isLoading: true });
  try {
    preview.response = await action.preview.load(value);
  } catch (error) {
    preview.error = error;
  }
  preview.isLoading = false;
  redraw();
}

function previewOf({ action, preview, value }) {
  if (preview.isLoading) return h("p.muted", "Checking what this affects…");
  if (preview.error) return h("p.notice.warn", `What this affects is not known: ${preview.error.message}`);
  return action.preview.describe(preview.response, value);
}

/** A part of a preview: a sentence, and the things to which it applies. Without any, it is left out. */
export function affectedList(text, items) {
  const lines = items.map((item) => h("li", item));
  return lines.length > 0 && [h("p", text), h("ul.affected.scrolls", { tabindex: 0, "aria-label": text }, lines)];
}

/** An action's `isAllowed` makes its `role` unnecessary, and `isDangerous` makes its button red. */
export function actionButton(action) {
  const isAllowed = action.isAllowed || hasRole(action.role, action.job);
  const title = !isAllowed && `Needs the role ${action.role}${action.job ? ", or a user's own job" : ""}`;
  const style = action.isDangerous && "dangerous";
  const onclick = () => openAction(action);
  return h(
    "button",
    { key: action.label, type: "button", class: style, disabled: !isAllowed, title, onclick },
    action.label,
  );
}

/** Report the result of a change for a few seconds. */
export function announce(text, warning) {
  const shown = (result = warning ? `${text}. Warning: ${warning.text}` : text);
  setTimeout(() => {
    if (result === shown) result = null;
    redraw();
  }, RESULT_SECONDS * 1000);
}

/** Send an action's request, and return the response. */
export function send(action, value) {
  const body = action.method ? undefined : (action.body?.(value) ?? {});
  return request(action.method ?? "POST", action.path, { body });
}

/** An action that needs several requests has `run` in place of a `path`. It returns whether the dialog is finished. */
async function run(attempt, element) {
  const { action, value } = attempt;
  Object.assign(attempt, { isSent: true, error: null });
  const showProgress = (text) => {
    attempt.progress = text;
    redraw();
  };
  try {
    const isFinished = await action.run(value, showProgress);
    if (isFinished) element.close();
  } catch (error) {
    attempt.error = error;
    if (pending !== attempt) announce(`${action.label} failed: ${error.message}`);
  }
  Object.assign(attempt, { isSent: false, progress: null });
  redraw();
}

async function perform(attempt, element) {
  const { action, value } = attempt;
  Object.assign(attempt, { isSent: true, error: null });
  try {
    const response = await send(action, value);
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
    if (!attempt.isSent) (action.run ? run : perform)(attempt, event.target.closest("dialog"));
  };
  const oninput = (event) => (attempt.value = event.target.value);
  const onclose = () => pending === attempt && dismissAction();
  const isDone = attempt.notes?.length > 0;
  const style = action.isDestructive?.(value) ? "danger" : "primary";
  const isRunning = attempt.isSent && Boolean(action.run);
  const oncancel = (event) => isRunning && event.preventDefault();
  if (action.preview?.keyOf?.(value) !== attempt.preview?.key) loadPreview(attempt);
  const isReady = !attempt.preview?.isLoading && (action.form?.isReady?.(value) ?? true);
  const confirmation = action.form?.confirmation?.(value) ?? action.confirmation ?? action.label;
  return h(
    "dialog",
    {
      key: attempt.key,
      class: action.isWide && "wide",
      "aria-labelledby": "action-title",
      after: showModal,
      onclose,
      oncancel,
    },
    h(
      "form",
      { onsubmit },
      h("h2", { id: "action-title" }, action.title),
      isDone ? attempt.notes.map((text) => h("p.notice", text)) : h("p", action.text),
      action.preview && !isDone && h("div.effects", { "aria-live": "polite" }, previewOf(attempt)),
      label && h("label.field", label, h("input", { ...field, type: "number", value, autofocus: true, oninput })),
      action.form?.describe(value),
      action.command && equivalentCommand(commandLine(["gpulayer", ...action.command(value)])),
      errorBox(attempt.error),
      h(
        "div.buttons",
        action.run && h("span.muted", { role: "status" }, attempt.progress),
        h(
          "button",
          {
            type: "button",
            autofocus: !label && !action.form,
            disabled: isRunning,
            onclick: (event) => event.target.closest("dialog").close(),
          },
          "Close",
        ),
        !isDone &&
          h(
            "button",
            { type: "submit", class: style, disabled: !isReady, "aria-busy": attempt.isSent && "true" },
            confirmation,
          ),
      ),
    ),
  );
}

export const actionOverlays = () => [pending && dialog(pending), h("div.toast", { role: "status" }, result)];
export const dismissAction = () => (pending = null);
