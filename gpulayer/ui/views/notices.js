// Point out what stops no work: failing requests, warnings and idle GPUs.

import { counted, duration, number } from "../format.js";
import { gpusOf, idleSecondsOf, isUp, live } from "../live.js";
import { isOwn } from "../session.js";
import { nodeLink } from "../widgets.js";
import { entryList, jobOfOwner } from "./problems.js";

const ERROR_SHARE_MIN = 0.01;

const ofNode = (node) =>
  node.warnings.map((text) => ({ tone: "warn", label: "warning", subject: nodeLink(node.name), text }));

function* ofFailingRequests(job) {
  const { requests_per_second: requests, errors_per_second: errors } = live.overview.requests.get(job.id) ?? {};
  if (errors > requests * ERROR_SHARE_MIN) {
    const text = `${number(errors)} of ${number(requests)} requests per second fail`;
    yield { tone: "warn", label: "errors", subject: jobOfOwner(job.id, job.name), text };
  }
}

function* ofJob(job) {
  const notice = (label, why) => ({ tone: "warn", label, subject: jobOfOwner(job.id, job.name), ...why });
  yield* ofFailingRequests(job);
  if (job.reason?.code === "never_fits") yield notice("cannot run", job.reason);
  // An unreachable node is a problem, which is not repeated for each of its jobs.
  else if (job.warning && !job.warning.code.startsWith("node_")) yield notice("warning", job.warning);
}

function* ofIdleGpus(isShown) {
  const jobs = new Map();
  for (const node of live.nodes) {
    for (const gpu of gpusOf(node)) {
      const seconds = idleSecondsOf(node, gpu);
      for (const { job, name, share } of seconds ? gpu.held_by : []) {
        if (!isShown(live.overview.jobs.get(job))) continue;
        const known = jobs.get(job) ?? { name, gpus: 0, seconds };
        jobs.set(job, { name, gpus: known.gpus + share, seconds: Math.min(seconds, known.seconds) });
      }
    }
  }
  for (const [id, { name, gpus, seconds }] of [...jobs].sort(
    ([, a], [, b]) => b.gpus * b.seconds - a.gpus * a.seconds,
  )) {
    const text = `holds ${counted(gpus, "GPU")} that ${gpus === 1 ? "has" : "have"} been idle for ${duration(seconds)}`;
    yield { tone: "quiet", label: "idle", subject: jobOfOwner(id, name), text };
  }
}

export function notices(paging) {
  const faults = live.overview.problems?.filter((problem) => problem.code !== "open_port");
  const listed = new Set(faults?.map((problem) => problem.job_id));
  const jobs = live.jobs.filter((job) => job.ended_at_utc === null && !listed.has(job.id));
  const found = [
    ...ofIdleGpus(() => true),
    ...jobs.flatMap((job) => [...ofJob(job)]),
    ...live.nodes.filter(isUp).flatMap(ofNode),
  ];
  return found.length > 0 && entryList("Notices", found, paging);
}

/** The card of the caller's jobs already has their reasons and warnings. */
export function ownNotices(paging) {
  const found = [
    ...live.jobs.filter(isOwn).flatMap((job) => [...ofFailingRequests(job)]),
    ...ofIdleGpus((job) => job && isOwn(job)),
  ];
  return found.length > 0 && entryList("Notices", found, paging);
}
