// Call the public HTTP API: single requests, repeated requests and streams. A hidden tab requests nothing.

import { redraw } from "./dom.js";
import { session, signOut } from "./session.js";

const RESPONSE_SECONDS_MAX = 30;
const RETRY_SECONDS = 1;
const POLL_PAUSE_SECONDS = 0.3;

/** An error of the API. `status` is 0 if no response arrived. */
export class ApiError extends Error {
  constructor(status, { code, message, hint, field } = {}) {
    super(message ?? `the response has status ${status}`);
    Object.assign(this, { status, code, hint, field });
  }
}

function asApiError(error) {
  if (error instanceof ApiError) return error;
  const what = error.name === "TimeoutError" ? "does not respond" : "cannot be reached";
  const server = session.token?.startsWith("gps_") ? "the command gpulayer ui" : "the node";
  return new ApiError(0, { message: `${server} at ${location.host} ${what}` });
}

async function open(method, path, { body, headers, signal, keepalive }) {
  const token = session.token;
  const response = await fetch(path, {
    method,
    signal,
    keepalive,
    cache: "no-store",
    // A session needs the end of the line.
    body: body && `${JSON.stringify(body)}\n`,
    headers: {
      ...(token && { Authorization: `Bearer ${token}` }),
      ...(body && { "Content-Type": "application/json" }),
      ...headers,
    },
  });
  if (response.ok) return response;
  const error = new ApiError(response.status, await response.json().catch(() => ({})));
  if (response.status === 401 && path.startsWith("/v1/") && token === session.token) signOut(error);
  throw error;
}

/** Return the JSON response, or throw an ApiError. */
export async function request(method, path, { body, headers, signal, keepalive } = {}) {
  const signals = [AbortSignal.timeout(RESPONSE_SECONDS_MAX * 1000), signal].filter(Boolean);
  try {
    const response = await open(method, path, { body, headers, keepalive, signal: AbortSignal.any(signals) });
    return response.status === 204 ? null : await response.json();
  } catch (error) {
    // The node has waited for the hub, and its listing continues.
    if (error.code === "hub_listing") return request(method, path, { body, headers, signal, keepalive });
    throw asApiError(error);
  }
}

/** Return the response as a Blob, or throw an ApiError. */
export async function requestFile(path) {
  try {
    return await (await open("GET", path, { signal: AbortSignal.timeout(RESPONSE_SECONDS_MAX * 1000) })).blob();
  } catch (error) {
    throw asApiError(error);
  }
}

/** Send one request, and pass each document of its response to `receive`, which may throw to end it. */
export async function stream(path, body, signal, receive) {
  try {
    await readLines(await open("POST", path, { body, signal }), () => {}, receive);
  } catch (error) {
    throw error instanceof Error ? asApiError(error) : error;
  }
}

export const FRAME = { data: 0, entry: 3, end: 6 };
const FRAME_HEADER_BYTES = 5;

/** Pass the DATA and ENTRY frames of a session without input to `receive`. Return its result, or throw an ApiError. */
export async function readSession(path, body, signal, receive) {
  const stop = new AbortController();
  let timer;
  // The node sends a heartbeat every few seconds.
  const expectData = () => {
    clearTimeout(timer);
    timer = setTimeout(() => stop.abort(new DOMException("", "TimeoutError")), RESPONSE_SECONDS_MAX * 1000);
  };
  const parse = (payload) => JSON.parse(new TextDecoder().decode(payload));
  try {
    expectData();
    const response = await open("POST", path, { body, signal: AbortSignal.any([signal, stop.signal]) });
    for await (const [kind, payload] of readFrames(response, expectData)) {
      if (kind === FRAME.data) await receive(kind, payload);
      if (kind === FRAME.entry) await receive(kind, parse(payload));
      if (kind !== FRAME.end) continue;
      const result = parse(payload);
      if (result.error) throw new ApiError(result.status, result.error);
      return result;
    }
    throw new ApiError(0, { message: "the transfer was interrupted", hint: "try again" });
  } catch (error) {
    throw asApiError(error);
  } finally {
    clearTimeout(timer);
    stop.abort();
  }
}

async function* readFrames(response, onData) {
  const reader = response.body.getReader();
  let pending = new Uint8Array();
  for (let part; !(part = await reader.read()).done;) {
    onData();
    const joined = new Uint8Array(pending.length + part.value.length);
    joined.set(pending);
    joined.set(part.value, pending.length);
    pending = joined;
    while (pending.length >= FRAME_HEADER_BYTES) {
      const end = FRAME_HEADER_BYTES + new DataView(pending.buffer, pending.byteOffset).getUint32(1);
      if (pending.length < end) break;
      yield [pending[0], pending.subarray(FRAME_HEADER_BYTES, end)];
      pending = pending.subarray(end);
    }
  }
}

/** Wait for `seconds`, or until `signal` aborts. */
function sleep(seconds, signal) {
  return new Promise((resolve) => {
    const done = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", done);
      resolve();
    };
    const timer = setTimeout(done, signal.aborted ? 0 : seconds * 1000);
    signal.addEventListener("abort", done);
  });
}

/** Run `work` whenever the tab is visible, until `signal` aborts. Browsers allow only six connections to a server. */
function whileVisible(signal, work) {
  let running = new AbortController();
  const restart = () => {
    running.abort();
    running = new AbortController();
    if (!document.hidden && !signal.aborted) work(running.signal);
  };
  document.addEventListener("visibilitychange", restart, { signal });
  signal.addEventListener("abort", restart);
  restart();
}

// The results of the polls and streams that the page is using.
const sources = new Set();

function register(source, signal) {
  if (!signal.aborted) sources.add(source);
  signal.addEventListener("abort", () => sources.delete(source));
}

/** Return the error of any poll or stream that has failed. A refusal, such as 403, is an answer and not a failure. */
export const failure = () => [...sources].find(({ error }) => error?.status === 0 || error?.status >= 500)?.error;
export const isLoading = () => [...sources].some(({ data, error }) => data === null && !error);

/** Return a function that calls `react` whenever its argument differs from the previous, defined one. */
function onChange(react) {
  let last;
  return (value) => {
    if (last !== undefined && value !== last) react();
    last = value;
  };
}

/**
 * Request a path every `seconds`. The result has `data` and `error`, and `refreshOn(value)` repeats the request when
 * the value changes. Until that response arrives, the result `isOutdated`. `isStale()` tells when to read the node's
 * own log replica instead of asking the leader.
 */
export function poll(signal, path, seconds, isStale = () => false) {
  let wake = new AbortController();
  const refresh = () => {
    result.isOutdated = true;
    wake.abort();
  };
  const result = { data: null, error: null, isOutdated: false, refreshOn: onChange(refresh) };
  register(result, signal);
  whileVisible(signal, async (visible) => {
    visible.addEventListener("abort", () => wake.abort());
    while (!visible.aborted) {
      const woken = (wake = new AbortController()).signal;
      try {
        const data = await request("GET", isStale() ? `${path}?stale=ok` : path, { signal: visible });
        Object.assign(result, { data, error: null, isOutdated: woken.aborted });
      } catch (error) {
        if (!visible.aborted) result.error = error;
      }
      redraw();
      await sleep(POLL_PAUSE_SECONDS, visible);
      await sleep(result.error ? Math.min(seconds, 2) : seconds, woken);
    }
  });
  return result;
}

/**
 * Pass each document of a stream to `receive`, and reconnect to `path()` when it is cut or silent for `idleSeconds`.
 * The result has the current `error`, `isOpen`, and `hasEnded` once the stream is complete. `reconnectOn(value)`
 * reconnects when the value changes.
 */
export function follow(signal, path, receive, idleSeconds = 45) {
  let current = new AbortController();
  const result = {
    error: null,
    isOpen: false,
    hasEnded: false,
    reconnectOn: onChange(() => result.isOpen && current.abort()),
  };
  register(result, signal);
  whileVisible(signal, async (visible) => {
    while (!visible.aborted && !result.hasEnded) {
      const attempt = (current = new AbortController());
      let timer;
      const expectData = () => {
        clearTimeout(timer);
        timer = setTimeout(() => attempt.abort(new DOMException("", "TimeoutError")), idleSeconds * 1000);
      };
      let wasOpen = false;
      try {
        expectData();
        const response = await open("GET", path(), { signal: AbortSignal.any([visible, attempt.signal]) });
        Object.assign(result, { error: null, isOpen: (wasOpen = true) });
        redraw();
        await readLines(response, expectData, receive);
        result.hasEnded = true;
      } catch (error) {
        // A stream is also cut when the leader changes, so only a failure to reconnect counts as an error.
        if (!visible.aborted && !wasOpen) result.error = asApiError(error);
      }
      clearTimeout(timer);
      attempt.abort();
      result.isOpen = false;
      redraw();
      await sleep(wasOpen ? POLL_PAUSE_SECONDS : RETRY_SECONDS, visible);
    }
  });
  return result;
}

async function readLines(response, onData, receive) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let pending = "";
  for (let part; !(part = await reader.read()).done;) {
    onData();
    const lines = part.value.split("\n");
    lines[0] = pending + lines[0];
    pending = lines.pop();
    for (const line of lines) if (line) receive(JSON.parse(line));
    if (lines.length) redraw();
  }
}

export const jobPath = (job, rest = "") => `/v1/jobs/${encodeURIComponent(job)}${rest}`;
export const nodePath = (node, rest = "") => `/v1/nodes/${encodeURIComponent(node)}${rest}`;
