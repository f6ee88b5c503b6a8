// Keep the current view in the URL, so that every view can be linked.

import { redraw } from "./dom.js";

export const pageUrl = (...parts) => ["/ui", ...parts.map(encodeURIComponent)].join("/");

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
  history.pushState(null, "", url);
  scrollTo(0, 0);
  redraw();
}

export const param = (name) => new URLSearchParams(location.search).get(name) ?? "";

export function setParam(name, value) {
  const url = new URL(location);
  value ? url.searchParams.set(name, value) : url.searchParams.delete(name);
  history.replaceState(null, "", url);
}

addEventListener("popstate", redraw);
addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href^='/ui']");
  if (!link || event.button || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.href);
});
