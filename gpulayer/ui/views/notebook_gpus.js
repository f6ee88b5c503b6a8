// Choose the GPUs of one's own notebook.

import { h } from "../dom.js";
import { number } from "../format.js";
import { gpusOf, isUp, live } from "../live.js";
import { hint } from "../widgets.js";
import { gpusText } from "./notebook_state.js";

const SHARES = [0.25, 0.5];
const OTHER = "other";

function optionText(gpus) {
  if (gpus === 0) return "No GPU";
  return gpus < 1 ? `${number(gpus * 100)}% of a GPU, shared with others` : gpusText(gpus);
}

function listedCount(edited, gpus, present, most) {
  const wholeCounts = Array.from({ length: most + 1 }, (_, count) => count);
  const counts = [...new Set([...wholeCounts, ...(most ? SHARES : []), ...present])].sort((a, b) => a - b);
  function onchange({ target }) {
    edited.isTyped = target.value === OTHER;
    edited.gpus = edited.isTyped ? gpus : +target.value;
    edited.text = String(edited.gpus);
  }
  const options = counts.map((value) => h("option", { key: value, value }, optionText(value)));
  return h("select", { value: gpus, onchange }, options, h("option", { key: OTHER, value: OTHER }, "Another amount…"));
}

function typedCount(edited) {
  function oninput({ target }) {
    edited.text = target.value;
    edited.gpus = +target.value;
  }
  return h("input", { type: "number", min: 0, step: "any", required: true, value: edited.text, oninput });
}

/**
 * Return the chosen `gpus`, whether the choice `isChanged`, the `body` that asks for it, its `fields`, and whether it
 * `mayWait`. That is only a warning: an idle model may give its GPUs up.
 * `notebook` is the response of /v1/notebook. `edited` keeps the fields that the user has changed.
 */
export function gpuChoice(notebook, edited, hasHours) {
  const nodes = live.nodes.filter((node) => !notebook.barred_nodes?.includes(node.name));
  const gpusByNode = nodes.filter(isUp).map(gpusOf);
  const devices = gpusByNode.flat();
  const gpus = edited.gpus ?? (notebook.id ? notebook.gpus : Math.min(hasHours ? 1 : 0, devices.length));
  const presentModel = notebook.gpu_model.join(", ");
  const model = gpus ? (edited.model ?? presentModel) : "";
  const body = { gpus };
  if (model !== presentModel) body.gpu_model = model ? [model] : [];

  // A notebook runs on one node.
  const most = Math.max(0, ...nodes.map((node) => gpusOf(node).length));
  const countField = edited.isTyped ? typedCount(edited) : listedCount(edited, gpus, [notebook.gpus, gpus], most);

  const models = new Set([presentModel, ...devices.map((gpu) => gpu.model)].filter(Boolean));
  const modelField = h(
    "select",
    { value: model, disabled: !gpus, onchange: (event) => (edited.model = event.target.value) },
    ["", ...models].map((value) => h("option", { key: value, value }, value || "Any")),
  );
  const hasModelChoice = models.size > 1 || presentModel !== "";

  const free = devices.filter((gpu) => gpu.share_free === 1);
  // The present model may be a pattern, which only the scheduler can match.
  const fitting = (node) => node.filter((gpu) => !model || gpu.model === model || model === presentModel);
  const hasRoom = (node) => fitting(node).filter((gpu) => gpu.share_free >= Math.min(1, gpus)).length >= gpus;
  const where = notebook.barred_nodes ? "outside other teams' hosts" : "in the cluster";
  const fields = h(
    "div.notebook-gpus",
    h("div.fields", h("label.field", "GPUs", countField), hasModelChoice && h("label.field", "GPU model", modelField)),
    hint(`Free GPUs ${where}: ${free.length} of ${devices.length}.`),
  );
  return {
    gpus,
    isChanged: gpus !== notebook.gpus || model !== presentModel,
    body,
    fields,
    mayWait: gpus > 0 && !gpusByNode.some(hasRoom),
  };
}
