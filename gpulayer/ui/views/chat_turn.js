// One turn of the playground's conversation: a question, an answer, or the result of a tool.

import { divided } from "../conversation.js";
import { h } from "../dom.js";
import { counted, latency, number } from "../format.js";
import { codeBlock, growingMarkdown } from "../markdown.js";
import { badge, copyButton, muted } from "../widgets.js";

// A shorter answer arrives in too few packets to have a rate.
const RATE_SECONDS_MIN = 0.1;

const renderers = new WeakMap();
const finished = new WeakMap();

export const thumbnail = (image) => h("canvas", { role: "img", "aria-label": image.name, after: image.paint });

/** `waiting` is the text for an answer that has not begun. */
export function chatTurn(turn, waiting) {
  if (finished.has(turn)) return finished.get(turn);
  const result = turn.role === "assistant" ? answer(turn, waiting) : question(turn);
  if (turn.role !== "assistant" || turn.isComplete) finished.set(turn, result);
  return result;
}

const question = ({ content, images = [], call }) =>
  h(
    "div.turn.user",
    h("b", { class: !call && "unseen" }, call ? `Result of ${call.name}` : "You"),
    images.length > 0 && h("div.images", images.map(thumbnail)),
    h("p.plain", content),
  );

function answer(turn, waiting) {
  if (!renderers.has(turn)) renderers.set(turn, { ofText: growingMarkdown(), ofReasoning: growingMarkdown() });
  const { ofText, ofReasoning } = renderers.get(turn);
  const { reasoning, text } = divided(turn);
  const hasOnlyReasoning = !text && !turn.calls.length;
  return h(
    "div.turn.assistant",
    h("div.toolbar", h("b", turn.model), turn.leftCluster && badge("left the cluster", "warn")),
    reasoning &&
      h(
        "details.reasoning",
        { open: hasOnlyReasoning },
        h("summary", "Reasoning"),
        ofReasoning(reasoning, turn.isComplete),
      ),
    ofText(text, turn.isComplete),
    turn.calls.map((call) => codeBlock(indented(call.arguments, turn.isComplete), `Calls ${call.name}`)),
    turn.finishReason === "length" && h("div.notice.warn", "The answer was cut off at the model's limit."),
    turn.cutOff && h("div.notice.warn", turn.cutOff),
    turn.lacksImages && h("div.hint", "The earliest images were left out, to keep the request below 1 MiB."),
    h("div.toolbar.hint", muted(turn.parts ? speed(turn) : waiting), turn.isComplete && text && copyButton(text)),
  );
}

function indented(json, isComplete) {
  try {
    const value = isComplete && JSON.parse(json);
    // Parsing rounds a long number, such as an id, and the user must see what the model wrote.
    return value && !/\d{16}/.test(json) ? JSON.stringify(value, null, 2) : json;
  } catch {
    return json;
  }
}

function speed({ parts, tokens = parts, firstSeconds, lastSeconds }) {
  const rate =
    lastSeconds - firstSeconds > RATE_SECONDS_MIN &&
    `, ${number((tokens - 1) / (lastSeconds - firstSeconds))} tokens/s`;
  return [`${counted(tokens, "token")}, the first after ${latency(firstSeconds)}`, rate];
}
