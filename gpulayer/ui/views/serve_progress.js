// Follow a served model's start, and then offer the chat, a key and the settings for a client.

import { cancel, start, stop } from "../actions.js";
import { jobPath, poll, request } from "../api.js";
import { chooseConversation } from "../conversation.js";
import { actionButton } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { visibleText } from "../format.js";
import { live } from "../live.js";
import { go, pageUrl } from "../router.js";
import { hasRole, session } from "../session.js";
import { card, errorBox, jobBadge, reason } from "../widgets.js";
import { chatCard } from "./chat.js";
import { clientSettings } from "./client_settings.js";
import { accessBadge, sharingButton } from "./sharing.js";
import { transfer } from "./transfers.js";
import { updateNotice } from "./weight_sources.js";

const POLL_SECONDS = 5;
const TRANSFER_SECONDS = 1;
const URL_SECONDS = 30;
const STEPS = ["Get the files", "Find free GPUs", "Load the model"];
// They sound like faults, but only say that the engine is loading.
const LOADING_REASONS = ["not_listening", "check_pending", "starting"];
const FAILED_STATES = ["backing_off", "ended"];

// The job that the form has last submitted, until it has had a key.
let awaitsKey = null;

export function showStart(id, plan) {
  if (!plan.service) awaitsKey = id;
  go(pageUrl("models", "served", id));
}

export function servedModelView(id, signal) {
  const status = poll(signal, jobPath(id), POLL_SECONDS);
  const starting = new AbortController();
  const weights = poll(AbortSignal.any([signal, starting.signal]), "/v1/weights", TRANSFER_SECONDS);
  const chat = chatCard();
  const allowance = poll(signal, "/v1/allowance", URL_SECONDS);
  let address = null;
  let spec = null;
  let key = null;

  async function createKey(job) {
    if (key?.isSent) return;
    key = { isSent: true };
    if (awaitsKey === job.id) awaitsKey = null;
    try {
      const body = { role: "invoke", label: "served on the page", job: job.name };
      key = { made: await request("POST", "/v1/tokens", { body }) };
    } catch (error) {
      key = { error };
    }
    redraw();
  }

  function access(job) {
    starting.abort();
    address ??= poll(signal, jobPath(job.id, "/url"), URL_SECONDS);
    if (hasRole("submit", job)) spec ??= poll(signal, jobPath(job.id, "/spec"), URL_SECONDS);
    if (spec && !spec.data && !spec.error) return h("p.empty", "Loading…");
    const task = taskOf(spec?.data);
    const [model] = job.gateway.models;
    const isOwner = job.owner === session.caller.name;
    const mayCreate =
      hasRole("submit") && (isOwner || job.gateway.shared || (hasRole("admin") && !job.gateway.private));
    // As with `gpulayer serve`, a key is made unasked only when the model is first ready.
    if (awaitsKey === job.id && isOwner && !job.gateway.public) createKey(job);
    const keyAdvice = `ask ${job.owner ?? "its owner"} for one`;
    const button = h("button", { onclick: () => createKey(job), "aria-busy": key?.isSent && "true" }, "Create a key");
    const keyOffer = job.gateway.public ? "None is needed." : mayCreate ? button : `Ask ${job.owner ?? "its owner"}.`;
    const needsCa = allowance.data?.needs_cluster_ca;
    const settings = clientSettings({
      url: address.data?.base_url,
      needsCa,
      model,
      task,
      key: key?.made?.token,
      keyOffer,
    });
    const client = card("Use it in a client", errorBox(key?.error), settings);
    if (task !== "chat") return client;
    chooseConversation(model);
    const keySource = mayCreate ? "own" : job.gateway.public ? "none" : "pasted";
    const waiting = job.ready ? "Waiting for the model…" : "The model is starting.";
    return h("div.columns.playground", chat({ name: model, keySource, keyAdvice, waiting }), client);
  }

  return () => {
    const job = status.data;
    if (!job) return [h("h1", id), errorBox(status.error) ?? h("p.empty", "Loading…")];
    status.refreshOn(live.overview?.jobs.get(job.id)?.fingerprint);
    if (!job.gateway?.models.length) return [h("h1", job.name), h("p.empty", "This job serves no model.")];
    const isLive = job.ended_at_utc === null && job.state !== "stopping";
    const isStopped = !isLive || job.state === "parked";
    // Once it has worked, a restart or a wake must not take the key and the chat away.
    const isUsable = !isStopped && (job.ready > 0 || job.state === "idle" || address !== null);
    const buttons = [
      h("a.button", { href: pageUrl("jobs", job.id, "logs") }, "Logs"),
      h("a.button", { href: pageUrl("jobs", job.id) }, "Job"),
      isLive && actionButton(job.state === "parked" ? start(job) : stop(job)),
      isLive && [sharingButton(job), actionButton(cancel(job))],
    ];
    return [
      h("div.heading", h("h1", job.gateway.models[0]), jobBadge(job), accessBadge(job), h("div.buttons", buttons)),
      job.pending_weights && job.state !== "waiting" && h("div.notice", "Next revision: ", reason(job.pending_weights)),
      updateNotice(job),
      job.rolled_back && h("div.notice.warn", "The change failed and was undone: ", reason(job.rolled_back.reason)),
      isStopped && h("div.notice", reason(job.reason) || "The model is stopped."),
      !isStopped && (isUsable ? access(job) : progress(job, weights.data?.weights ?? [])),
    ];
  };
}

/** `serve` records the task in the job's environment. */
function taskOf(spec) {
  try {
    return JSON.parse(spec.env.SERVE_PLAN).task;
  } catch {
    return "chat";
  }
}

function progress(job, weights) {
  const [replica] = job.replicas;
  const fetched = weights.filter((each) => each.jobs.includes(job.name) && each.transfers.length);
  const isPlaced = replica && replica.state !== "waiting";
  const isFetching = fetched.length > 0 || ["fetching", "weights_unavailable"].includes(replica?.reason?.code);
  const current = isPlaced ? 2 : isFetching ? 0 : 1;
  const exit = replica?.last_exit;
  const hasFailed = job.crash_looping || FAILED_STATES.includes(replica?.state) || exit?.ended_by === "itself";
  const output = (replica?.last_lines ?? []).map(visibleText).join("\n");
  const why = replica?.reason ?? job.reason;
  const details = [
    fetched.map((each) => h("div", each.name, each.transfers.map(transfer))),
    !fetched.length && !LOADING_REASONS.includes(why?.code) && reason(why),
    output && h("pre", output),
  ];
  const step = (label, position) => {
    const state = position < current ? "good" : position > current ? null : hasFailed ? "bad" : "busy";
    const isCurrent = position === current;
    return h("li", { class: state, "aria-current": isCurrent && "step" }, h("b", label), isCurrent && details);
  };
  return card(
    "Progress",
    h("ol.steps", STEPS.map(step)),
    hasFailed
      ? h(
          "div.notice.bad",
          { role: "alert" },
          `The engine has failed to start${exit ? ` (${exit.text})` : ""}, and is tried again. `,
          "Its logs say why. Serve the model again with other settings, or cancel the job.",
        )
      : h("div.hint", "A first start can take several minutes. It continues if you leave this page."),
  );
}
