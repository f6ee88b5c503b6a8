// Sign out so that the next person at this computer gets nothing of the last one's.
//
// A notebook or a web app keeps its gateway key in a cookie of another origin, which this page cannot delete. The page
// therefore notes each key that it hands to a tab, and revokes those keys. The gateway then also closes their sockets.

import { request } from "./api.js";
import { redraw } from "./dom.js";
import { revokePlaygroundKey } from "./playground_key.js";
import { session, signOutAllTabs } from "./session.js";

const STORAGE_KEY = "gpulayer.tab-keys";
const KEYS_MAX = 100;
// The key has ended already, or its owner's access has.
const GONE_STATUSES = [401, 403, 404];

const notedKeys = () => JSON.parse(localStorage.getItem(STORAGE_KEY)) ?? [];
const store = (keys) => localStorage.setItem(STORAGE_KEY, JSON.stringify(keys.slice(-KEYS_MAX)));
let lastName = null;

/** Note a key that signs this browser in to a service. Its digest opens nothing, and lets the next person revoke it. */
export async function noteTabKey(owner, id, secret) {
  const bytes = await crypto.subtle?.digest("SHA-256", new TextEncoder().encode(secret));
  const digest = Array.from(new Uint8Array(bytes), (byte) => byte.toString(16).padStart(2, "0")).join("");
  if (id) store([...notedKeys(), { owner, id, digest, at: Date.now() }]);
}

/** Return the error if the key may still work. It then stays noted, so that the next sign-out tries again. */
async function revoke({ id }, digest) {
  try {
    await request("DELETE", `/v1/tokens/${digest || id}`, { keepalive: true });
  } catch (error) {
    if (!GONE_STATUSES.includes(error.status)) return error;
  }
  store(notedKeys().filter((key) => key.id !== id));
  return null;
}

/** End what others have left before this sign-in: their keys, and their view and data in this tab. */
export function arrive(name) {
  for (const key of notedKeys()) if (key.owner !== name && key.at < session.signedInAt) revoke(key, key.digest);
  if (lastName && lastName !== name) location.replace("/ui");
  lastName = name;
}

export async function leave() {
  // If the node has not answered since the page was loaded, any key may be the caller's.
  const own = notedKeys().filter((key) => !session.caller || key.owner === session.caller.name);
  // The requests take the token before it is forgotten. The sign-out itself never waits for the cluster.
  revokePlaygroundKey();
  const revocations = own.map((key) => revoke(key));
  signOutAllTabs();
  const failure = (await Promise.all(revocations)).find(Boolean);
  if (session.token) return;
  session.hasLeft = !failure;
  session.error = failure && {
    message: `your notebook and web apps may still open in this browser, because ${failure.message}`,
    hint: "close their tabs and delete the browser's cookies, or sign in and out again later",
  };
  redraw();
}
