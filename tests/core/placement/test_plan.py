"""Test placement, queue order, reservations and waiting reasons."""

import time
from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Accepted, apply, check
from gpulayer.core.cluster.commands import CordonNode, DeviceFailed, DrainNode, LogEntry, ScaleJob, StopJob, StopReplica
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.explaining.explainer import Explainer, waiting_reasons
from gpulayer.core.placement.explaining.refusal import (
    NoAccelerators,
    NotEnoughGpusFree,
    NotPlaceable,
    TooLittleGpuMemory,
)
from gpulayer.core.placement.explaining.refusal_text import explain, summary
from gpulayer.core.placement.explaining.waiting_reason import waiting_reason
from gpulayer.core.placement.fitting.score import describe_score
from gpulayer.core.placement.plan import PLACEMENTS_MAX, Plan, Planner, obstacle, plan
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.node import excluded_by
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import (
    CANCELLED,
    GIB,
    Cluster,
    admit,
    batch,
    ended,
    gpu,
    service,
    shuffled,
    states,
    submit,
    succeeded,
)
from tests.core.placement.placements import where
from tests.suite import sized
from tests.wording import pin


def why_not(made: Plan, job: str, replica: int = 0) -> list[str]:
    return [explain(refusal) for refusal in made.refusals[JobId(job), replica]]


def test_a_job_whose_gpu_is_taken_waits_and_says_so() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), submit(service("a", gpus=1)), submit(service("b", gpus=1)))
    made = plan(cluster.state, {})
    assert where(made) == {"j-a.0": "n-n1"}
    assert why_not(made, "j-b") == ["0 of 1 GPU free on n1"]
    pin(summary(made.refusals[JobId("j-b"), 0]))


def test_each_node_gives_its_own_reason() -> None:
    """No GPU, GPU too small, GPU busy."""
    cluster = Cluster(admit("n1", gpu("g1")), submit(service("holder", gpus=1)))
    cluster.plan()
    cluster.do(admit("n2", gpu("g2", gib=24)), admit("n3"), submit(service("b", gpus=1, gpu_memory_mib=80 * GIB)))
    made = plan(cluster.state, {})
    assert why_not(made, "j-b") == [
        "0 of 1 GPU free on n1",
        "largest GPU on n2 has 24GiB, 80GiB needed",
        "no GPU on n3, 1 needed",
    ]


def test_nodes_of_which_the_same_is_said_are_named_together() -> None:
    """Permanent refusals omit the number of free GPUs, so that number must not split the group."""
    refusals = [NotEnoughGpusFree(node=f"n{free}", needed=3, free=free, all=2) for free in (2, 0, 1)]
    pin(summary(refusals))


def test_equal_reasons_of_many_nodes_are_told_together() -> None:
    small = [
        TooLittleGpuMemory(node=f"n{n}", needed_mib=80 * GIB, largest_mib=24 * GIB, needed_milli=1000) for n in (2, 3)
    ]
    text = summary(
        [NotEnoughGpusFree(node="n1", needed=1, free=0, all=2), NoAccelerators(node="n4", needed_milli=1000), *small]
    )
    pin(text)


def test_what_no_node_could_ever_run_is_said_at_once() -> None:
    cluster = Cluster(admit("n1", gpu("g0", gib=24)), submit(service("a", gpus=1, gpu_memory_mib=80 * GIB)))
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    assert reason.code == "never_fits"
    pin(reason.text)
    pin(reason.hint)
    pin(waiting_reason(()).text)


def test_a_job_whose_gpus_are_all_unhealthy_is_not_told_to_wait_for_room() -> None:
    """Waiting does not help while the driver needs repair."""
    unwell = [gpu(f"g{number}", unhealthy="the driver does not answer") for number in range(4)]
    cluster = Cluster(admit("n1", *unwell), submit(service("a", gpus=1)))
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    pin(reason.text)
    pin(reason.hint)


def test_on_a_single_node_without_a_gpu_nobody_is_told_to_add_one() -> None:
    cluster = Cluster(admit("n1"), submit(service("a", gpus=1)))
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    assert reason.text.endswith("no GPU on n1, 1 needed")
    pin(reason.hint)
    cluster.do(admit("n2", gpu("g0")), submit(service("b", gpus=2)))
    pin(waiting_reasons(cluster.state, {})[JobId("j-b"), 0].hint)


@pytest.mark.parametrize("pattern", ["A100", "*a100 sxm4*", "rtx4090", "*GeForc RTX*", "L40", "H100", "gefroce"])
def test_a_model_that_is_nowhere_is_answered_with_those_that_are(pattern: str) -> None:
    cluster = Cluster(
        admit("n1", gpu("g0", model="NVIDIA A100-SXM4-80GB"), gpu("g1", model="NVIDIA A100-SXM4-80GB")),
        admit("n2", gpu("g2", model="NVIDIA GeForce RTX 4090"), gpu("g3", model="L4")),
        submit(service("a", gpus=1, gpu_models=(pattern,))),
    )
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    assert reason.code == "never_fits"
    pin(reason.hint)


def test_gpus_that_could_not_be_detected_are_told_as_such() -> None:
    """A host whose driver failed to load must not be reported as having no GPUs."""
    node = admit("n1")
    why = "NVML: driver not loaded"
    blind = replace(node, capabilities=replace(node.capabilities, gpu_detect="error", undetected=(why,)))
    cluster = Cluster(blind, submit(service("a", gpus=1)))
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    pin(reason.text)
    assert "gpulayer resources detect" in reason.hint


def test_what_only_a_person_can_change_is_known_when_a_job_is_submitted() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), admit("n2"))
    few = service("a", gpus=1, replicas=2)
    assert obstacle(cluster.state, service("a", gpus=1)) is None
    reason = obstacle(cluster.state, few)
    assert reason is not None
    pin(reason.text)
    assert "--spread any" in reason.hint
    assert obstacle(cluster.state, replace(few, spread="any")) is None
    never = obstacle(cluster.state, service("a", gpus=2))
    assert never is not None
    assert never.code == "never_fits"
    pin(never.text)
    for holder, code in ((batch("b", gpus=1), None), (service("b", gpus=1), "blocked")):
        cluster = Cluster(admit("n1", gpu("g0")), submit(holder))
        cluster.plan()
        found = obstacle(cluster.state, service("a", gpus=1))
        assert (found and found.code) == code
    assert obstacle(Cluster().state, service("a", gpus=1)) is None


def test_the_queue_is_by_priority_then_by_submission() -> None:
    cluster = Cluster(
        submit(service("first", gpus=1)),
        submit(service("second", gpus=1)),
        submit(service("high", gpus=1, priority=90)),
    )
    cluster.do(admit("n1", gpu("g0"), gpu("g1")))
    assert [placed.job for placed in plan(cluster.state, {}).placements] == ["j-high", "j-first"]


def test_small_work_passes_a_job_that_can_never_start() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), submit(service("holder", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2)), submit(service("small", gpus=1)))
    made = plan(cluster.state, {})
    assert where(made) == {"j-small.0": "n-n1"}
    assert why_not(made, "j-large") == ["1 of 2 GPUs free on n1, 2 needed"]


def test_a_refusal_has_the_numbers_of_its_place_in_the_queue() -> None:
    """A cached refusal must not be reused after a placement."""
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), submit(service("holder", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("a", gpus=2)), submit(service("small", gpus=1)), submit(service("b", gpus=2)))
    made = plan(cluster.state, {})
    assert why_not(made, "j-a") == ["1 of 2 GPUs free on n1, 2 needed"]
    assert why_not(made, "j-b") == ["0 of 2 GPUs free on n1, 2 needed"]


def test_a_waiting_job_keeps_its_node_from_later_jobs_but_not_from_a_higher_priority() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), submit(batch("holder", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2)))
    cluster.do(submit(batch("late", gpus=1)), submit(service("urgent", gpus=1, priority=90)))
    made = plan(cluster.state, {})
    assert where(made) == {"j-urgent.0": "n-n1"}, "a higher priority is before it in the queue, not behind it"
    cluster.do(StopJob(job=JobId("j-urgent"), reason=CANCELLED))
    made = plan(cluster.state, {})
    pin("\n".join(why_not(made, "j-late")))
    cluster.do(ended(succeeded(), job="j-holder"))
    assert where(plan(cluster.state, {})) == {"j-large.0": "n-n1"}


def test_a_lower_priority_does_not_take_the_gpus_that_a_waiting_job_is_collecting() -> None:
    """Otherwise each GPU that is freed for a two-GPU job of priority 90 would go to a later job of priority 50."""
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), submit(batch("a", gpus=1)), submit(batch("b", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2, priority=90)), submit(batch("small", gpus=1)), submit(batch("cpu")))
    cluster.do(ended(succeeded(), job="j-a"))
    made = plan(cluster.state, {})
    assert where(made) == {"j-cpu.0": "n-n1"}, "what it does not lack is for everybody"
    pin("\n".join(why_not(made, "j-small")))
    cluster.do(ended(succeeded(), job="j-b"))
    assert where(plan(cluster.state, {}))["j-large.0"] == "n-n1"


def test_only_one_node_is_kept_for_a_waiting_job() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), admit("n2", gpu("g2"), gpu("g3")))
    cluster.do(submit(batch("a", replicas=2, gpus=1)))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2, priority=90)), submit(batch("small", gpus=1)))
    assert where(plan(cluster.state, {})) == {"j-small.0": "n-n2"}


def test_replicas_of_one_job_go_to_different_nodes() -> None:
    cluster = Cluster(
        admit("n1", gpu("g0"), gpu("g1")), admit("n2", gpu("g2")), submit(service("a", replicas=3, gpus=1))
    )
    made = plan(cluster.state, {})
    assert sorted(where(made).values()) == ["n-n1", "n-n2"]
    pin("\n".join(why_not(made, "j-a", 2)))
    assert "--spread any" in waiting_reasons(cluster.state, {})[JobId("j-a"), 2].hint


def test_with_spread_any_other_nodes_are_preferred_but_the_same_is_allowed() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), admit("n2", gpu("g2")))
    cluster.do(submit(service("a", replicas=3, gpus=1, spread="any")))
    assert sorted(where(plan(cluster.state, {})).values()) == ["n-n1", "n-n1", "n-n2"]


def test_nodes_in_use_are_filled_so_that_one_stays_for_large_work() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), admit("n2", gpu("g2"), gpu("g3")), admit("n3"))
    cluster.do(submit(service("a", gpus=1)), submit(service("b", gpus=1)), submit(service("c")))
    assert where(plan(cluster.state, {})) == {"j-a.0": "n-n1", "j-b.0": "n-n1", "j-c.0": "n-n3"}
    cluster.do(submit(service("d", gpus=2)))
    assert where(plan(cluster.state, {}))["j-d.0"] == "n-n2"


def test_disk_is_held_like_memory_and_given_back() -> None:
    cluster = Cluster(admit("n1", disk_gib=100))
    cluster.do(*(submit(batch(name, disk_mib=60 * GIB)) for name in "ab"))
    cluster.plan()
    assert why_not(plan(cluster.state, {}), "j-b") == ["40GiB of 100GiB disk free on n1, 60GiB needed"]
    cluster.do(ended(succeeded(), job="j-a"))
    assert where(plan(cluster.state, {})) == {"j-b.0": "n-n1"}


def test_a_volume_that_is_nowhere_is_answered_with_what_to_do() -> None:
    cluster = Cluster(admit("n1", volumes=("models",)), submit(service("a", volumes=("model",))))
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    assert (reason.code, reason.hint) == ("never_fits", "did you mean --volume models?")
    cluster.do(submit(service("b", volumes=("scratch",))))
    pin(waiting_reasons(cluster.state, {})[JobId("j-b"), 0].hint)


def test_work_without_a_gpu_goes_where_no_gpu_is_idle() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), admit("n2"), submit(service("a")))
    assert where(plan(cluster.state, {})) == {"j-a.0": "n-n2"}


def test_a_declared_cpu_device_is_no_idle_gpu() -> None:
    """A device of kind "cpu" must not count as a free GPU."""
    cluster = Cluster(admit("n1", gpu("c0", kind="cpu")), admit("n2"), submit(service("api")))
    assert where(plan(cluster.state, {})) == {"j-api.0": "n-n1"}


def test_a_node_that_is_not_placeable_is_passed_over_with_the_reason() -> None:
    cluster = Cluster(admit("n1"), admit("n2"), submit(service("a")))
    made = plan(cluster.state, {NodeId("n-n1"): "not heard of for 5s", NodeId("n-n2"): ""})
    assert where(made) == {"j-a.0": "n-n2"}
    made = plan(cluster.state, {NodeId("n-n1"): "silent", NodeId("n-n2"): "silent"})
    pin("\n".join(why_not(made, "j-a")))


def test_a_marked_node_takes_nothing_new() -> None:
    state = Cluster(admit("n1"), submit(service("a"))).state
    marked = replace(state, nodes={id: replace(node, marks=("cordoned",)) for id, node in state.nodes.items()})
    pin("\n".join(why_not(plan(marked, {}), "j-a")))


def test_what_fits_no_node_is_told_so_also_while_one_is_cordoned() -> None:
    """`submit` and the waiting job must agree that it never fits."""
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")), submit(service("a", gpus=8)))
    cluster.do(CordonNode(node=NodeId("n-n2")))
    (reason,) = waiting_reasons(cluster.state, {NodeId("n-n1"): "it is silent"}).values()
    assert reason == obstacle(cluster.state, service("b", gpus=8))
    assert reason.code == "never_fits"


def test_replicas_that_start_together_are_placed_when_all_have_a_place_at_once() -> None:
    """Half of a model would only keep its GPUs from other jobs."""
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")), admit("n3", gpu("g3")))
    cluster.do(submit(service("holder", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("wide", replicas=3, gpus=1, on_worker_loss="service")), submit(service("small", gpus=1)))
    made = plan(cluster.state, {})
    assert where(made) == {"j-small.0": "n-n2"}, "what it cannot use yet is for others"
    text = summary(made.refusals[JobId("j-wide"), 0])
    pin(text)
    assert "0 of 1 GPU free on n1" in text
    cluster.do(admit("n4", gpu("g4")))
    made = plan(cluster.state, {})
    assert where(made) == {f"j-wide.{index}": f"n-n{index + 2}" for index in range(3)}
    assert made.together == (JobId("j-wide"),)


def test_what_leaves_a_drained_node_does_not_wait_for_those_that_start_together() -> None:
    """With room for only one replica, a drain and a scale-up must not deadlock. A moving replica is placed by
    itself."""
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")))
    cluster.do(submit(service(gpus=1, on_worker_loss="service")))
    cluster.plan()
    cluster.do(DrainNode(node=NodeId("n-n1")), ScaleJob(job=JobId("j-web"), replicas=2))
    made = plan(cluster.state, {})
    assert where(made) == {"j-web.0": "n-n2"}
    pin(summary(made.refusals[JobId("j-web"), 1]))


def test_of_several_that_move_each_goes_as_it_finds_a_place() -> None:
    cluster = Cluster(admit("n1", gpu("g1"), gpu("h1")))
    cluster.do(submit(service(replicas=2, gpus=1, spread="any", on_worker_loss="service")))
    cluster.plan()
    cluster.do(admit("n2", gpu("g2")), DrainNode(node=NodeId("n-n1")))
    made = plan(cluster.state, {})
    assert where(made) == {"j-web.0": "n-n2"}
    assert set(made.refusals) == {(JobId("j-web"), 1)}


def test_a_plan_has_room_for_all_that_start_together_or_leaves_them_to_the_next() -> None:
    cluster = Cluster(admit("n1", cpus=1000))
    for name in ("a", "b"):
        cluster.do(submit(service(name, replicas=300, spread="any", on_worker_loss="service")))
    first = plan(cluster.state, {})
    assert (len(first.placements), first.is_complete) == (300, False)
    cluster.plan()
    assert len(plan(cluster.state, {}).placements) == 300


def test_a_plan_is_bounded_and_the_next_one_goes_on() -> None:
    cluster = Cluster(admit("n1"), submit(service("a", replicas=PLACEMENTS_MAX + 1, spread="any"), "j-web"))
    made = plan(cluster.state, {})
    assert (len(made.placements), made.is_complete) == (PLACEMENTS_MAX, False)
    cluster.plan()
    made = plan(cluster.state, {})
    assert (len(made.placements), made.is_complete) == (1, True)


def test_what_is_stopped_on_the_last_node_without_the_job_is_in_the_way_for_a_moment_only() -> None:
    """After `job stop web.0`, the hint must not suggest adding a node."""
    cluster = Cluster(admit("n1"), admit("n2"), submit(service(replicas=2)))
    cluster.plan()
    cluster.do(StopReplica(job=JobId("j-web"), replica=0))
    made = plan(cluster.state, {})
    pin("\n".join(why_not(made, "j-web")))
    pin(waiting_reason(made.refusals[JobId("j-web"), 0]).hint)


def test_explain_says_per_node_where_a_replica_is_and_could_be() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), admit("n2", gpu("g1")), submit(service("a", replicas=3, gpus=1)))
    cluster.plan()
    cluster.do(submit(service("dry", gpus=1)))
    first, _, third = Explainer(Planner()).explain(cluster.state, cluster.job("j-a"), {})
    assert (first.is_placed, first.node) == (True, "n-n1")
    here, there = first.verdicts
    assert here.score is not None
    pin(describe_score(here.score))
    assert there.refusal is not None
    pin(explain(there.refusal))
    assert (third.is_placed, third.node, len(third.verdicts)) == (False, None, 2)


def test_explain_answers_for_a_job_that_is_not_submitted_yet() -> None:
    """`submit --dry-run`."""
    cluster = Cluster(admit("n1", gpu("g0")))
    asked = Cluster(submit(service("a", gpus=0.5))).job("j-a")
    (replica,) = Explainer(Planner()).explain(cluster.state, asked, {})
    assert replica.node == "n-n1"
    assert [share.milli for share in replica.devices] == [500]
    (replica,) = Explainer(Planner()).explain(ClusterState(), asked, {})
    assert replica.node is None


def test_a_job_whose_gpu_others_use_waits_names_them_and_starts_when_they_leave() -> None:
    cluster = Cluster(admit("n1", gpu("g0", foreign_milli=1000)), submit(service("a", gpus=1)))
    made = plan(cluster.state, {})
    assert not made.placements
    in_use = "0 of 1 GPU free on n1 (g0 in use: pid 7 (python of user bob) holds 20GiB)"
    assert why_not(made, "j-a") == [in_use]
    reason = waiting_reasons(cluster.state, {})[JobId("j-a"), 0]
    assert reason.code == "no_capacity"
    pin(reason.text)
    pin(reason.hint)
    assert 'foreign_processes = "allow"' in reason.hint
    cluster.do(admit("n1", gpu("g0")))
    assert where(plan(cluster.state, {})) == {"j-a.0": "n-n1"}


def test_a_gpu_that_others_use_sends_the_job_to_another_node() -> None:
    cluster = Cluster(admit("n1", gpu("g0", foreign_milli=1000)), admit("n2", gpu("g1")), submit(service("a", gpus=1)))
    assert where(plan(cluster.state, {})) == {"j-a.0": "n-n2"}


def test_a_gpu_that_others_use_does_not_cost_a_waiting_job_what_is_collected_for_it() -> None:
    """Two of three GPUs are enough, so foreign use of the third must not cancel the reservation."""
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1"), gpu("g2", foreign_milli=1000)), submit(batch("a", gpus=1)))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2, priority=90)), submit(batch("small", gpus=1)))
    made = plan(cluster.state, {})
    pin("\n".join(why_not(made, "j-small")))
    cluster.do(ended(succeeded(), job="j-a"))
    assert where(plan(cluster.state, {})) == {"j-large.0": "n-n1"}


def test_nothing_is_kept_for_a_job_that_waits_for_others_to_leave() -> None:
    """Releasing everything that gpulayer holds would not help it."""
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1", foreign_milli=1000)))
    cluster.do(submit(service("large", gpus=2, priority=90)), submit(batch("small", gpus=1)))
    assert where(plan(cluster.state, {})) == {"j-small.0": "n-n1"}


def test_shares_fill_what_others_leave_of_a_gpu() -> None:
    cluster = Cluster(admit("n1", gpu("g0", foreign_milli=500), gpu("g1")))
    cluster.do(*(submit(service(name, gpus=0.25)) for name in "abc"))
    made = plan(cluster.state, {})
    assert [placed.devices[0].uuid for placed in made.placements] == ["g0", "g0", "g1"]


@settings(max_examples=sized(gate=50, full=120), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(states(), st.integers(0, 1000), st.sets(st.sampled_from(["n-0", "n-1", "n-2"])))
def test_a_plan_is_a_function_keeps_every_bound_and_answers_everyone(
    state: ClusterState, seed: int, closed: set[str]
) -> None:
    """Check P3 and P6 for any state.

    apply() drops no placement, check() holds, and the order of mappings is irrelevant. Each waiting replica is placed
    or refused once per node, and none that fits is left waiting. Unhealthy, foreign-used and conflicting MIG devices
    are not used.
    """
    closed_nodes = {NodeId(node): "closed" for node in closed}
    made = plan(state, closed_nodes)
    assert plan(shuffled(state, seed), dict(sorted(closed_nodes.items(), reverse=True))) == made
    entry = LogEntry(index=state.index + 1, term=1, at_utc=state.time_utc, command=as_command(made))
    applied = apply(state, entry)
    check(applied.state)
    assert applied.result == Accepted(dropped=())
    waiting = {(job.id, index) for job in state.jobs.values() for index in job.queueing.waiting_replicas()}
    placed = {(placed.job, placed.replica) for placed in made.placements}
    assert placed | set(made.refusals) == waiting
    assert not placed & set(made.refusals)
    for refusals in made.refusals.values():
        assert [refusal.node for refusal in refusals] == sorted(node.name for node in state.nodes.values())
    assert not plan(applied.state, closed_nodes).placements
    for node in state.nodes.values():
        has = node.capabilities
        held = applied.state.assignments(node.id)
        before = state.assignments(node.id)
        parts = ("cpus_milli", has.cpus_milli), ("memory_mib", has.memory_mib), ("disk_mib", has.disk_usable_mib)
        for part, total in parts:
            # A node may have shrunk below its assignments, so it may be overcommitted only if it already was.
            now, then = (sum(getattr(a, part) for a in some) for some in (held, before))
            assert now <= max(total, then)
        milli = Counter({share.uuid: 0 for a in held for share in a.devices})
        for share in (share for a in held for share in a.devices):
            milli[share.uuid] += share.milli
        devices = {device.uuid: device for device in has.accelerators}
        for share in (share for placed in made.placements if placed.node == node.id for share in placed.devices):
            assert milli[share.uuid] <= devices[share.uuid].usable_milli
            beside = excluded_by(share.uuid, has.accelerators)
            assert not beside & milli.keys(), "a GPU and its MIG instances exclude one another"


@pytest.mark.parametrize("are_alike", [True, False])
@pytest.mark.full
def test_a_thousand_jobs_that_fit_nowhere_are_planned_in_a_moment(are_alike: bool) -> None:
    cluster = Cluster(*(admit(f"n{number}", gpu(f"g{number}")) for number in range(10)))
    for number in range(10):
        cluster.do(submit(service(f"h{number}", gpus=1)))
    cluster.plan()
    for number in range(1000):
        cpus = 0 if are_alike else number
        cluster.do(submit(batch("b", gpus=1, cpus_milli=cpus), f"j-{number}", name_is_derived=True))
    best = float("inf")
    for _ in range(3):  # the machine is shared, so take the best of several runs
        started = time.process_time()
        made = plan(cluster.state, {})
        best = min(best, time.process_time() - started)
    assert len(made.refusals) == 1000
    assert best < 0.3


def test_a_dry_run_places_more_replicas_than_one_plan_holds() -> None:
    cluster = Cluster(admit("n1"))
    asked = Cluster(submit(service("a", replicas=PLACEMENTS_MAX + 1, spread="any", cpus_milli=1))).job("j-a")
    assert [each.node for each in Explainer(Planner()).explain(cluster.state, asked, {})] == ["n-n1"] * (
        PLACEMENTS_MAX + 1
    )


def test_a_refusal_calls_a_node_drained_only_once_it_is_empty() -> None:
    cluster = Cluster(admit("n1"), admit("n2"), submit(service("a")))
    cluster.plan()
    for node in ("n-n1", "n-n2"):
        cluster.do(DrainNode(node=NodeId(node)))
    [refusals] = plan(cluster.state, {}).refusals.values()
    assert refusals == (NotPlaceable(node="n1", reason="draining"), NotPlaceable(node="n2", reason="drained"))


def test_a_replica_is_explained_while_its_replacement_starts_on_the_same_node() -> None:
    """The replacement counted as another replica on the node, and the explanation raised KeyError."""
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1")), submit(service(gpus=1)))
    cluster.plan()
    cluster.do(DeviceFailed(job=cluster.job().id, replica=0, attempt=1, reason=Reason(code="device_lost")))
    cluster.plan()
    assert [copy.node for copy in cluster.job().replicas[0].instances] == ["n-n1", "n-n1"]
    [explained] = Explainer(Planner()).explain(cluster.state, cluster.job(), {})
    assert explained.node == "n-n1"
