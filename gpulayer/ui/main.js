// Start the page: sign in, connect, and show the view that the URL names.
//
// A view is a function of the URL's path and an AbortSignal. It starts its requests, and returns a function that
// describes it. The signal aborts when the user leaves the view.

import { failure, poll, request } from "./api.js";
import { endConversation } from "./conversation.js";
import { actionOverlays, dismissAction } from "./dialog.js";
import { h, mount, redraw } from "./dom.js";
import { duration, sentence } from "./format.js";
import { ageSeconds, connect, disconnect, isLate, live } from "./live.js";
import { revokePlaygroundKey } from "./playground_key.js";
import { forgetRemembered, pageUrl, pathParts } from "./router.js";
import { hasRole, hasSignedOutElsewhere, session, signIn, signOut } from "./session.js";
import { arrive, leave } from "./sign_out.js";
import { errorBox, hint, tabs } from "./widgets.js";
import { accessNotice } from "./views/access_notice.js";
import { homeView } from "./views/home.js";
import { signInForm } from "./views/sign_in.js";

const THEME_KEY = "gpulayer.theme";
const PLAYGROUND = "/ui/models/playground";
// Long enough for the home page to be painted, and for its own requests to go first.
const OTHER_VIEWS_DELAY_SECONDS = 0.5;
const OTHER_VIEWS_DELAY_SECONDS_MAX = 3;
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

let connection = null;
let current = null;
let otherViews = null;

const isConsumer = () => session.caller?.role === "consumer";

/** The home page does not wait for the other views' modules. They load right after it, while the node is still up. */
function loadOtherViews() {
  if (otherViews) return;
  otherViews = {};
  import("./other_views.js")
    .then((module) => (otherViews = module))
    .catch(() => (otherViews = { viewOf: unloadedView, consumerViewOf: unloadedView }))
    .then(redraw);
}

// A browser does not request a module again that has failed to load.
const unloadedView = () => () => [
  errorBox({ message: "this view could not be loaded" }),
  h("div", h("button.primary", { onclick: () => location.reload() }, "Load it again")),
];

/** Return the function that starts the view of the URL, or nothing while its module is loading. */
function starterOfView() {
  const isHome = !pathParts().length && !isConsumer();
  if (!isHome) loadOtherViews();
  if (!session.caller) return undefined;
  if (isHome) return startHome;
  return isConsumer() ? otherViews.consumerViewOf : otherViews.viewOf;
}

const startHome = (_, signal) => homeView(signal);

/** Start and stop the requests that the token and the URL call for. Which ones are allowed depends on the role. */
function synchronize() {
  const known = session.token && connection?.token === session.token && connection.caller.data;
  if (known && hasSignedOutElsewhere(known.name)) {
    revokePlaygroundKey();
    signOut();
  }
  if (connection?.token !== session.token) {
    if (connection?.token) endConversation();
    if (connection?.token && !session.token && !session.error?.status) history.replaceState(null, "", pageUrl());
    forgetRemembered();
    connection?.stop.abort();
    disconnect();
    connection = { token: session.token, stop: new AbortController() };
    if (session.token) connection.caller = poll(connection.stop.signal, "/v1/whoami", 60);
  }
  // A person who is suspended loses the stream at once, long before the next poll.
  const refusal = [connection.caller?.error, live.stream?.error].find((error) => error?.status === 403);
  if (refusal) signOut(refusal);
  if (session.token && connection.caller.data && !session.caller) arrive(connection.caller.data.name);
  session.caller = session.token ? (connection.caller?.data ?? null) : null;
  if (session.caller && !isConsumer() && !live.stream) connect(connection.stop.signal);
  const start = starterOfView();
  const token = start && session.token;
  if (current?.path !== location.pathname || current.token !== token) {
    const isFirst = !current?.token;
    current?.stop.abort();
    dismissAction();
    const stop = new AbortController();
    const view = token && start(pathParts(), stop.signal);
    current = { path: location.pathname, token, stop, takesFocus: !isFirst, describe: view };
  }
}

const connectionError = () => (live.stream ?? connection.caller).error;

function describe() {
  synchronize();
  if (!session.token) return h("main", { key: "sign-in", after: () => (document.title = "gpulayer") }, signInForm());
  const isStale = isLate() || connectionError() !== null;
  return [
    h("a.skip", { href: "#content" }, "Skip to content"),
    topBar(isStale),
    h("div.banner", { role: "alert" }, outage(isStale) || [failedRequest(), accessNotice()]),
    h(
      "main",
      { id: "content", tabindex: -1, class: isStale && "stale", after: (element) => settle(element) },
      h("div", { key: current.path }, current.describe ? current.describe() : h("p.empty", "Loading…")),
    ),
    session.caller && actionOverlays(),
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
  if (live.overview && !otherViews) setTimeout(loadOtherViews, OTHER_VIEWS_DELAY_SECONDS * 1000);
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
    hasRole("submit") && h("a.button.new-job", { href: pageUrl("submit") }, "New job"),
    h(
      "button.quiet",
      { onclick: switchTheme, "aria-label": "Switch the theme", title: "Switch the theme" },
      h("span.theme"),
    ),
    h("button.quiet", { onclick: leave }, "Sign out"),
  );
}

function outage(isStale) {
  const error = connectionError();
  const age = live.overview && h("b", { "aria-live": "off" }, ` The data below is ${duration(ageSeconds())} old.`);
  if (isStale) {
    return h(
      "div.notice.bad",
      `${sentence(error?.message ?? "the node or the leader has stopped responding")}.`,
      age,
      " Reconnecting…",
      hint(error?.hint),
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

/** A view may leave out a card for which it has no data, and the page must not look complete then. */
const failedRequest = () =>
  failure() && h("div.notice.warn", `This page may be incomplete or outdated: ${failure().message}. Trying again…`);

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
// A tab that stays hidden or signed out must not load them after an upgrade, from another release.
setTimeout(loadOtherViews, OTHER_VIEWS_DELAY_SECONDS_MAX * 1000);
// Ages and countdowns change without new data.
setInterval(redraw, 1000);
