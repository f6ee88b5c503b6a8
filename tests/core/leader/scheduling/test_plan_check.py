"""Test that any node with the log can reproduce its plans, and reports a mismatch."""

from functools import partial, reduce

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import BlockNode, Command, CommitPlan, LogEntry, StopJob
from gpulayer.core.consensus.log import Entry
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, StateAdvanced
from gpulayer.core.leader.scheduling.plan_check import can_be_checked, difference, when_placed
from gpulayer.core.placement.explaining.refusal import NotEnoughGpusFree, NotPlaceable
from gpulayer.core.placement.explaining.refusal_text import explain
from gpulayer.core.placement.fitting.score import read
from gpulayer.core.placement.plan import Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import Instant
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.states import Act, Cluster, admit, gpu, histories, service, shuffled, submit
from tests.wording import pin

NOW = Instant(0.0)


def planned(state: ClusterState, closed_nodes: dict[NodeId, str]) -> CommitPlan | None:
    """Return the plan that a newly elected leader would propose."""
    leader = Leader()
    leader.step(ClosedNodesChanged(closed_nodes=closed_nodes), NOW)
    found = [effect.command for effect in leader.step(StateAdvanced(state=state), NOW)]
    return next((command for command in found if isinstance(command, CommitPlan)), None)


@pytest.mark.full
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories(), st.sets(st.sampled_from([NodeId("n-1"), NodeId("n-2"), NodeId("n-3")])), st.integers(0, 1000))
def test_a_voter_that_followed_the_log_finds_the_plan_of_a_new_leader(
    history: list[Act], closed: set[NodeId], seed: int
) -> None:
    cluster, planner = Cluster(), Planner()
    for act in history:
        cluster.do(act(cluster.state))
        closed_nodes = {node: "silent" if node in closed else "" for node in cluster.state.nodes}
        command = planned(cluster.state, closed_nodes)
        if command is not None:
            made = PlanMade(before=shuffled(cluster.state, seed), command=command)
            assert can_be_checked(made)
            assert difference(planner, made, placements_max=500) == ""
            assert difference(planner, made, placements_max=1) == "", "its beginning is the beginning of a shorter one"


def test_what_is_not_as_the_log_gives_it_is_told() -> None:
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")), submit(service("a", gpus=1)))
    command = planned(cluster.state, {})
    assert command is not None
    (placement,) = command.placements
    other = replace(placement, node=NodeId("n-n2"), devices=(replace(placement.devices[0], uuid="g2"),))
    made = PlanMade(before=cluster.state, command=replace(command, placements=(other,)))
    pin(difference(Planner(), made, placements_max=9))
    made = PlanMade(before=cluster.state, command=replace(command, placements=()))
    assert "chose nothing" in difference(Planner(), made, placements_max=9)
    cluster.plan()
    made = PlanMade(before=cluster.state, command=command)
    pin(difference(Planner(), made, placements_max=9))


def test_a_plan_of_another_version_is_not_compared() -> None:
    """Planners may differ during a rolling upgrade."""
    cluster = Cluster(admit("n1"), submit(service()))
    command = planned(cluster.state, {})
    assert command is not None
    for unlike in (replace(command, rules=0), replace(command, inputs="")):
        assert not can_be_checked(PlanMade(before=cluster.state, command=unlike))


def test_a_replica_keeps_what_was_weighed_when_it_was_placed() -> None:
    cluster = Cluster(*(admit(f"n{number}", gpu(f"g{number}")) for number in range(8)), submit(service(gpus=1)))
    cluster.plan()
    score, next_best = read(cluster.job().replicas[0].weighed)
    assert score.loss_milli == score.stranded_milli + score.parted_milli + score.sought_milli
    assert [node for node, _ in next_best] == [f"n-n{number}" for number in range(1, 6)]


def test_what_each_node_said_when_a_replica_was_placed_is_made_again_from_the_log() -> None:
    """The second job of the plan was refused because of the first, which has since been stopped."""
    cluster, entries = Cluster(), list[Entry]()

    def commit(command: Command) -> None:
        entry = LogEntry(index=cluster.state.index + 1, term=1, at_utc=float(len(entries)), command=command)
        entries.append(Entry(index=entry.index, term=1, kind="command", payload=encode(entry)))
        cluster.state = apply(cluster.state, entry).state

    for command in (admit("n1", gpu("g1", gib=24)), admit("n2", gpu("g2")), admit("n3", gpu("g3"))):
        commit(command)
    middle = cluster.state
    commit(submit(service("a", gpus=1)))
    commit(submit(service("b", gpus=1)))
    plan = planned(cluster.state, {NodeId("n-n1"): "", NodeId("n-n2"): "", NodeId("n-n3"): "silent"})
    assert plan is not None
    commit(plan)
    commit(StopJob(job=JobId("j-a"), reason=Reason(code="cancelled")))

    def said(job: str, bases: list[ClusterState], attempt: int = 1) -> list[str] | None:
        found = when_placed(
            AttemptId(ReplicaId(JobId(job), 0), attempt),
            bases,
            entries,
            read=partial(decode, LogEntry),
            replay=lambda state, some: reduce(
                lambda before, entry: apply(before, decode(LogEntry, entry.payload)).state, some, state
            ),
        )
        return None if found is None else [explain(each.refusal) for each in found if each.refusal is not None]

    closed = explain(NotPlaceable(node="n3", reason="silent"))
    full = explain(NotEnoughGpusFree(node="n1", needed=1, free=0, all=1))
    for bases in ([ClusterState()], [ClusterState(), middle], [middle, cluster.state]):
        assert said("j-a", bases) == [closed]
        assert said("j-b", bases) == [full, closed]
    assert said("j-b", [cluster.state]) is None, "no state from before it is left"
    assert said("j-b", [middle], attempt=2) is None, "it was not placed"


def test_the_digest_does_not_depend_on_the_wording_of_a_block() -> None:
    """apply() writes the reason of an automatic block, so it differs between nodes that ran different versions."""

    def digest(*commands: Command) -> str:
        planner = Planner()
        planner.index.follow(Cluster(admit("n1", gpu("g1")), *commands).state)
        return planner.index.digest()

    old, new = (BlockNode(node=NodeId("n-n1"), until_utc=100.0, reason=text) for text in ("old", "new"))
    assert digest(old) == digest(new) != digest()
