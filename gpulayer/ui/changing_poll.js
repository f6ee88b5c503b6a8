// Poll a path that depends on the user's choices.

import { poll } from "./api.js";

/** Return a function that returns the `poll` of the path that it gets, and ends that of the previous path. */
export function changingPoll(signal, seconds) {
  let current = null;
  return (path) => {
    if (current?.path !== path) {
      current?.stop.abort();
      const stop = new AbortController();
      current = { path, stop, result: poll(AbortSignal.any([signal, stop.signal]), path, seconds) };
    }
    return current.result;
  };
}
