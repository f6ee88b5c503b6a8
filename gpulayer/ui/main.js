// Start the page: sign in, connect, and show the view that the URL names.
//
// A view is a function of the URL's path and an AbortSignal. It starts its requests, and returns a function that
// describes it. The signal aborts when the user leaves the view.

import { actionOverlays, dismissAction } from "./actions.js";
import { poll, request } from "./api.js";
import { h, mount, redraw } from "./dom.js";
import { duration, sentence } from "./format.js";
import { ageSeconds, connect, isLate, live } from "./live.js";
import { pageUrl, pathParts } from "./router.js";
import { hasRole, session, signIn, signOut } from "./session.js";
import { clusterView } from "./views/cluster.js";
import { jobView } from "./views/job.js";
import { jobsView } from "./views/jobs.js";
import { modelsView } from "./views/models.js";
import { nodeView } from "./views/node.js";
import { nodesView } from "./views/nodes.js";
import { overviewView } from "./views/overview.js";
import { signInForm } from "./views/sign_in.js";
import { submitView } from "./views/submit.js";
import { hint, tabs } from "./widgets.js";

const THEME_KEY = "gpulayer.theme";
const SECTIONS = { "": "Overview", jobs: "Jobs", models: "Models", nodes: "Nodes", cluster: "Cluster" };

let connection = null;
let current = null;

function viewOf([section = "", name, tab], signal) {
  if (section === "") return overviewView();
  if (section === "jobs") return name ? jobView(name, tab, signal) : jobsView(signal);
  if (section === "nodes") return name ? nodeView(name, signal) : nodesView();
  if (section === "models") return modelsView(name, signal);
  if (section === "cluster") return clusterView(signal);
  if (section === "submit") return submitView();
  return () => [h("h1", "Not found"), h("p.empty", "This page does not exist.")];
}

/** Start and stop the requests that the token and the URL call for. */
function synchronize() {
  if (connection?.token !== session.token) {
    connection?.stop.abort();
    connection = { token: session.token, stop: new AbortController() };
    if (session.token) {
      connect(connection.stop.signal);
      connection.caller = poll(connection.stop.signal, "/v1/whoami", 60);
    }
  }
  session.caller = connection.caller?.data ?? null;
  if (connection.caller?.error?.status === 403) signOut(connection.caller.error);
  if (current?.path !== location.pathname || current.token !== session.token) {
    const isFirst = !current?.token;
    current?.stop.abort();
    dismissAction();
    current = { path: location.pathname, token: session.token, stop: new AbortController(), takesFocus: !isFirst };
    current.describe = session.token && viewOf(pathParts(), current.stop.signal);
  }
}

function describe() {
  synchronize();
  if (!session.token) return h("main", { key: "sign-in" }, signInForm());
  const isStale = isLate() || live.stream.error !== null;
  return [
    h("a.skip", { href: "#content" }, "Skip to content"),
    topBar(isStale),
    h("div.banner", { role: "alert" }, outage(isStale)),
    h(
      "main",
      { id: "content", tabindex: -1, class: isStale && "stale", after: (element) => settle(element) },
      h("div", { key: current.path }, current.describe()),
    ),
    actionOverlays(),
  ];
}

/** After a navigation, move the keyboard focus to the new view, as a page load would. */
function settle(main) {
  document.title = [main.querySelector("h1")?.textContent, "gpulayer"].filter(Boolean).join(" · ");
  if (current.takesFocus) (main.querySelector(".tabs [aria-current]") ?? main).focus({ preventScroll: true });
  current.takesFocus = false;
}

function topBar(isStale) {
  const [section = ""] = pathParts();
  const sections = Object.entries(SECTIONS).map(([path, label]) => [
    label,
    path ? pageUrl(path) : pageUrl(),
    path === section,
  ]);
  const [tone, state] = isStale
    ? ["bad", "Offline"]
    : !live.overview
      ? ["warn", "Connecting"]
      : live.overview.log_unknown
        ? ["warn", "No leader"]
        : ["good", "Live"];
  return h(
    "header.top",
    h("a.brand", { href: pageUrl() }, h("img", { src: "/ui/static/icon.svg", alt: "" }), "gpulayer"),
    tabs("Sections", sections),
    h(
      "span.liveness",
      {
        class: tone,
        title:
          session.caller &&
          `Connected to ${session.caller.node} as ${session.caller.name}, with the role ${session.caller.role}`,
      },
      state,
    ),
    hasRole("submit") && h("a.button.primary", { href: pageUrl("submit") }, "Submit"),
    h(
      "button.quiet",
      { onclick: switchTheme, "aria-label": "Switch the theme", title: "Switch the theme" },
      h("span.theme"),
    ),
    h("button.quiet", { onclick: () => signOut() }, "Sign out"),
  );
}

function outage(isStale) {
  const { error } = live.stream;
  const age = live.overview && h("b", { "aria-live": "off" }, ` The data below is ${duration(ageSeconds())} old.`);
  if (isStale) {
    const isOld = error?.status === 404;
    const why = isOld ? "the leader runs a version of gpulayer without this page; upgrade it" : error?.message;
    return h(
      "div.notice.bad",
      `${sentence(why ?? "the node or the leader has stopped responding")}.`,
      age,
      " Reconnecting…",
      !isOld && hint(error?.hint),
    );
  }
  const { log_unknown: why, node, log_age_seconds: seconds } = live.overview ?? {};
  const jobs =
    seconds === null
      ? "It has no list of jobs."
      : h("b", { "aria-live": "off" }, `The list of jobs is up to ${duration(seconds)} old.`);
  return (
    why &&
    h(
      "div.notice.warn",
      `${sentence(why)}. Replicas keep running, but nothing can be changed. This is the view of ${node}. `,
      jobs,
    )
  );
}

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (document.documentElement.dataset.theme ?? system) === "dark" ? "light" : "dark";
  theme === system ? localStorage.removeItem(THEME_KEY) : localStorage.setItem(THEME_KEY, theme);
  document.documentElement.dataset.theme = theme;
}

/** Exchange the single-use code in a link of `gpulayer ui` for a session. */
async function redeemLink() {
  const code = new URLSearchParams(location.hash.slice(1)).get("login");
  if (!code) return;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    signIn((await request("POST", "/ui/login", { body: { code } })).token, true);
  } catch (error) {
    session.error = error;
  }
  redraw();
}

addEventListener("hashchange", redeemLink);
addEventListener("keydown", (event) => {
  const search = document.querySelector("input.search");
  if (event.key !== "/" || !search || event.target.matches("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
});
if (localStorage.getItem(THEME_KEY)) document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY);
await redeemLink();
mount(document.getElementById("app"), describe);
// Ages and countdowns change without new data.
setInterval(redraw, 1000);
