// Start the page: sign in, connect, and show the view that the URL names.
//
// A view is a function of the URL's path and an AbortSignal. It starts its requests, and returns a function that
// describes it. The signal aborts when the user leaves the view.

import { poll, request } from "./api.js";
import { endConversation } from "./conversation.js";
import { actionOverlays, dismissAction } from "./dialog.js";
import { h, mount, redraw } from "./dom.js";
import { duration, sentence } from "./format.js";
import { ageSeconds, connect, disconnect, isLate, live } from "./live.js";
import { revokePlaygroundKey } from "./playground_key.js";
import { pageUrl, pathParts } from "./router.js";
import { hasRole, session, signIn, signOut } from "./session.js";
import { hint, tabs } from "./widgets.js";
import { clusterView } from "./views/cluster.js";
import { homeView } from "./views/home.js";
import { jobView } from "./views/job.js";
import { jobsView } from "./views/jobs.js";
import { keysTab } from "./views/keys.js";
import { modelsView } from "./views/models.js";
import { nodeView } from "./views/node.js";
import { nodesView } from "./views/nodes.js";
import { notebookView } from "./views/notebook.js";
import { peopleView } from "./views/people.js";
import { accessNotice, personView } from "./views/person.js";
import { playgroundView } from "./views/playground.js";
import { requestsTab } from "./views/requests.js";
import { resultsView } from "./views/results.js";
import { servedModelView } from "./views/serve_progress.js";
import { signInForm } from "./views/sign_in.js";
import { submitView } from "./views/submit.js";
import { usageTab } from "./views/token_usage.js";

const THEME_KEY = "gpulayer.theme";
const PLAYGROUND = "/ui/models/playground";
const SECTIONS = {
  "/ui": "Overview",
  "/ui/jobs": "Jobs",
  "/ui/models": "Models",
  [PLAYGROUND]: "Playground",
  "/ui/usage": "Usage",
  "/ui/nodes": "Nodes",
  "/ui/cluster": "Cluster",
};
const USER_SECTIONS = { ...SECTIONS, "/ui": "Home" };
const ADMIN_SECTIONS = { ...SECTIONS, "/ui/people": "People" };
// The role consumer can read nothing else of the cluster.
const CONSUMER_SECTIONS = {
  [PLAYGROUND]: "Playground",
  "/ui/models/keys": "Keys",
  "/ui/models/usage": "Usage",
  "/ui/models/requests": "Requests",
};
const CONSUMER_TABS = { keys: keysTab, usage: usageTab, "usage-month": usageTab, requests: requestsTab };

let connection = null;
let current = null;

function viewOf([section = "", name, tab], signal) {
  if (section === "") return homeView(signal);
  if (section === "jobs") return name ? jobView(name, tab, signal) : jobsView(signal);
  if (section === "results") return resultsView(signal);
  if (section === "nodes") return name ? nodeView(name, signal) : nodesView();
  if (section === "models" && name === "playground") return playgroundView(signal);
  if (section === "models" && name === "served" && tab) return servedModelView(tab, signal);
  if (section === "models") return modelsView(name, signal);
  if (section === "cluster") return clusterView(signal);
  if (section === "people") return name ? personView(name, signal) : peopleView(signal);
  if (section === "notebook") return notebookView(signal);
  if (section === "submit") return submitView();
  return () => [h("h1", "Not found"), h("p.empty", "This page does not exist.")];
}

const isConsumer = () => session.caller?.role === "consumer";

function consumerViewOf([section, name], signal) {
  if (section === "models" && Object.hasOwn(CONSUMER_TABS, name)) {
    const describe = CONSUMER_TABS[name](signal, name);
    return () => [h("h1", CONSUMER_SECTIONS[`/ui/models/${name}`] ?? "Usage"), describe()];
  }
  if (location.pathname !== PLAYGROUND) history.replaceState(null, "", PLAYGROUND);
  return playgroundView(signal);
}

/** Start and stop the requests that the token and the URL call for. Which ones are allowed depends on the role. */
function synchronize() {
  if (connection?.token !== session.token) {
    if (connection?.token) endConversation();
    connection?.stop.abort();
    disconnect();
    connection = { token: session.token, stop: new AbortController() };
    if (session.token) connection.caller = poll(connection.stop.signal, "/v1/whoami", 60);
  }
  // A person who is suspended loses the stream at once, long before the next poll.
  const refusal = [connection.caller?.error, live.stream?.error].find((error) => error?.status === 403);
  if (refusal) signOut(refusal);
  session.caller = session.token ? (connection.caller?.data ?? null) : null;
  if (session.caller && !isConsumer() && !live.stream) connect(connection.stop.signal);
  const token = session.caller && session.token;
  if (current?.path !== location.pathname || current.token !== token) {
    const isFirst = !current?.token;
    current?.stop.abort();
    dismissAction();
    const stop = new AbortController();
    const view = token && (isConsumer() ? consumerViewOf : viewOf)(pathParts(), stop.signal);
    current = { path: location.pathname, token, stop, takesFocus: !isFirst, describe: view };
  }
}

const connectionError = () => (live.stream ?? connection.caller).error;

function describe() {
  synchronize();
  if (!session.token) return h("main", { key: "sign-in" }, signInForm());
  const isStale = isLate() || connectionError() !== null;
  return [
    h("a.skip", { href: "#content" }, "Skip to content"),
    topBar(isStale),
    h("div.banner", { role: "alert" }, outage(isStale) || accessNotice()),
    h(
      "main",
      { id: "content", tabindex: -1, class: isStale && "stale", after: (element) => settle(element) },
      h("div", { key: current.path }, current.describe ? current.describe() : h("p.empty", "Loading…")),
    ),
    actionOverlays(),
  ];
}

/** After a navigation, move the keyboard focus to the new view, as a page load would. */
function settle(main) {
  document.title = [main.querySelector("h1")?.textContent, "gpulayer"].filter(Boolean).join(" · ");
  if (current.takesFocus)
    (main.querySelector("[data-focus]") ?? main.querySelector(".tabs [aria-current]") ?? main).focus({
      preventScroll: true,
    });
  current.takesFocus = false;
}

function sectionTabs() {
  const byRole = { consumer: CONSUMER_SECTIONS, user: USER_SECTIONS, admin: ADMIN_SECTIONS };
  const sections = Object.entries(byRole[session.caller?.role] ?? SECTIONS);
  // The overview's address begins all others, and the playground's continues that of the models.
  const path = pathParts()[0] === "results" ? "/ui/jobs" : location.pathname;
  const isIn = (url) => (url === "/ui" ? !pathParts().length : path.startsWith(url));
  const [shown] = sections.findLast(([url]) => isIn(url)) ?? [];
  return tabs(
    "Sections",
    sections.map(([url, label]) => [label, url, url === shown]),
  );
}

function liveness(isStale) {
  if (isStale) return ["bad", "Offline"];
  if (isConsumer()) return ["good", "Live"];
  if (!live.overview) return ["warn", "Connecting"];
  return live.overview.log_unknown ? ["warn", "No leader"] : ["good", "Live"];
}

function topBar(isStale) {
  const [tone, state] = liveness(isStale);
  return h(
    "header.top",
    h("a.brand", { href: pageUrl() }, h("img", { src: "/ui/static/icon.svg", alt: "" }), "gpulayer"),
    session.caller && sectionTabs(),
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
    session.caller && h("span.caller", session.caller.name),
    hasRole("submit") && h("a.button.primary", { href: pageUrl("submit") }, "Submit"),
    h(
      "button.quiet",
      { onclick: switchTheme, "aria-label": "Switch the theme", title: "Switch the theme" },
      h("span.theme"),
    ),
    h("button.quiet", { onclick: () => (revokePlaygroundKey(), signOut()) }, "Sign out"),
  );
}

function outage(isStale) {
  const error = connectionError();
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
