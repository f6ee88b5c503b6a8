// Choose the view for each address but that of the home page. main.js says what a view is.

import { h } from "./dom.js";
import { pageUrl } from "./router.js";
import { clusterView } from "./views/cluster.js";
import { gpuUsageView } from "./views/gpu_usage.js";
import { jobView } from "./views/job.js";
import { jobsView } from "./views/jobs.js";
import { keysTab } from "./views/keys.js";
import { modelsView } from "./views/models.js";
import { nodeView } from "./views/node.js";
import { nodesView } from "./views/nodes.js";
import { notebookView } from "./views/notebook.js";
import { peopleView } from "./views/people.js";
import { personView } from "./views/person.js";
import { playgroundView } from "./views/playground.js";
import { requestsTab } from "./views/requests.js";
import { resultsView } from "./views/results.js";
import { servedModelView } from "./views/serve_progress.js";
import { submitView } from "./views/submit.js";
import { usageTab } from "./views/token_usage.js";

const CONSUMER_TABS = {
  keys: ["Keys", keysTab],
  usage: ["Usage", usageTab],
  "usage-month": ["Usage", usageTab],
  requests: ["Requests", requestsTab],
};

export function viewOf([section, name, tab], signal) {
  if (section === "jobs") return name ? jobView(name, tab, signal) : jobsView(signal);
  if (section === "results") return resultsView(signal);
  if (section === "nodes") return name ? nodeView(name, signal) : nodesView(signal);
  if (section === "models" && name === "playground") return playgroundView(signal);
  if (section === "models" && name === "served" && tab) return servedModelView(tab, signal);
  if (section === "models") return modelsView(name, signal);
  if (section === "usage") return gpuUsageView(signal);
  if (section === "cluster") return clusterView(signal);
  if (section === "people") return name ? personView(name, signal) : peopleView(signal);
  if (section === "notebook") return notebookView(signal);
  if (section === "submit") return submitView();
  return () => [h("h1", "Not found"), h("p.empty", "This page does not exist.")];
}

export function consumerViewOf([section, name], signal) {
  if (section === "models" && Object.hasOwn(CONSUMER_TABS, name)) {
    const [title, startTab] = CONSUMER_TABS[name];
    const describe = startTab(signal, name);
    return () => [h("h1", title), describe()];
  }
  const playground = pageUrl("models", "playground");
  if (location.pathname !== playground) history.replaceState(null, "", playground);
  return playgroundView(signal);
}
