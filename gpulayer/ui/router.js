// Keep what the user has chosen, so that links, a reload and Back return to it.
//
// The path names the view, and the query has its choices: the task, a filter, a search, an order. A view reads them
// with `param`, holds no copy, and passes them on to its tabs with `keeping`. What does not belong in an address, such
// as a form's fields, is `remembered` for Back instead.

import { redraw } from "./dom.js";

const REMEMBERED_MAX = 100;

export const pageUrl = (...parts) => ["/ui", ...parts.map(encodeURIComponent)].join("/");

/** Add choices to an address that has none. Empty ones are left out. */
export function withParams(url, params) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => (value ?? "") !== "")));
  return query ? `${url}?${query}` : url;
}

/** Add the current values of these choices to an address that has none. */
export const keeping = (url, ...names) => withParams(url, Object.fromEntries(names.map((name) => [name, param(name)])));

/** Return the address of a job's tab, for one task or replica if `replica` is given. */
export const jobUrl = (job, tab, replica) => withParams(pageUrl("jobs", job, ...(tab ? [tab] : [])), { replica });

/** Add this web UI's address to a notebook's link. JupyterLab links back to it (notebook_server.py). */
export function withWayHome(link) {
  const url = new URL(link);
  const home = encodeURIComponent(location.origin + pageUrl());
  url.searchParams.set("next", `${url.searchParams.get("next")}?home=${home}`);
  return url.href;
}

/** The parts of the path after /ui. */
export function pathParts() {
  try {
    return location.pathname.split("/").slice(2).filter(Boolean).map(decodeURIComponent);
  } catch {
    return [location.pathname];
  }
}

export function go(url) {
  // The view goes on if only its choices change, and so does what it has remembered.
  const isSameView = new URL(url, location).pathname === location.pathname;
  history.pushState(isSameView ? history.state : null, "", url);
  scrollTo(0, 0);
  redraw();
}

export const param = (name) => new URLSearchParams(location.search).get(name) ?? "";

export function setParam(name, value) {
  const url = new URL(location);
  value ? url.searchParams.set(name, value) : url.searchParams.delete(name);
  history.replaceState(history.state, "", url);
}

// Only in memory, because a form may hold secrets. The browser writes its history to the disk.
const memory = new Map();

/** Return the object that this visit to the view has under `name`, which at first is `initial`. */
export function remembered(name, initial) {
  if (!history.state) history.replaceState({ visit: Math.random() }, "");
  const key = `${history.state.visit} ${name}`;
  if (!memory.has(key)) memory.set(key, initial);
  if (memory.size > REMEMBERED_MAX) memory.delete(memory.keys().next().value);
  return memory.get(key);
}

export const forgetRemembered = () => memory.clear();

addEventListener("popstate", redraw);
addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href^='/ui']");
  if (!link || event.button || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.href);
});
