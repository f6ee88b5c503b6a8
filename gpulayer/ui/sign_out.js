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

/** Note the id of a key that signs this browser in to a service. A leader of an earlier release sends none. */
export function noteTabKey(owner, id) {
  if (id) store([...notedKeys(), { owner, id }]);
}

/** Return the error if the key may still work. It then stays noted, so that the next sign-out tries again. */
async function revoke({ id }) {
  try {
    await request("DELETE", `/v1/tokens/${id}`, { keepalive: true });
  } catch (error) {
    if (!GONE_STATUSES.includes(error.status)) return error;
  }
  store(notedKeys().filter((key) => key.id !== id));
  return null;
}

export async function leave() {
  // If the node has not answered since the page was loaded, any key may be the caller's.
  const own = notedKeys().filter((key) => !session.caller || key.owner === session.caller.name);
  // The requests take the token before it is forgotten. The sign-out itself never waits for the cluster.
  revokePlaygroundKey();
  const revocations = own.map(revoke);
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
