// Hold the token that requests carry: an API token, entered or from a sign-in, or the session of `gpulayer ui`.

import { redraw } from "./dom.js";

const KEY = "gpulayer.token";

export const session = {
  token: sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY),
  /** The response of /v1/whoami, once it has arrived. */
  caller: null,
  /** Why the last sign-in failed or ended. */
  error: null,
  /** Whether a token that used to work has expired or was revoked. */
  hasEnded: false,
};

// False for a token that an earlier visit has stored.
let isTokenNew = false;

/** Without `remember`, only this tab has the token. */
export function signIn(token, remember) {
  signOut();
  (remember ? localStorage : sessionStorage).setItem(KEY, token);
  session.token = token;
  isTokenNew = true;
}

export function signOut(error = null) {
  for (const storage of [sessionStorage, localStorage]) {
    if (storage.getItem(KEY) === session.token) storage.removeItem(KEY);
  }
  const hasEnded = error?.status === 401 && (session.caller !== null || !isTokenNew);
  Object.assign(session, { token: null, caller: null, error, hasEnded });
  redraw();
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
  if (key === KEY && newValue && !session.token) Object.assign(session, { token: newValue, error: null });
  redraw();
});
