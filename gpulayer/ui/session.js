// Hold the token that requests carry: an API token, entered or from a sign-in, or the session of `gpulayer ui`.

import { drawNow, redraw } from "./dom.js";

const KEY = "gpulayer.token";
// When the token beside it was stored, and, for each name, when that person last pressed Sign out in any tab.
const SIGNED_IN_AT = "gpulayer.signed-in-at";
const signedOutAt = (name) => `gpulayer.signed-out-at.${name}`;
// Stands for the name if the node has not answered yet.
const ANYBODY = "*";
const storageOfToken = sessionStorage.getItem(KEY) ? sessionStorage : localStorage;

export const session = {
  token: storageOfToken.getItem(KEY),
  signedInAt: Number(storageOfToken.getItem(SIGNED_IN_AT)),
  /** The response of /v1/whoami, once it has arrived. */
  caller: null,
  /** Why the last sign-in failed or ended. */
  error: null,
  /** Whether a token that used to work has expired or was revoked. */
  hasEnded: false,
  /** Whether Sign out was pressed in this tab, and has done all that it should. */
  hasLeft: false,
};

// False for a token that an earlier visit has stored.
let isTokenNew = false;

/** Without `remember`, only this tab has the token. */
export function signIn(token, remember) {
  signOut();
  const storage = remember ? localStorage : sessionStorage;
  Object.assign(session, { token, signedInAt: Date.now() });
  storage.setItem(SIGNED_IN_AT, session.signedInAt);
  storage.setItem(KEY, token);
  isTokenNew = true;
}

export function signOut(error = null) {
  for (const storage of [sessionStorage, localStorage]) {
    if (storage.getItem(KEY) !== session.token) continue;
    storage.removeItem(KEY);
    storage.removeItem(SIGNED_IN_AT);
  }
  const hasEnded = error?.status === 401 && (session.caller !== null || !isTokenNew);
  Object.assign(session, { token: null, caller: null, error, hasEnded, hasLeft: false });
  redraw();
}

export function signOutAllTabs() {
  localStorage.setItem(signedOutAt(session.caller?.name ?? ANYBODY), Date.now());
  signOut();
}

/** A tab may have shown another site during the sign-out, so an event would not reach it. */
export function hasSignedOutElsewhere(name) {
  const at = Math.max(localStorage.getItem(signedOutAt(name)), localStorage.getItem(signedOutAt(ANYBODY)));
  const wasClockSetBack = at > Date.now();
  return at > session.signedInAt && !wasClockSetBack;
}

/** Return whether the caller has the rights of `role`. A user has those of `submit` for new jobs and their own. */
export function hasRole(role, job) {
  const { role: own, name } = session.caller ?? {};
  if (own === "user") return role === "submit" && (!job || (job.user_job && job.owner === name));
  if (own === "agent") return role === "submit" && (!job || job.agent === session.caller.token);
  return own === role || own === "admin";
}

export const isOwn = (job) => job.owner === session.caller?.name;

// A tab that is signed out follows a sign-in in another tab.
addEventListener("storage", ({ key, newValue }) => {
  const signedInAt = Number(localStorage.getItem(SIGNED_IN_AT));
  const follows = key === KEY && newValue && (!session.token || session.token === newValue);
  if (follows) Object.assign(session, { token: newValue, signedInAt, error: null });
  followSignOut();
});

/** Remove the person's data at once. A hidden tab would otherwise keep her page's title until it is shown. */
function followSignOut() {
  if (session.caller && hasSignedOutElsewhere(session.caller.name)) drawNow();
  else redraw();
}

// The Back button can restore a page with the token still in its memory. The page must notice a sign-out before it is
// shown, and before the same event resumes its requests (api.js).
document.addEventListener("visibilitychange", followSignOut, { capture: true });
