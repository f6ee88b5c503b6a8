"""Test the free GPUs and the network of some nodes with real jobs, for `gpulayer doctor --gpus`.

A *probe* is a small test program that runs as an ordinary job (probe_jobs.py), and prints *facts*. core/diagnosis turns
those into findings. `test_nodes` tests each free GPU alone, then the copies between a node's GPUs (*peers*), and then
each GPU in a container. Meanwhile a *gang*, a job with one replica on each node, tests the network.

A node is *closed*, and is not tested, if it is not alive or has a restriction (`marks`) such as a cordon. A GPU that is
busy is skipped. `foreign` means that a process outside gpulayer uses it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec import Struct

from gpulayer.client.sync import Client
from gpulayer.core.diagnosis.facts import read_facts
from gpulayer.core.diagnosis.gpu import SLOW_HINT, GpuFacts, failure_of, peer_finding, slow_ones
from gpulayer.core.diagnosis.network import NetworkFacts, network_findings
from gpulayer.model.nodes.finding import Finding, Status
from gpulayer.model.reasons.containers import IMAGE_UNAVAILABLE, PULL_FAILED, PULLING
from gpulayer.model.reasons.kind import codes_of
from gpulayer.optional.doctor.probe_jobs import NO_PYTHON, ProbeJob, ProbeJobs, probe_jobs
from gpulayer.wire.api.jobs import ReplicaJson
from gpulayer.wire.api.node_types import NodeDevice, NodeJson

RENDEZVOUS_SECONDS = 8.0
# The longest that probes/network.py takes: two rendezvous, a connection and its payload, and the wait for the others.
NETWORK_SECONDS = 3 * RENDEZVOUS_SECONDS + 20.0
# Generous. They show that a limited job can use the GPU.
_LIMITS: dict[str, dict[str, Any]] = {
    "memory": {"memory_limit": "4GiB"},
    "cpu": {"cpu_limit": 4},
    "pids": {"pids_limit": 4096},
}
# A job that names no model gets no display card.
_ANY_MODEL = {"gpu_model": ["*"]}
_NO_ROOM_HINT = "run the test again when there is room, or with a token whose quota allows it"
_NO_IMAGE = codes_of(IMAGE_UNAVAILABLE, PULL_FAILED, PULLING)


class Result(Struct, frozen=True):
    finding: Finding
    node: str | None = None
    gpu: NodeDevice | None = None
    engine: str | None = None
    """The container engine through which the test ran."""
    copy_bytes_per_second: float | None = None


@dataclass
class _GpuJob:
    """One replica for each free GPU of a kind. Replicas are placed together, so each gets another GPU."""

    node: NodeJson
    gpus: list[NodeDevice]
    engine: str | None
    probe: ProbeJob


def test_nodes(
    client: Client, nodes: Sequence[NodeJson], *, is_all: bool, image: str | None, seconds: float
) -> list[Result]:
    """Return the results for one node or for all. With an `image`, the GPUs are also tested in containers."""
    results = [each for node in nodes for each in _untested(node)]
    open_nodes = [node for node in nodes if not _why_closed(node)]
    if not open_nodes:
        return results
    with probe_jobs(client) as jobs:
        # A gang cannot name its nodes, but one that is as large as the cluster has them all.
        place = {"nodes": len(open_nodes)} if is_all else {"node": open_nodes[0]["name"]}
        gang = jobs.submit("network", [str(RENDEZVOUS_SECONDS)], NETWORK_SECONDS, **place)
        results += _test_gpus(jobs, open_nodes, None, seconds)
        results += _test_peers(jobs, open_nodes, results, seconds)
        if image is not None:
            results += (each for node in open_nodes for each in _unusable_engine(node))
            fresh = {node["id"]: node for node in client.nodes()}  # the queue may have taken GPUs meanwhile
            able = [fresh.get(node["id"], node) for node in open_nodes if _engine_of(node)]
            results += _test_gpus(jobs, able, image, seconds)
        jobs.wait([gang])
        results += _network_results(gang)
    if {each.finding.status for each in results if each.finding.check == "gpu"} == {"skipped"}:
        results.append(Result(Finding("gpus", "warning", "no GPU was tested", "run the test again when some are free")))
    return sorted(results, key=_position)


def _position(result: Result) -> tuple[bool, str, bool, int]:
    gpu = result.gpu
    return (
        result.node is None,
        result.node or "",
        result.finding.check in ("peers", "network"),
        (gpu and gpu["index"]) or 0,
    )


def _why_closed(node: NodeJson) -> str:
    return (
        f"it is {node['state']}" if node["state"] != "alive" else ", ".join(f"it is {each}" for each in node["marks"])
    )


def _engine_of(node: NodeJson) -> str | None:
    found = node.get("containers")
    return found["engine"] if found and not found["error"] else None


def _is_free(gpu: NodeDevice) -> bool:
    return gpu["kind"] in ("cuda", "rocm") and not (
        gpu["unhealthy"] or gpu["blocked"] or gpu["foreign"] or gpu["held_by"]
    )


def _untested(node: NodeJson) -> Iterator[Result]:
    name = node["name"]
    gpus = [each for each in node["devices"] if each["kind"] != "cpu"]
    if why := _why_closed(node):
        hint = f"see `gpulayer node status {name}`; only a node that takes jobs can be tested"
        yield Result(
            Finding("node", "skipped" if node["state"] == "alive" else "warning", f"not tested: {why}", hint), name
        )
        return
    if node["gpu_detect"] == "error":
        text = "; ".join(node["undetected"]) or "the driver cannot be read"
        yield Result(Finding("driver", "error", text, "run `gpulayer doctor` on the node"), name)
    elif not gpus:
        yield Result(Finding("driver", "warning", "no GPU to test", "if the node has GPUs, install their driver"), name)
    for gpu in gpus:
        if gpu["unhealthy"]:
            finding = Finding(
                "gpu", "error", f"unhealthy: {gpu['unhealthy']}", "see the remedies in docs/reference/gpus.md"
            )
        elif gpu["held_by"] or gpu["foreign"]:
            finding = Finding("gpu", "skipped", "busy with a job" if gpu["held_by"] else "busy with another program")
        elif not _is_free(gpu):
            finding = Finding("gpu", "skipped", "blocked" if gpu["blocked"] else f"no test for the kind {gpu['kind']}")
        else:
            continue
        yield Result(finding, name, gpu)


def _unusable_engine(node: NodeJson) -> Iterator[Result]:
    if (found := node.get("containers")) and found["error"]:
        hint = "run `gpulayer doctor` on the node"
        yield Result(Finding("engine", "warning", f"containers were not tested: {found['error']}", hint), node["name"])


def _test_gpus(jobs: ProbeJobs, nodes: Sequence[NodeJson], image: str | None, seconds: float) -> list[Result]:
    submitted = []
    for node in nodes:
        limits = {key: value for name in node.get("limits") or () for key, value in _LIMITS.get(name, {}).items()}
        for kind in ("cuda", "rocm"):
            if gpus := [each for each in node["devices"] if each["kind"] == kind and _is_free(each)]:
                needs = {"node": node["name"], "accelerator": kind, "gpus": 1, "replicas": len(gpus), "spread": "any"}
                probe = jobs.submit(
                    "gpu",
                    [kind, str(seconds)],
                    seconds,
                    image=image,
                    on_replica_end="keep",
                    **needs,
                    **limits,
                    **_ANY_MODEL,
                )
                submitted.append(_GpuJob(node, gpus, image and _engine_of(node), probe))
    jobs.wait([each.probe for each in submitted])
    return [result for each in submitted for result in _gpu_results(each)]


def _test_peers(jobs: ProbeJobs, nodes: Sequence[NodeJson], alone: Sequence[Result], seconds: float) -> list[Result]:
    """Test the copies between each node's free NVIDIA GPUs. A job cannot name its GPUs, so all must have passed."""
    passed = {(each.node, each.gpu["uuid"]) for each in alone if each.gpu and each.copy_bytes_per_second}
    submitted = []
    for node in nodes:
        gpus = [each for each in node["devices"] if each["kind"] == "cuda" and _is_free(each) and not each["parent"]]
        if len(gpus) > 1 and all((node["name"], each["uuid"]) in passed for each in gpus):
            needs = {"node": node["name"], "accelerator": "cuda", "gpus": len(gpus), **_ANY_MODEL}
            submitted.append((node, jobs.submit("gpu", ["peers", str(seconds)], seconds, **needs)))
    jobs.wait([probe for _, probe in submitted])
    return [Result(_peer_finding(node, probe), node["name"]) for node, probe in submitted]


def _peer_finding(node: NodeJson, probe: ProbeJob) -> Finding:
    if probe.status is None or not probe.output:
        return _not_run(probe, "peers", "copies between GPUs were")
    names = {each["uuid"]: f"GPU {each['index']}" for each in node["devices"] if each["index"] is not None}
    return peer_finding(read_facts(GpuFacts, probe.output[0]), names, _ending_text(probe.status["replicas"][0]))


def _gpu_results(job: _GpuJob) -> Iterator[Result]:
    name = job.node["name"]
    probe = job.probe
    replicas = probe.status["replicas"] if probe.status else []
    if not probe.output:
        subject = "1 free GPU was" if len(job.gpus) == 1 else f"{len(job.gpus)} free GPUs were"
        yield Result(_not_run(probe, "gpu", subject, job.engine), name, None, job.engine)
        return
    by_uuid = {each["uuid"]: each for each in job.node["devices"]}
    read = [(each, read_facts(GpuFacts, probe.output.get(each["index"], ()))) for each in replicas]
    ran = {found.assigned: each for each, found in read}
    facts = {found.assigned: found for _, found in read}
    if "" in ran:
        text = f"a replica did not run its test: {probe.problem or _ending_text(ran[''])}"
        yield Result(Finding("gpu", "warning", text, "run the test again"), name, None, job.engine)
    slow = _slow_gpus(facts, by_uuid)
    for uuid, gpu in by_uuid.items():
        if uuid not in ran:
            if gpu in job.gpus:
                text = "not tested: a quota or another job left no room for all tests at once"
                yield Result(Finding("gpu", "warning", text, _NO_ROOM_HINT), name, gpu, job.engine)
            continue
        speed = facts[uuid].copy_bytes_per_second
        in_container = job.engine is not None
        finding = failure_of(
            facts[uuid], kind=gpu["kind"], uuid=uuid, in_container=in_container, ending=_ending_text(ran[uuid])
        )
        if finding is None and uuid in slow:
            text = f"copies only {speed / 1e9:.1f} GB/s from the host, and its siblings {slow[uuid] / 1e9:.1f} GB/s"
            finding = Finding("gpu", "warning", text, SLOW_HINT)
        finding = finding or Finding("gpu", "ok", f"passed; copies {speed / 1e9:.1f} GB/s from the host")
        yield Result(finding, name, gpu, job.engine, speed or None)


def _slow_gpus(facts: Mapping[str, GpuFacts], gpus: Mapping[str, NodeDevice]) -> dict[str, float]:
    """Return the UUIDs of the GPUs that copy more slowly than others of their model, each with the others' speed."""
    speeds = defaultdict[str, dict[str, float]](dict)
    for uuid in facts.keys() & gpus.keys():
        if facts[uuid].copy_bytes_per_second:
            speeds[gpus[uuid]["model"]][uuid] = facts[uuid].copy_bytes_per_second
    return {uuid: usual for siblings in speeds.values() for uuid, usual in slow_ones(siblings).items()}


def _ending_text(replica: ReplicaJson) -> str:
    found = replica["reason"] or replica["last_exit"]
    return found["text"] if found else replica["state"]


def _not_run(probe: ProbeJob, check: str, subject: str, engine: str | None = None) -> Finding:
    """Explain a job that produced no facts."""
    replicas = probe.status["replicas"] if probe.status else []
    reason = next((each["reason"] for each in replicas if each["reason"]), None)
    code = reason["code"] if reason else ""
    why = probe.problem or (reason["text"] if reason else "it has no output")
    status: Status = "warning"
    if any(each["last_exit"] and each["last_exit"]["code"] == NO_PYTHON for each in replicas):
        why = f"{'the image' if engine else 'the job'} has no Python 3.8 or newer"
        hint = "pass an image that has one with --image" if engine else "install python3 where jobs can run it"
    elif code in _NO_IMAGE:
        hint = "pass an image that has Python with --image, or use --no-containers"
    elif all(each["state"] == "waiting" and not each["attempt"] for each in replicas):
        hint = _NO_ROOM_HINT
    else:
        status = "error"
        hint = (reason and reason["hint"]) or "run `gpulayer doctor` on the node"
    return Finding(check, status, f"{subject} not tested: {why}", hint)


def _network_results(probe: ProbeJob) -> Iterator[Result]:
    replicas = probe.status["replicas"] if probe.status else []
    if not replicas or any(each["index"] not in probe.output for each in replicas):
        yield Result(_not_run(probe, "network", "the network was"))
        return
    ranks = [(each["node"] or "", read_facts(NetworkFacts, probe.output[each["index"]])) for each in replicas]
    yield from (Result(finding, node) for node, finding in network_findings(ranks))
