"""Liveness under firewall mistakes: every one-way and one-protocol cut of a host, in every state of an assignment.

A host without TCP can serve nothing and gets no assignments, so its work must leave it. A host that only lacks UDP
works normally, so nothing may move. The cut stays in place until the job has reached its goal.
"""

import itertools

import pytest

from gpulayer.core.cluster.commands import CordonNode, StopJob, UncordonNode
from gpulayer.core.cluster.nodes.outages import PATIENCE_SECONDS
from gpulayer.core.views.node_table import make_table
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.node_view import NodeView
from tests.core.cluster.states import batch, service, submit
from tests.sim.clients import GONE
from tests.sim.network import BOTH, Cut, Kind
from tests.sim.processes import Host
from tests.sim.users import with_command
from tests.sim.workload_run import Working
from tests.sim.workloads import are_ready, at_work, attempts, be_well, commit, job_of, runs
from tests.suite import SEED, gate_runs_only

PROTOCOLS: dict[str, frozenset[Kind]] = {"udp": frozenset({"udp"}), "tcp": frozenset({"tcp"}), "all": BOTH}
CASES = [
    "-".join(case)
    for case in itertools.product(
        ("follower", "leader"), ("in", "out", "both"), PROTOCOLS, ("assigned", "starting", "ready", "stopping")
    )
]
# Gossip notices a cut of all protocols. A cut of TCP alone shows only when the host's open links time out.
NOTICED_SECONDS = {"all": 15.0, "tcp": 40.0}
STARTS_SECONDS = 2.0
WEB = with_command(service("web", gpus=1, stop_grace_seconds=5.0), ready=STARTS_SECONDS, stops=3.0)


def block(working: Working, host: Host, direction: str, protocol: str) -> None:
    one = frozenset({host.index})
    rest = frozenset(each.index for each in working.hosts) - one
    if direction != "out":
        working.network.cuts.append(Cut(sources=rest, targets=one, kinds=PROTOCOLS[protocol]))
    if direction != "in":
        working.network.cuts.append(Cut(sources=one, targets=rest, kinds=PROTOCOLS[protocol]))
    keep_publishing(working, host)


def keep_publishing(working: Working, host: Host) -> None:
    """Change the host's record every second, as its load does. Its peers then keep receiving datagrams from it."""
    if working.network.cuts and host.process is not None:
        host.process.set_own({"x/load": str(working.now).encode()})
        working.timeline.after(1.0, keep_publishing, working, host)


def host_with_role(working: Working, role: str) -> Host:
    led = working.leading()
    assert led is not None
    return led.host if role == "leader" else next(host for host in working.hosts if host is not led.host)


def assign(working: Working, spec: JobSpec, host: Host) -> None:
    """Submit a job that may run anywhere, and return as soon as its assignment to `host` is committed."""
    others = [each.disk.node for each in working.hosts if each is not host]
    for node in others:
        commit(working, CordonNode(node=node))
    working.run(0.1)
    led = working.leading()
    assert led is not None
    assert led.machine is not None
    machine, leading = led.machine, working.obeying[led.process].leading
    assert leading is not None
    leading.propose(submit(spec))

    def is_assigned() -> bool:
        job = machine.state.jobs.get(JobId(f"j-{spec.name}"))
        return job is not None and job.replicas[0].assignment is not None

    working.wait_for(is_assigned, 5.0, 0.0005)


def uncordon_all(working: Working) -> None:
    """Uncordon every node, through whichever leader can commit."""

    def is_done() -> bool:
        led = working.leading()
        leading = working.obeying[led.process].leading if led is not None else None
        closed = [node.id for node in leading.state.nodes.values() if node.closed] if leading is not None else None
        for node in closed or ():
            assert leading is not None
            leading.propose(UncordonNode(node=node))
        return closed == []

    working.wait_for(is_done, 10.0, 0.2)


def views_of(working: Working, host: Host) -> list[NodeView]:
    """Return the host as each other node's table shows it."""
    led = working.leading()
    assert led is not None
    views = []
    for process, obeying in working.obeying.items():
        if process.host is not host:
            members = process.gossip.members()
            table = make_table(
                own=obeying.node,
                members=members,
                records={node: obeying.record(node) for node in members},
                registry=None,
                now=process.local_now,
                last_seen_at=process.gossip.last_seen_at,
                is_isolated=process.gossip.is_isolated,
                leader=led.node,
            )
            views.append(table.nodes[host.disk.node])
    return views


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize(
    "case",
    gate_runs_only(CASES, "follower-in-all-ready", "follower-both-tcp-assigned", "leader-in-udp-starting"),
)
def test_a_service_reaches_its_goal_behind_any_firewall_mistake(case: str) -> None:
    role, direction, protocol, stage = case.split("-")
    working = at_work(f"{SEED}/{case}", 4)
    host = host_with_role(working, role)
    assign(working, WEB, host)
    if stage != "assigned":
        working.wait_for(lambda: host in runs(working, "web"), 2.0)
    if stage in ("ready", "stopping"):
        working.wait_for(lambda: are_ready(working, "web"), STARTS_SECONDS + 1.0)
        working.run(1.0)
    if stage == "stopping":
        commit(working, StopJob(job=JobId("j-web"), reason=GONE))
        working.wait_for(lambda: bool(runs(working, "web")[host].stopping), 1.0)
    began = working.now
    block(working, host, direction, protocol)
    uncordon_all(working)

    def is_at_goal() -> bool:
        if working.leading() is None:
            return False
        job = job_of(working, "web")
        if stage == "stopping":
            return not job.is_live
        own = job.replicas[0].assignment
        return own is not None and (own.node == host.disk.node) == (protocol == "udp") and are_ready(working, "web")

    if protocol == "udp":
        working.run(30.0)
        assert is_at_goal()
        assert (attempts(working, "web"), working.across.counts["losses"]) == ([1], 0)
    else:
        working.wait_for(is_at_goal, began + NOTICED_SECONDS[protocol] + STARTS_SECONDS - working.now, 0.1)
        working.run(1.0)
        assert not any(view.is_verified for view in views_of(working, host))
        assert [node.name for node in lost_nodes(working)] == [host.name]
    working.network.cuts.clear()
    be_well(working, 30.0)


def lost_nodes(working: Working) -> list[Node]:
    led = working.leading()
    assert led is not None
    assert led.machine is not None
    return [node for node in led.machine.state.nodes.values() if node.lost_at_utc is not None]


@pytest.mark.full
@pytest.mark.parametrize("protocol", ["tcp", "all"])
@pytest.mark.parametrize("retries", [0, 1])
def test_a_batch_behind_a_firewall_follows_its_loss_rules(protocol: str, retries: int) -> None:
    working = at_work(f"batch/{protocol}", 4)
    host = host_with_role(working, "follower")
    assign(working, with_command(batch("train", retry_max_attempts=retries), lasts=1000.0), host)
    block(working, host, "in", protocol)
    uncordon_all(working)
    working.run(NOTICED_SECONDS[protocol] + 10.0)
    assert attempts(working, "train") == [1]
    working.run(PATIENCE_SECONDS)
    replica = job_of(working, "train").replicas[0]
    assert (replica.outcome, attempts(working, "train")) == (None, [1 + retries])
    assert (replica.awaited_instance is None) == bool(retries)


@pytest.mark.full
@pytest.mark.parametrize("direction", ["in", "out", "both"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_firewall_between_only_the_leader_and_one_host_moves_nothing(direction: str, protocol: str) -> None:
    working = at_work(f"pair/{direction}/{protocol}", 5, service("web", replicas=5))
    leader, host = (frozenset({host_with_role(working, role).index}) for role in ("leader", "follower"))
    pairs = {"in": [(leader, host)], "out": [(host, leader)], "both": [(leader, host), (host, leader)]}[direction]
    working.network.cuts += [Cut(sources=a, targets=b, kinds=PROTOCOLS[protocol]) for a, b in pairs]
    working.run(120.0)
    assert (attempts(working, "web"), working.across.counts["losses"]) == ([1] * 5, 0)
