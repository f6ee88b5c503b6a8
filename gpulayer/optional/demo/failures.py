"""The demo's show: kill a replica, then a node's daemon, then the leader, while a service handles requests."""

import os
import signal
import sys
import time

from gpulayer.cli.render import print_now
from gpulayer.client.methods.waits import is_all_ready
from gpulayer.client.requests import batch, service
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError, WaitTimeout
from gpulayer.optional.demo.cluster import LEAVE_SECONDS_MAX, NODES, READY_SECONDS_MAX, Cluster, Node, wait_for
from gpulayer.optional.demo.service import SERVER, Traffic
from gpulayer.optional.demo.yielding import show_yielding
lazy from gpulayer.wire.api.jobs import ReplicaJson
lazy from gpulayer.wire.api.node_types import NodeJson

RESTART_SECONDS_MAX = 60.0
CANCEL_SECONDS_MAX = 60.0
# Enough to detect a gap of 0.1 s.
REQUESTS_PER_SECOND = 50
CALM_SECONDS = 1.0
"""How long requests are counted between two failures."""


def show_failures(cluster: Cluster) -> None:
    report = cluster.report
    client = cluster.nodes[-1].client
    names = ", ".join(node.name for node in cluster.nodes)
    report(f"{names} form a cluster, with their data in {cluster.directory}")
    script = cluster.directory / "serve.py"
    script.write_text(SERVER)
    options = "--service --name demo --replicas 2 --expose --public"
    report(f"on {cluster.nodes[-1].name}: gpulayer submit {options} -- python {script.name}")
    job = client.submit(service([sys.executable, str(script)], name="demo", replicas=2, expose=True, public=True))
    job.endpoints(wait=READY_SECONDS_MAX)
    victim, observer = _parts(cluster, job)
    job = observer.client.job(job.id)
    before = _when_ready(job)
    for replica in before:
        report(
            f"replica {replica['index']} is ready at {replica['endpoint']} on {replica['node']} (pid {replica['pid']})"
        )
    url = job.url()
    report(f"sending {REQUESTS_PER_SECOND} requests per second to {url}, the gateway of {observer.name}")
    with Traffic(url, REQUESTS_PER_SECOND) as traffic:
        time.sleep(CALM_SECONDS)
        first = _kill_replica(cluster, job, before[0], traffic)
        time.sleep(CALM_SECONDS)
        _kill_daemon(cluster, job, victim, observer, traffic)
        _kill_leader(cluster)
        time.sleep(CALM_SECONDS)
    cause = " (the killed replica was serving them)" if traffic.failed else ""
    report(f"requests: {traffic.succeeded} succeeded, {traffic.failed} failed{cause}")
    after = _when_ready(job)
    if after[1]["pid"] != before[1]["pid"] or after[0]["pid"] != first["pid"]:
        raise GpulayerError("a healthy replica was replaced", hint="report this as a bug")
    report("gpulayer job logs demo.0:")
    for line in job.logs(replica=0):
        print_now(f"         {line.text if line.kind == 'output' else '--- ' + line.text}")
    if not traffic.succeeded:
        raise GpulayerError("no request succeeded", hint="report this as a bug")
    job.cancel(wait=CANCEL_SECONDS_MAX)
    report("gpulayer job cancel demo: all of its processes have ended")
    show_yielding(cluster, script)
    for node in cluster.nodes:
        _audit(node)
    report("gpulayer audit: 0 differences")


def _audit(node: Node) -> None:
    """Wait until the audit is clean. A released shim needs a moment to exit."""
    deadline = time.monotonic() + LEAVE_SECONDS_MAX
    while differences := node.client.audit()["differences"]:
        if time.monotonic() > deadline:
            raise GpulayerError(f"audit of {node.name}: {differences[0]['text']}", hint="report this as a bug")


def _when_ready(job: Job) -> list[ReplicaJson]:
    """Wait until the job is ready, and return its replicas."""
    for status in job.watch(READY_SECONDS_MAX):
        if is_all_ready(status):
            return list(status["replicas"])
    raise GpulayerError("the service ended before it was ready", hint="report this as a bug")


def _kill_replica(cluster: Cluster, job: Job, victim: ReplicaJson, traffic: Traffic) -> ReplicaJson:
    cluster.report(
        f"kill -9 {victim['pid']} (replica 0); {traffic.succeeded} requests succeeded so far, {traffic.failed} failed"
    )
    assert victim["pid"] is not None, "a ready replica has a process"
    os.kill(victim["pid"], signal.SIGKILL)
    killed_at = time.monotonic()
    after = _restarted(job, victim)
    cluster.report(
        f"replica 0 is ready again at {after['endpoint']} (pid {after['pid']}),"
        f" {time.monotonic() - killed_at:.2f}s after the kill; restarts={after['restarts']}"
    )
    return after


def _parts(cluster: Cluster, job: Job) -> tuple[Node, Node]:
    """Choose the node whose daemon is killed, which has a replica and is not the first, and the node to query."""
    hosts = {replica["node"] for replica in job.status()["replicas"]}
    victim = next(node for node in cluster.nodes[1:] if node.name in hosts)
    return victim, next(node for node in cluster.nodes[1:] if node is not victim)


def _kill_daemon(cluster: Cluster, job: Job, node: Node, other: Node, traffic: Traffic) -> None:
    failed = traffic.failed
    cluster.report(f"kill -9 {node.process.pid} (the daemon of {node.name}); its replica keeps serving")
    node.process.kill()
    node.process.wait()
    killed_at = time.monotonic()
    wait_for(lambda: _seen_by(other, node.name)["state"] == "unsupervised", f"{other.name} to notice")
    cluster.report(
        f"{time.monotonic() - killed_at:.2f}s after the kill, {other.name} reports {node.name} as unsupervised "
        "(its host is up, its daemon is down)"
    )
    time.sleep(CALM_SECONDS)
    cluster.report(f"requests failed meanwhile: {traffic.failed - failed}; restarting the daemon of {node.name}")
    node.start()
    node.wait_until_ready()
    wait_for(lambda: _seen_by(other, node.name)["state"] == "alive", f"{node.name} to be alive again")
    wait_for(lambda: job.status()["state"] == "running", "the service to be running")
    cluster.report(f"{node.name} is alive again and has adopted its replica, whose pid is unchanged")


def _kill_leader(cluster: Cluster) -> None:
    """Kill the leader, and show that the next submit succeeds."""
    votes = cluster.nodes[0].client
    wait_for(lambda: len(votes.cluster()["voters"]) == NODES, "three voters")
    name = wait_for(lambda: votes.cluster()["leader"], "a leader")
    led = next(node for node in cluster.nodes if node.name == name)
    other = next(node for node in cluster.nodes if node is not led)
    cluster.report(f"kill -9 {led.process.pid} (the daemon of {led.name}, the leader)")
    led.process.kill()
    led.process.wait()
    killed_at = time.monotonic()
    other.client.submit(batch(["true"], name="next"))
    taken = time.monotonic() - killed_at
    cluster.report(
        f"failover: {taken:.2f}s after the kill, {other.name} accepted the next job; "
        f"{other.client.cluster()['leader']} is the new leader"
    )
    led.start()
    led.wait_until_ready()
    wait_for(lambda: _seen_by(other, led.name)["state"] == "alive", f"{led.name} to be alive again")


def _seen_by(node: Node, name: str) -> NodeJson:
    return next(each for each in node.client.nodes() if each["name"] == name)


def _restarted(job: Job, victim: ReplicaJson) -> ReplicaJson:
    try:
        for status in job.watch(RESTART_SECONDS_MAX):
            replica = status["replicas"][0]
            if replica["state"] == "ready" and replica["pid"] not in (None, victim["pid"]):
                return replica
    except WaitTimeout:
        pass
    raise GpulayerError(f"replica 0 was not ready again within {RESTART_SECONDS_MAX:g}s", hint="report this as a bug")
