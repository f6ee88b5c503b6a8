// Point out what stops no work: failing requests, warnings and idle GPUs.

import { counted, duration, number } from "../format.js";
import { gpusOf, idleSecondsOf, isUp, live } from "../live.js";
import { jobLink, nodeLink } from "../widgets.js";
import { entryList } from "./problems.js";

const ERROR_SHARE_MIN = 0.01;

const ofNode = (node) =>
  node.warnings.map((text) => ({ tone: "warn", label: "warning", subject: nodeLink(node.name), text }));

function* ofJob(job) {
  const notice = (label, why) => ({ tone: "warn", label, subject: jobLink(job.id, job.name), ...why });
  const { requests_per_second: requests, errors_per_second: errors } = live.overview.requests.get(job.id) ?? {};
  if (errors > requests * ERROR_SHARE_MIN) {
    yield notice("errors", { text: `${number(errors)} of ${number(requests)} requests per second fail` });
  }
  if (job.reason?.code === "never_fits") yield notice("cannot run", job.reason);
  // An unreachable node is a problem, which is not repeated for each of its jobs.
  else if (job.warning && !job.warning.code.startsWith("node_")) yield notice("warning", job.warning);
}

function* ofIdleGpus() {
  const jobs = new Map();
  for (const node of live.nodes) {
    for (const gpu of gpusOf(node)) {
      const seconds = idleSecondsOf(node, gpu);
      for (const { job, name, share } of seconds ? gpu.held_by : []) {
        const known = jobs.get(job) ?? { name, gpus: 0, seconds };
        jobs.set(job, { name, gpus: known.gpus + share, seconds: Math.min(seconds, known.seconds) });
      }
    }
  }
  for (const [id, { name, gpus, seconds }] of [...jobs].sort(
    ([, a], [, b]) => b.gpus * b.seconds - a.gpus * a.seconds,
  )) {
    const text = `holds ${counted(gpus, "GPU")} that ${gpus === 1 ? "has" : "have"} been idle for ${duration(seconds)}`;
    yield { tone: "quiet", label: "idle", subject: jobLink(id, name), text };
  }
}

export function notices(paging) {
  const faults = live.overview.problems?.filter((problem) => problem.code !== "open_port");
  const listed = new Set(faults?.map((problem) => problem.job_id));
  const jobs = live.jobs.filter((job) => job.ended_at_utc === null && !listed.has(job.id));
  const found = [
    ...jobs.flatMap((job) => [...ofJob(job)]),
    ...live.nodes.filter(isUp).flatMap(ofNode),
    ...ofIdleGpus(),
  ];
  return found.length > 0 && entryList("Notices", found, paging);
}
