"""Test rolling updates: their order, stop-first replacement and rollback."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.cluster.commands import (
    CordonNode,
    RaiseFeatureLevel,
    ScaleJob,
    StopReplica,
    UncordonNode,
)
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, StateAdvanced
from gpulayer.core.views.replica_status import why_restarted
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Exit, ReplicaStatus
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import Cluster, admit, gpu, service, submit
from tests.core.leader.fleet import STEP, Fleet, Program, spec
from tests.wording import pin


def fleet(nodes: int, *, replicas: int = 1, v1: Program | None = None, v2: Program | None = None, **more: Any) -> Fleet:
    """Return a fleet of single-GPU nodes. Each replica needs one GPU."""
    made = Cluster(*(admit(f"n{node}", gpu(f"g{node}")) for node in range(1, nodes + 1)))
    made.do(submit(spec("v1", service(replicas=replicas, gpus=1, **more))))
    found = Fleet(cluster=made, programs={"v1": v1 or Program(), "v2": v2 or Program()})
    found.step(StateAdvanced(state=made.state))
    found.go(5)
    assert found.ready[-1][1][0] == replicas
    return found


def test_an_update_waits_for_the_gpu_of_a_draining_instance_instead_of_stopping_another() -> None:
    two = fleet(3, replicas=2, drain_timeout_seconds=70.0)
    two.update("v2")
    two.go(90)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v2"}, 2)


def test_without_a_spare_gpu_long_drains_only_delay_an_update() -> None:
    two = fleet(2, replicas=2, drain_timeout_seconds=70.0)
    two.update("v2")
    two.go(170)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v2"}, 1)


def test_without_a_spare_gpu_the_old_one_ends_first_and_nothing_waits_for_ever() -> None:
    one = fleet(1)
    one.update("v2")
    one.go(20)
    assert one.job.rollout is None
    assert one.runs == {"v2"}
    assert one.job.revision == 2
    assert one.least == 0


def test_with_a_spare_gpu_one_is_ready_all_along() -> None:
    two = fleet(2)
    two.update("v2")
    two.go(20)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v2"}, 1)


def test_replicas_are_replaced_one_at_a_time() -> None:
    four = fleet(4, replicas=4)
    four.update("v2")
    four.go(80)
    assert (four.job.rollout, four.runs, four.least) == (None, {"v2"}, 3)


def test_as_many_at_a_time_as_was_asked_for() -> None:
    four = fleet(4, replicas=4)
    four.update("v2", max_unavailable=2)
    four.go(40)
    assert (four.job.rollout, four.runs, four.least) == (None, {"v2"}, 2)


def test_an_update_that_always_fails_takes_one_replica_at_most_and_is_taken_back() -> None:
    four = fleet(4, replicas=4, v2=Program(crashes_after=0.0))
    four.update("v2")
    four.go(60)
    assert (four.job.rollout, four.runs, four.least) == (None, {"v1"}, 3)
    assert four.job.revision == 3
    failed = four.job.past[-1].failed
    assert failed is not None
    pin(failed.text)


def test_one_that_fails_soon_after_it_was_ready_has_not_taken_over() -> None:
    two = fleet(2, v2=Program(crashes_after=2.0))
    two.update("v2")
    two.go(30)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v1"}, 1)
    assert two.job.replicas[0].assignment is not None
    assert two.job.replicas[0].assignment.attempt == 1, "what served all along was not touched"


@pytest.mark.parametrize("exit_code", [3, 0])
def test_a_replica_of_the_new_revision_that_ends_for_good_does_not_end_the_service(exit_code: int) -> None:
    """This includes exit code 0, such as from a program that only prints its help."""
    for nodes in (1, 2):
        one = fleet(nodes, v2=Program(crashes_after=0.0, ends_for_good=True, exit_code=exit_code))
        one.update("v2")
        one.go(30)
        assert (one.job.rollout, one.runs, one.job.outcome) == (None, {"v1"}, None)


@pytest.mark.parametrize("more", [{"on_worker_loss": "service"}, {"stop_after_seconds": 30.0}])
def test_what_is_one_or_may_not_run_twice_is_updated_to_the_end(more: dict[str, Any]) -> None:
    two = fleet(3, replicas=2, **more)
    two.update("v2")
    two.go(60)
    assert (two.job.rollout, two.runs) == (None, {"v2"})


def test_what_may_not_run_twice_goes_on_where_nothing_new_has_a_place() -> None:
    two = fleet(2, stop_after_seconds=30.0)
    two.do(CordonNode(node=NodeId("n-n1")))
    two.do(CordonNode(node=NodeId("n-n2")))
    two.update("v2")
    two.go(20)
    assert (two.runs, two.least) == ({"v1"}, 1)
    two.do(UncordonNode(node=NodeId("n-n2")))
    two.go(20)
    assert (two.job.rollout, two.runs) == (None, {"v2"})


def test_a_replica_that_finds_no_place_does_not_hold_up_the_others() -> None:
    """An update must start even with more replicas than nodes."""
    one = fleet(1)
    one.do(admit("n1", gpu("g1"), gpu("g2")))
    one.do(ScaleJob(job=one.job.id, replicas=2))
    one.go(5)
    one.update("v2")
    one.go(20)
    assert (one.runs, one.least) == ({"v2"}, 1)


def test_where_replicas_are_missing_already_no_other_one_ends_first_unless_so_many_may_be_missing() -> None:
    two = fleet(2, replicas=2)
    two.do(ScaleJob(job=two.job.id, replicas=3))
    two.go(5)
    two.update("v2")
    two.go(20)
    assert (two.runs, two.least) == ({"v1"}, 2)
    two.update("v2", max_unavailable=2, renews=True)
    two.go(40)
    assert (two.runs, two.least) == ({"v2"}, 1)


def test_who_allows_that_all_are_missing_gets_the_update_where_only_one_has_a_place() -> None:
    one = fleet(1)
    one.do(ScaleJob(job=one.job.id, replicas=2))
    one.update("v2")
    one.go(20)
    assert one.runs == {"v1"}
    one.update("v2", max_unavailable=2, renews=True)
    one.go(20)
    assert one.runs == {"v2"}


def test_who_stops_a_replica_that_is_being_replaced_keeps_the_one_that_loads_already() -> None:
    two = fleet(2, v2=Program(loads_for=8.0))
    two.update("v2")
    two.go(3)
    two.do(StopReplica(job=two.job.id, replica=0))
    two.go(8)
    assert two.job.replicas[0].assignment is not None
    assert two.job.replicas[0].assignment.attempt == 2
    assert two.ready[-1][1] == (0, 1)


def test_new_processes_of_the_same_revision_are_replaced_one_by_one_too() -> None:
    two = fleet(2, replicas=2)
    two.update("v1", renews=True)
    two.go(40)
    assert (two.job.rollout, two.least) == (None, 1)
    assert [replica.current_attempt for replica in two.job.replicas] == [2, 2]


def test_what_serves_nobody_is_replaced_at_once() -> None:
    four = fleet(4, replicas=4, v1=Program(crashes_after=10.0))
    four.go(12)
    assert four.ready[-1][1] == (0, 0)
    four.update("v2")
    four.go(14)
    assert (four.job.rollout, four.runs) == (None, {"v2"})
    assert four.ready[-1][1] == (0, 4)


@pytest.mark.parametrize("is_leader_new", [False, True])
def test_what_a_restarted_daemon_has_not_checked_yet_is_not_taken_for_idle(is_leader_new: bool) -> None:
    """Replicas that are too busy for its first probe must not all be stopped at once."""
    three = fleet(4, replicas=3, v2=Program(loads_for=600.0))
    old = [replica.assignment.id for replica in three.job.replicas if replica.assignment]
    three.update("v2")
    three.go(60)
    three.since |= dict.fromkeys(old, three.now + 10)
    if is_leader_new:
        three.leader = Leader()
        three.step(StateAdvanced(state=three.cluster.state))
    three.go(60)
    assert three.ready[-1][1] == (3, 0)


@pytest.mark.parametrize(("nodes", "least"), [(4, 3), (3, 2)])
def test_what_is_too_busy_to_be_checked_for_however_long_is_replaced_in_turn(nodes: int, least: int) -> None:
    three = fleet(nodes, replicas=3, v2=Program(loads_for=20.0))
    three.programs["v1"].busy = (0, 1, 2)
    three.go(60)
    three.update("v2")
    three.go(120)
    assert (three.job.rollout, three.runs, three.least) == (None, {"v2"}, least)


@pytest.mark.parametrize("busy_after", [None, 1.0])
def test_the_only_ready_replica_is_not_stopped_for_one_that_may_hang(busy_after: float | None) -> None:
    two = fleet(2, replicas=2, v2=Program(loads_for=60.0))
    ready = two.job.replicas[0].assignment
    assert ready is not None
    if busy_after is None:
        two.programs["v1"].busy = (1,)
        two.go(1)
    two.update("v2")
    two.go(busy_after or 0)
    two.programs["v1"].busy = (1,)
    two.go(50)
    assert ready.id in [copy.id for copy in two.job.replicas[0].instances if not copy.withdrawn]
    two.go(150)
    assert (two.job.rollout, two.runs) == (None, {"v2"})


def test_an_update_without_room_goes_on_when_the_replica_that_was_to_stand_in_fails() -> None:
    """Otherwise the first would wait for the second to be ready, and the second for the first one's GPU."""
    two = fleet(2, replicas=2)
    two.update("v2")
    two.go(1)
    two.broken.add(two.job.replicas[1].instances[0].id)
    two.go(60)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v2"}, 1)


@given(
    fates=st.lists(st.sampled_from(["ready", "busy", "broken"]), min_size=2, max_size=4),
    spare=st.integers(0, 1),
    at_once=st.integers(1, 3),
    after=st.sampled_from([0.0, 1.0]),
)
@pytest.mark.full
def test_an_update_ends_without_an_outage_whichever_of_the_old_replicas_are_unwell(
    fates: list[str], spare: int, at_once: int, after: float
) -> None:
    some = fleet(len(fates) + spare, replicas=len(fates), v2=Program(loads_for=4.0))
    old = [replica.instances[0].id for replica in some.job.replicas]
    if after:
        some.update("v2", max_unavailable=min(at_once, len(fates) - 1))
        some.go(after)
    some.programs["v1"].busy = tuple(index for index, fate in enumerate(fates) if fate == "busy")
    some.broken |= {copy for copy, fate in zip(old, fates, strict=True) if fate == "broken"}
    some.go(0.5)
    if not after:
        some.update("v2", max_unavailable=min(at_once, len(fates) - 1))
    some.go(70)
    assert (some.job.rollout, some.runs) == (None, {"v2"})
    assert some.least or set(fates) == {"broken"}


def test_what_runs_and_never_gets_ready_is_replaced_where_there_is_no_room() -> None:
    two = fleet(2, replicas=2)
    two.programs["v1"].loads_for = 9000.0
    two.go(1)
    two.update("v2")
    two.go(45)
    assert (two.job.rollout, two.runs) == (None, {"v2"})


@pytest.mark.parametrize(("away_for", "least"), [(20.0, 1), (90.0, 0)])
def test_a_spare_gpu_whose_daemon_restarts_is_waited_for_but_not_for_ever(away_for: float, least: int) -> None:
    """The only replica must not be stopped while a spare GPU is just briefly unavailable."""
    two = fleet(2)
    assert two.job.replicas[0].assignment is not None
    nodes, own = two.cluster.state.nodes, two.job.replicas[0].assignment.node
    two.step(ClosedNodesChanged(closed_nodes=dict.fromkeys(nodes, "unsupervised") | {own: ""}))
    two.update("v2")
    two.go(away_for)
    two.step(ClosedNodesChanged(closed_nodes=dict.fromkeys(nodes, "")))
    two.go(20)
    assert (two.job.rollout, two.runs, two.least) == (None, {"v2"}, least)


A_COPY = AttemptId(ReplicaId(JobId("j-a"), 0), 2)


@pytest.mark.parametrize(
    ("code", "speaks_against_it"),
    [
        ("exit_nonzero", True),
        ("exit_zero", True),
        ("never_ready", True),
        ("bad_command", True),
        ("bad_workdir", True),
        ("spawn_failed", False),
        ("disk_full", False),
        ("interrupted", False),
        ("restart_requested", False),
        ("no_current_orders", False),
    ],
)
def test_a_run_that_cannot_begin_speaks_against_the_new_revision_and_a_host_that_goes_down_does_not(
    code: str, speaks_against_it: bool
) -> None:
    """A missing program must trigger a rollback instead of endless retries, and a reboot must not."""
    waits = ReplicaStatus(attempt=A_COPY, state="backing_off", reason=Reason(code=code, text="why"))
    assert (why_restarted(waits) == Reason(code=code, text="why")) == speaks_against_it


@pytest.mark.parametrize(
    ("ended_by", "speaks_against_it"),
    [("itself", True), ("stop:never_ready", True), ("shim_terminated", False), ("spawn_failed", False)],
)
def test_what_a_run_ended_by_is_remembered_in_the_next_one(ended_by: str, speaks_against_it: bool) -> None:
    exit = Exit(run=1, code=3 if ended_by == "itself" else None, ended_by=ended_by)
    runs = ReplicaStatus(attempt=A_COPY, state="ready", run=2, last_exit=exit, restarts=1)
    assert (why_restarted(runs) is not None) == speaks_against_it


def rolling_back(nodes: int, v1: Program, level: int = 2, **more: Any) -> Fleet:
    """Return two replicas in a rollback to `v1`, whose instances behave like that from now on. One serves v2."""
    two = fleet(nodes, replicas=2, v2=Program(loads_for=2.0), **more)
    two.do(RaiseFeatureLevel(level=level, nodes=frozenset(two.cluster.state.nodes)))
    two.update("v2")
    while two.job.replicas[1].attempts < 2:
        two.go(STEP)
    two.go(STEP)
    two.broken.add(AttemptId(ReplicaId(two.job.id, 1), 2))
    two.go(STEP)
    two.programs["v1"] = v1
    assert two.job.revision == 3
    return two


@pytest.mark.parametrize("nodes", [2, 4], ids=["no spare GPU", "spare GPUs"])
@pytest.mark.parametrize("ends_for_good", [False, True])
def test_a_rollback_to_a_revision_that_never_gets_ready_ends_and_keeps_what_serves(
    nodes: int, ends_for_good: bool
) -> None:
    two = rolling_back(nodes, Program(crashes_after=0.0, ends_for_good=ends_for_good), on_replica_end="keep")
    two.go(120)
    assert (two.job.rollout, two.ready[-1][1]) == (None, (0, 1))


def test_a_rollback_that_has_ended_early_is_completed_when_its_revision_recovers() -> None:
    two = rolling_back(4, Program(crashes_after=0.0))
    two.go(50)
    assert two.job.rollout is not None
    two.go(20)
    assert two.job.rollout is None
    (text,) = [
        each.text for applied in two.cluster.applied for each in applied.events if each.kind == "job.update_ended"
    ]
    assert "1 replica" in text
    two.programs["v1"] = Program()
    two.broken.clear()
    two.go(10)
    assert (two.runs, two.ready[-1][1]) == ({"v1"}, (2, 0))


def test_a_rollback_does_not_keep_an_instance_of_the_failed_revision_that_serves_nobody() -> None:
    two = rolling_back(4, Program(crashes_after=0.0))
    two.go(5)
    two.programs["v2"] = Program(crashes_after=0.0)
    two.go(10)
    assert (two.job.rollout, two.runs) == (None, {"v1"})


def test_a_rollback_does_not_wait_for_min_healthy() -> None:
    """An instance that always crashes before that time never took over."""
    two = rolling_back(4, Program(crashes_after=4.0))
    two.go(15)
    assert (two.job.rollout, two.runs) == (None, {"v1"})


def test_below_level_2_a_rollback_keeps_min_healthy_and_still_ends() -> None:
    two = rolling_back(4, Program(crashes_after=4.0), level=1)
    assert two.job.rollout is not None
    assert two.job.rollout.min_healthy_seconds == 5.0
    two.go(80)
    assert two.job.rollout is None


def test_a_rollback_waits_for_an_instance_that_loads_slowly_although_another_one_crashes() -> None:
    two = rolling_back(4, Program(loads_for=200.0))
    two.broken.add(AttemptId(ReplicaId(two.job.id, 1), 1))
    two.go(150)
    assert two.job.rollout is not None
