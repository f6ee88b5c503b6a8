// Choose a model and chat with it, beside the caller's allowance and the settings for a client.

import { jobPath, request } from "../api.js";
import { chooseConversation, conversation } from "../conversation.js";
import { h, redraw } from "../dom.js";
import { duration } from "../format.js";
import { live } from "../live.js";
import { pageUrl, param, setParam } from "../router.js";
import { hasRole } from "../session.js";
import { badge, card, errorBox } from "../widgets.js";
import { allowanceCard, pollAllowance } from "./allowance.js";
import { chatCard } from "./chat.js";
import { clientSettings } from "./client_settings.js";
import { mayCreateKeys } from "./keys.js";

const STATES = ["ready", "idle", "starting", "stopped"];
const cannotChat = (model) => (model.task ?? "chat") !== "chat";

/** Return the models by name, with the best one for a first message in front. */
function modelsOf(allowance) {
  const models = new Map();
  // The models that the caller's keys do not open, for someone who has been given a key.
  for (const job of live.jobs.filter((each) => each.gateway && each.ended_at_utc === null)) {
    const keySource = job.gateway.public ? "none" : "pasted";
    const keyAdvice = job.gateway.private
      ? `ask ${job.owner ?? "its owner"} for one`
      : `ask ${job.owner ?? "its owner"} or an admin to share the model; or get a key`;
    const state = job.ready ? "ready" : ({ parked: "stopped", idle: "idle" }[job.state] ?? "starting");
    for (const name of job.gateway.models) models.set(name, { name, job: job.name, state, keySource, keyAdvice });
  }
  for (const model of allowance.models) {
    const withoutOwnKeys = { keySource: "pasted", keyAdvice: "ask an admin for one", ...models.get(model.name) };
    models.set(model.name, { ...(mayCreateKeys(allowance) ? { keySource: "own" } : withoutOwnKeys), ...model });
  }
  const compare = (a, b) =>
    (a.keySource === "pasted") - (b.keySource === "pasted") ||
    cannotChat(a) - cannotChat(b) ||
    (a.state === "stopped") - (b.state === "stopped") ||
    Boolean(a.leaves_cluster) - Boolean(b.leaves_cluster) ||
    (b.kind === "route") - (a.kind === "route") ||
    STATES.indexOf(a.state) - STATES.indexOf(b.state) ||
    a.name.localeCompare(b.name);
  return new Map([...models.values()].sort(compare).map((model) => [model.name, model]));
}

export function playgroundView(signal) {
  const allowance = pollAllowance(signal);
  const chat = chatCard();
  const waitOf = expectedWaits();

  function content() {
    if (!allowance.data) return errorBox(allowance.error) || h("p.empty", "Loading…");
    allowance.refreshOn(`${Boolean(conversation.running)} ${conversation.countedAnswers} ${live.jobs.length}`);
    const models = modelsOf(allowance.data);
    if (!models.size) return [nothingShared(), allowanceCard(allowance.data)];
    // The choice must not follow the order, which changes with the models' states.
    const model = models.get(param("model")) ?? models.get(conversation.model) ?? models.values().next().value;
    chooseConversation(model.name);
    const keysLink = h(
      "a",
      { href: `${pageUrl("models", "keys")}?${new URLSearchParams({ model: model.name })}` },
      "Create a key",
    );
    const keyOffer = mayCreateKeys(allowance.data) ? keysLink : "Ask an admin.";
    return h(
      "div.columns.playground",
      chat({ ...model, waiting: waitOf(model) }, modelChooser(models, model), marksOf(model)),
      h(
        "div.stack",
        allowanceCard(allowance.data),
        card(
          "Use it in a client",
          clientSettings({
            url: allowance.data?.base_url,
            needsCa: allowance.data?.needs_cluster_ca,
            model: model.name,
            task: model.task ?? undefined,
            keyOffer,
          }),
        ),
      ),
    );
  }
  return () => [h("h1.unseen", "Playground"), content()];
}

/** Return a function that gives the text to show until a model's answer begins. */
function expectedWaits() {
  let asked = { running: null };
  return ({ state, job }) => {
    if (state === "ready" || !conversation.running) return "Waiting for the model…";
    const id = live.jobs.find((each) => each.name === job && each.gateway && each.ended_at_utc === null)?.id;
    if (!id) return "The model is starting, which can take a few minutes.";
    if (asked.running !== conversation.running) {
      const current = (asked = { running: conversation.running });
      const note = (status) => ((current.seconds = status.autoscaling?.expected_wait_seconds), redraw());
      request("GET", jobPath(id)).then(note, () => {});
    }
    return `The model is starting. The expected wait is ${asked.seconds ? duration(Math.ceil(asked.seconds)) : "unknown"}.`;
  };
}

function modelChooser(models, chosen) {
  const option = ({ name, keySource }) =>
    h("option", { key: name, value: name }, name, keySource === "pasted" && " (needs a key)");
  const sorted = [...models.values()].sort((a, b) => a.name.localeCompare(b.name));
  const onchange = (event) => setParam("model", event.target.value);
  return h("select", { "aria-label": "Model", value: chosen.name, onchange }, sorted.map(option));
}

const marksOf = (model) =>
  h(
    "span.badges",
    model.state !== "ready" && badge(model.state),
    model.leaves_cluster && badge("prompts may leave the cluster", "warn"),
  );

function nothingShared() {
  const serve = h("a", { href: pageUrl("models") }, "Serve a model");
  return card(
    "No model is available to you yet",
    h(
      "p",
      hasRole("submit") ? [serve, ", or ask"] : "Ask",
      " an admin or a model's owner to share one. They can press Share under Models. It then appears here.",
    ),
  );
}
