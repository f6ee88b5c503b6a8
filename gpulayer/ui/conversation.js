// The playground's conversation with each model. They outlive the views, so an answer keeps arriving meanwhile.

import { stream } from "./api.js";
import { redraw } from "./dom.js";
import { readImage } from "./images.js";
import { forgetPlaygroundKey, noteAccepted, playgroundKey } from "./playground_key.js";

// The API takes 1 MiB, which must also hold the key and the model's name.
const BODY_BYTES_MAX = 2 ** 20 - 4096;
const ANSWER_CHARS_MAX = 1_000_000;
const TOOL_CALLS_MAX = 128;
const IMAGES_MAX = 3;
// A gateway learns of a new key within moments.
const NEW_KEY_SECONDS = 10;
const RETRY_SECONDS = 0.25;
// The cluster commits an answer's tokens about this long after its end.
const COUNT_SECONDS = 2;
// llama.cpp refuses an image with 500, and other engines with one of the others.
const IMAGE_REFUSALS = [400, 415, 422, 500, 501];

const fresh = () => ({
  model: null,
  /** Each has a `role`, which is user, assistant or tool, and a `content`. */
  turns: [],
  /** What the user has entered. */
  draft: { message: "", images: [], system: "", tools: "", key: "" },
  /** The AbortController of the answer that is arriving. */
  running: null,
  /** How many answers have ended long enough ago for the allowance to include them. */
  countedAnswers: 0,
  error: null,
});

const byModel = new Map();
export let conversation = fresh();

/** Turn to a model's conversation. The draft comes along, so that a refused message can go to another model. */
export function chooseConversation(model) {
  if (!byModel.has(model)) byModel.set(model, { ...fresh(), model, draft: conversation.draft });
  conversation = byModel.get(model);
}

/** Drop everything that the previous person has entered or received. */
export function endConversation() {
  for (const each of byModel.values()) each.running?.abort();
  byModel.clear();
  conversation = fresh();
  forgetPlaygroundKey();
}

export async function attach(files) {
  const current = conversation;
  current.error = null;
  try {
    for (const file of files) {
      const image = await readImage(file);
      if (current.draft.images.length >= IMAGES_MAX) throw { message: `A message takes up to ${IMAGES_MAX} images` };
      current.draft.images.push(image);
    }
  } catch (error) {
    current.error = error;
  }
  redraw();
}

/** Return the tool calls of the last answer that have no result yet. */
export function openCalls(turns = conversation.turns) {
  const position = turns.findLastIndex((turn) => turn.role !== "tool");
  const results = turns.length - 1 - position;
  return turns[position]?.calls?.slice(results) ?? [];
}

/** Send the draft. `keySource` is "own" for the page's key, and "none" for a public model. A pasted key wins. */
export async function send(model, keySource) {
  const current = conversation;
  const { draft, turns: before } = current;
  const [call] = openCalls();
  const { message: content, images } = draft;
  if (current.running || !(content.trim() || (images.length && !call))) return;
  const question = call ? { role: "tool", content, call } : { role: "user", content, images };
  Object.assign(draft, { message: "", images: call ? images : [] });
  Object.assign(current, { turns: [...before, question], error: null });
  if (openCalls().length) return; // the model needs the results of all its calls

  const answer = { role: "assistant", model, content: "", reasoning: "", calls: [], parts: 0, chars: 0 };
  const stop = (current.running = new AbortController());
  try {
    const body = bodyOf(model, current, answer);
    current.turns.push(answer);
    await (draft.key.trim() || keySource === "none"
      ? receive({ ...body, key: draft.key.trim() }, answer, stop.signal)
      : receiveWithOwnKey(body, answer, stop.signal));
  } catch (error) {
    if (!stop.signal.aborted) current.error = error;
    answer.cutOff = stop.signal.aborted ? "You stopped this answer." : `The answer was cut off: ${error.message}`;
  }
  answer.isComplete = true;
  if (!answer.parts) {
    if (!stop.signal.aborted) current.error ??= { message: "the model has returned an empty answer" };
    if (current.error && answer.leftCluster) current.error.hint = "Your message has left the cluster.";
    if (hasRefusedImages(current)) current.error = imageRefusal(current.error, before);
    current.turns = before;
    draft.message ||= content;
    if (!draft.images.length) draft.images = images;
  }
  current.running = null;
  setTimeout(() => (current.countedAnswers++, redraw()), COUNT_SECONDS * 1000);
  redraw();
}

const hasImages = (turn) => turn.images?.length > 0;

/** Engines have no error code for this, so a refusal counts unless the model has answered about an image before. */
function hasRefusedImages({ turns, error }) {
  const first = turns.findIndex(hasImages);
  if (first < 0 || !IMAGE_REFUSALS.includes(error?.gatewayStatus)) return false;
  return !turns.slice(first).some((turn) => turn.parts > 0);
}

function imageRefusal({ message, hint }, earlierTurns) {
  const remedy = earlierTurns.some(hasImages) ? "Start a new chat" : "Remove the image";
  return {
    message: `This model seems to take no images. ${remedy}, or choose another model.`,
    hint: [hint, `The engine says: ${message}`].filter(Boolean).join(" "),
  };
}

function bodyOf(model, { draft, turns }, answer) {
  const system = draft.system ? [{ role: "system", content: draft.system }] : [];
  const body = { model, messages: [...system, ...turns.map(messageOf)], tools: toolsIn(draft.tools) };
  const isTooLarge = () => new Blob([JSON.stringify(body)]).size > BODY_BYTES_MAX;
  for (const message of body.messages.slice(0, -1).filter((each) => each.images?.length)) {
    if (!isTooLarge()) break;
    Object.assign(message, { images: [], content: `[an image was here] ${message.content}` });
    answer.lacksImages = true;
  }
  if (isTooLarge()) throw { message: "the conversation is larger than 1 MiB", hint: "shorten it, or start a new chat" };
  return body;
}

function messageOf(turn) {
  const { role, content } = turn;
  if (role === "user") return { role, content, images: turn.images.map((image) => image.url) };
  if (role === "tool") return { role, content, tool_call_id: turn.call.id };
  const calls = turn.calls.map(({ id, name, arguments: given }) => ({ id, name, arguments: given }));
  return { role, content: divided(turn).text, tool_calls: calls };
}

function toolsIn(text) {
  try {
    return text.trim() ? [JSON.parse(text)].flat() : [];
  } catch (error) {
    throw { message: `the tools are not JSON: ${error.message}`, hint: "correct or empty the field Tools in Settings" };
  }
}

async function receiveWithOwnKey(body, answer, signal) {
  let key = await playgroundKey();
  let mayRenew = true;
  for (;;) {
    try {
      await receive({ ...body, key: key.token }, answer, signal);
      return noteAccepted(key);
    } catch (error) {
      if (error.gatewayStatus !== 401) throw error;
      if (!key.isAccepted && Date.now() - key.madeAt < NEW_KEY_SECONDS * 1000) {
        await new Promise((resolve) => setTimeout(resolve, RETRY_SECONDS * 1000));
      } else if (mayRenew) {
        // The key has expired, or was revoked.
        forgetPlaygroundKey();
        [key, mayRenew] = [await playgroundKey(), false];
      } else {
        throw error;
      }
    }
  }
}

function receive(body, answer, signal) {
  const began = performance.now();
  return stream("/v1/chats", body, signal, (part) => {
    if (part.error) throw { message: part.error, gatewayStatus: part.status };
    answer.tokens = part.output_tokens ?? answer.tokens;
    answer.finishReason = part.finish_reason ?? answer.finishReason;
    answer.leftCluster ||= part.left_cluster;
    const calls = part.tool_calls ?? [];
    if (!part.text && !part.reasoning && !calls.length) return;
    answer.content += part.text;
    answer.reasoning += part.reasoning;
    for (const each of calls) addToCall(answer, each);
    answer.parts++;
    answer.lastSeconds = (performance.now() - began) / 1000;
    answer.firstSeconds ??= answer.lastSeconds;
    answer.chars += part.text.length + part.reasoning.length;
    if (answer.chars > ANSWER_CHARS_MAX) throw { message: "the answer was stopped after a million characters" };
  });
}

function addToCall(answer, { index, id, name, arguments: piece }) {
  // Some providers give all calls the same index, and tell them apart by their ids.
  let call = answer.calls.findLast((each) => each.index === index && (!id || each.id === id));
  if (!call) {
    if (answer.calls.length >= TOOL_CALLS_MAX) throw { message: `the answer has over ${TOOL_CALLS_MAX} tool calls` };
    answer.calls.push((call = { index, id: id || `call_${index}`, name: "", arguments: "" }));
  }
  call.name ||= name;
  call.arguments += piece;
  answer.chars += piece.length + 1;
}

/** Return an answer's `reasoning` and `text`. An engine without a reasoning parser leaves <think> tags in the text. */
export function divided({ content, reasoning, isComplete }) {
  const [OPEN, CLOSE] = ["<think>", "</think>"];
  const text = content.trimStart();
  if (reasoning) return { reasoning, text };
  if (!isComplete && OPEN.startsWith(text)) return { reasoning, text: "" };
  const end = text.indexOf(CLOSE);
  const after = text.slice(end + CLOSE.length).trimStart();
  if (text.startsWith(OPEN)) {
    return { reasoning: text.slice(OPEN.length, end < 0 ? undefined : end).trim(), text: end < 0 ? "" : after };
  }
  // Some templates put the opening tag in the prompt. An answer about these tags has both, or has one within a line.
  const wasOpenedByPrompt = text[end - 1] === "\n" && !text.slice(0, end).includes(OPEN);
  return wasOpenedByPrompt ? { reasoning: text.slice(0, end).trim(), text: after } : { reasoning, text };
}
