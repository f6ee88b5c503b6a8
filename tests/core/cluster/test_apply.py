"""Test the effect of each command on the cluster state, and the invariants of all commands."""

from collections.abc import Iterator
from typing import Any, get_args

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.apply import EVENTS_PER_ENTRY_MAX, HANDLERS, Accepted, Rejected, apply
from gpulayer.core.cluster.commands import (
    BlockNode,
    Command,
    CommitPlan,
    CreateCluster,
    CreateToken,
    EndBlocks,
    ForgetJobs,
    LogEntry,
    MarkLost,
    Placement,
    ReplicaReleased,
    RestartReplicas,
    RevokeToken,
    StopJob,
)
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.nodes.registry import DEVICES_LISTED_MAX
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import plan
from gpulayer.model.ids import JobId, NodeId, TokenId
from gpulayer.model.jobs.replicas.replica import DeviceShare, Outcome
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.replicas import Replica
from tests.core.cluster.states import (
    CANCELLED,
    Act,
    Cluster,
    admit,
    batch,
    ended,
    failed,
    gpu,
    histories,
    refused,
    service,
    shuffled,
    submit,
    succeeded,
)
from tests.suite import sized
from tests.wording import pin

WEB = JobId("j-web")


def one_gpu() -> Cluster:
    return Cluster(CreateCluster(cluster_id="c-1"), admit("n1", gpu("g0")))


def rejected(cluster: Cluster) -> Rejected:
    result = cluster.applied[-1].result
    assert isinstance(result, Rejected), result
    return result


def accepted(cluster: Cluster) -> Accepted:
    result = cluster.applied[-1].result
    assert isinstance(result, Accepted), result
    return result


# --- nodes --------------------------------------------------------------------------------------------------------


def test_a_cluster_is_created_once_only() -> None:
    cluster = Cluster(CreateCluster(cluster_id="c-1"))
    assert cluster.kinds == ["cluster.created"]
    cluster.do(CreateCluster(cluster_id="c-2"))
    assert rejected(cluster).code == "refused"
    assert cluster.state.cluster_id == "c-1"


def test_a_known_node_is_changed_and_keeps_its_time_of_admission() -> None:
    cluster = one_gpu()
    first = cluster.state.nodes[NodeId("n-n1")]
    cluster.do(admit("n1", gpu("g0"), gpu("g1")))
    assert cluster.kinds == ["node.changed"]
    pin(cluster.applied[-1].events[0].text)
    assert cluster.state.nodes[NodeId("n-n1")].admitted_at_utc == first.admitted_at_utc
    cluster.do(admit("n1", gpu("g0"), gpu("g1")))
    assert cluster.kinds == [], "nothing changed, nothing is said"


def test_a_node_name_in_use_is_refused_with_the_one_who_has_it() -> None:
    cluster = one_gpu()
    cluster.do(replace(admit("n1"), node=NodeId("n-other")))
    assert "n-n1" in rejected(cluster).message
    assert "gpulayer node remove n1" in rejected(cluster).hint, "it may be this host, before it was set up anew"


def test_a_device_listed_twice_by_its_node_is_refused() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g0")))
    assert rejected(cluster).code == "invalid_request"
    assert not cluster.state.nodes


def changed(before: tuple[Accelerator, ...], after: tuple[Accelerator, ...], **more: Any) -> str:
    """Return the event text for a change of a node's devices."""
    first, second = admit("n1", *before), admit("n1", *after)
    second = replace(second, capabilities=replace(second.capabilities, **more))
    (event,) = Cluster(first).do(second).events
    assert event.kind == "node.changed"
    return event.text.removeprefix("node n1 changed: ")


BOB = "pid 7 (python of user bob) holds 20GiB"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (gpu("g0"), gpu("g0", unhealthy="GPU is lost")),
        (gpu("g0", unhealthy="hot"), gpu("g0", unhealthy="GPU is lost")),
        (gpu("g0", unhealthy="hot"), gpu("g0")),
        (gpu("g0"), gpu("g0", foreign_milli=1000)),
        (gpu("g0", foreign_milli=1000), gpu("g0")),
        (gpu("g0", unhealthy="hot"), gpu("g0", foreign_milli=1000)),
        (gpu("g0"), gpu("g0", unhealthy="hot", model="")),
        (gpu("g0", foreign_milli=300), gpu("g0", foreign_milli=500)),
        (gpu("g0"), gpu("g0", gib=40)),
        (replace(gpu("GPU-1", index=1), pci_bus_id="0000:3b:00.0"), gpu("GPU-1", index=0)),
    ],
    ids=[
        "fails",
        "other-fault",
        "recovers",
        "in-use",
        "freed",
        "recovers-in-use",
        "no-model",
        "share",
        "memory",
        "index",
    ],
)
def test_a_change_of_a_device_is_told_with_its_name_and_the_reason(before: Accelerator, after: Accelerator) -> None:
    beside = gpu("g1", unhealthy="was so before", foreign_milli=1000)
    pin(changed((before, beside), (after, beside)))


def test_a_device_that_is_new_and_not_well_is_told_with_the_reason() -> None:
    pin(changed((), (gpu("g0", unhealthy="hot"), gpu("g1", foreign_milli=1000))))


def test_a_driver_that_cannot_be_asked_any_more_is_told_with_the_reason() -> None:
    """A failed detection must not be silent."""
    text = changed((gpu("g0"),), (gpu("g0", unhealthy="it hangs"),), gpu_detect="error", undetected=("it hangs",))
    pin(text)
    assert changed((), (), gpu_detect="ok", undetected=("NVLink",)) == "gpu_detect=ok"


def test_what_is_told_of_devices_is_bounded() -> None:
    many = tuple(gpu(f"g{number:02}") for number in range(20))
    text = changed(many, tuple(replace(device, unhealthy="hot") for device in many))
    assert text.count("is unhealthy") == DEVICES_LISTED_MAX
    assert text.endswith("g07 (A100) is unhealthy: hot; and 12 more")


def test_another_change_of_a_node_is_told_by_its_name() -> None:
    """The event names the property that changed."""
    pin(changed((gpu("g0"),), (gpu("g0"),), cpus_milli=1500, labels=(("zone", "a"),)))


def test_room_on_a_disk_comes_and_goes_without_an_event() -> None:
    """Disk usage changes too often for the event feed."""
    first = admit("n1", gpu("g0"))
    later = replace(first, capabilities=replace(first.capabilities, disk_usable_mib=1024))
    cluster = Cluster(first)
    assert cluster.do(later).events == ()
    assert cluster.state.nodes[first.node].capabilities.disk_usable_mib == 1024


# --- submit -------------------------------------------------------------------------------------------------------


def test_a_submitted_job_waits_with_all_its_replicas() -> None:
    cluster = one_gpu()
    cluster.do(submit(service(replicas=2)))
    assert accepted(cluster) == Accepted(job=WEB, name="web")
    assert [replica.assignment for replica in cluster.job().replicas] == [None, None]
    assert cluster.kinds == ["job.submitted"]


def test_an_explicit_name_in_use_is_refused_and_free_again_once_the_job_ended() -> None:
    cluster = Cluster(submit(service()), submit(service(), "j-other"))
    assert rejected(cluster).code == "refused"
    pin(rejected(cluster).message)
    cluster.do(StopJob(job=WEB, reason=CANCELLED), submit(service(), "j-other"))
    assert accepted(cluster).name == "web"


def test_a_derived_name_gets_a_suffix_within_the_length_of_names() -> None:
    long = "x" * 63
    cluster = Cluster(*(submit(service(long), f"j-{number}", name_is_derived=True) for number in range(3)))
    assert [cluster.job(f"j-{number}").name for number in range(3)] == [long, "x" * 61 + "-2", "x" * 61 + "-3"]
    assert cluster.job("j-1").spec.name == cluster.job("j-1").name


def test_the_same_key_and_request_answers_with_the_first_job() -> None:
    cluster = Cluster(submit(service(), idempotency_key="k", request_digest="d"))
    cluster.do(submit(service(), "j-again", idempotency_key="k", request_digest="d"))
    assert accepted(cluster) == Accepted(job=WEB, name="web", replayed=True)
    assert list(cluster.state.jobs) == [WEB]


def test_the_same_key_for_another_request_is_a_conflict() -> None:
    cluster = Cluster(submit(service(), idempotency_key="k", request_digest="d"))
    cluster.do(submit(service("other"), idempotency_key="k", request_digest="e"))
    assert rejected(cluster).code == "idempotency_conflict"


# --- plans --------------------------------------------------------------------------------------------------------


def test_a_plan_copies_what_the_replica_holds_into_its_assignment() -> None:
    cluster = one_gpu()
    cluster.do(submit(service(gpus=0.5, cpus_milli=2000, memory_mib=100)))
    cluster.plan()
    assignment = cluster.job().replicas[0].assignment
    assert assignment is not None
    assert assignment.devices == (DeviceShare(uuid="g0", milli=500),)
    assert (assignment.cpus_milli, assignment.memory_mib, assignment.attempt) == (2000, 100, 1)
    assert cluster.kinds == ["replica.assigned"]
    pin(cluster.applied[-1].events[0].text)


def placement(job: str = "j-web", **more: object) -> Placement:
    fields = {"revision": 1, "replica": 0, "attempt": 1, "node": NodeId("n-n1")} | more
    fields.setdefault("devices", (DeviceShare(uuid="g0", milli=1000),))
    return Placement(job=JobId(job), **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "wrong",
    [
        {"job": "j-unknown"},
        {"revision": 2},
        {"replica": 7},
        {"attempt": 2},
        {"node": NodeId("n-unknown")},
        {"devices": ()},
        {"devices": (DeviceShare(uuid="g9", milli=1000),)},
        {"devices": (DeviceShare(uuid="sick", milli=1000),)},
        {"devices": (DeviceShare(uuid="others", milli=1000),)},
        {"devices": (DeviceShare(uuid="shared", milli=1000),)},
        {"devices": (DeviceShare(uuid="g0", milli=500),)},
    ],
)
def test_a_placement_that_no_longer_holds_is_dropped(wrong: dict[str, object]) -> None:
    devices = (gpu("sick", unhealthy="too hot"), gpu("others", foreign_milli=1000), gpu("shared", foreign_milli=1))
    cluster = Cluster(admit("n1", gpu("g0"), *devices), submit(service(gpus=1)))
    made = placement(**wrong)  # type: ignore[arg-type]
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=(made,)))
    assert accepted(cluster).dropped == (made,)
    assert cluster.job().replicas[0].assignment is None


def test_two_placements_of_one_plan_never_share_a_whole_gpu() -> None:
    """The second placement is dropped and requeued."""
    cluster = one_gpu()
    cluster.do(submit(service("a", gpus=1)), submit(service("b", gpus=1)))
    both = (placement("j-a"), placement("j-b"))
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=both))
    assert accepted(cluster).dropped == (both[1],)
    assert cluster.job("j-b").replicas[0].assignment is None


def test_what_starts_together_is_dropped_together_when_one_place_is_gone() -> None:
    cluster = Cluster(admit("n1", gpu("g1")), admit("n2", gpu("g2")), admit("n3"))
    cluster.do(submit(service(replicas=2, gpus=1, on_worker_loss="service")), submit(service("other")))
    made = as_command(plan(cluster.state, {}))
    cluster.do(admit("n2", gpu("g2", unhealthy="it has failed")))
    result = cluster.do(made).result
    assert isinstance(result, Accepted)
    assert [placement.job for placement in result.dropped] == ["j-web", "j-web"]
    assert [replica.assignment for replica in cluster.job().replicas] == [None, None]
    assert cluster.job("j-other").replicas[0].assignment is not None


def test_a_plan_does_not_place_what_is_being_stopped() -> None:
    cluster = one_gpu()
    cluster.do(submit(service(gpus=1)))
    made = CommitPlan(based_on=cluster.state.index, placements=(placement(),))
    cluster.do(StopJob(job=WEB, reason=CANCELLED), made)
    assert accepted(cluster).dropped == made.placements


def test_spread_over_nodes_is_checked_again_by_the_log() -> None:
    cluster = Cluster(admit("n1"), submit(service(replicas=2)))
    both = tuple(placement(replica=index, devices=()) for index in (0, 1))
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=both))
    assert accepted(cluster).dropped == (both[1],)


def test_cpus_and_memory_are_checked_again_by_the_log() -> None:
    cluster = Cluster(admit("n1", cpus=4), submit(service("a", cpus_milli=3000)), submit(service("b", cpus_milli=3000)))
    both = (placement("j-a", devices=()), placement("j-b", devices=()))
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=both))
    assert accepted(cluster).dropped == (both[1],)


def placed_shares(cluster: Cluster, *shares: tuple[str, str, int]) -> list[bool]:
    """Commit one plan with a device share for each job, and return which were placed."""
    made = tuple(placement(f"j-{job}", devices=(DeviceShare(uuid=uuid, milli=milli),)) for job, uuid, milli in shares)
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=made))
    return [each not in accepted(cluster).dropped for each in made]


def test_a_share_beside_one_of_others_is_placed_as_far_as_it_fits() -> None:
    cluster = Cluster(admit("n1", gpu("g0", foreign_milli=400)), submit(service("a", gpus=0.6)))
    cluster.do(submit(service("b", gpus=0.6)))
    assert placed_shares(cluster, ("a", "g0", 600), ("b", "g0", 600)) == [True, False]


@pytest.mark.parametrize("first", ["gpu", "part"])
def test_a_gpu_and_its_mig_instances_are_not_placed_on_at_the_same_time(first: str) -> None:
    cluster = Cluster(admit("n1", gpu("gpu"), gpu("part", parent="gpu"), gpu("sibling", parent="gpu")))
    cluster.do(*(submit(service(name, gpus=0.5)) for name in "abc"))
    second = "part" if first == "gpu" else "gpu"
    assert placed_shares(cluster, ("a", first, 500), ("b", second, 500), ("c", first, 500)) == [True, False, True]
    cluster.do(submit(service("d", gpus=0.5)))
    assert placed_shares(cluster, ("b", second, 500), ("d", "sibling", 500)) == [False, first == "part"]


def test_one_placement_with_a_gpu_and_a_part_of_it_is_dropped() -> None:
    cluster = Cluster(admit("n1", gpu("gpu"), gpu("part", parent="gpu")), submit(service(gpus=2)))
    both = tuple(DeviceShare(uuid=uuid, milli=1000) for uuid in ("gpu", "part"))
    made = placement(devices=both)
    cluster.do(CommitPlan(based_on=cluster.state.index, placements=(made,)))
    assert accepted(cluster).dropped == (made,)


# --- outcomes -----------------------------------------------------------------------------------------------------


def running(spec_: object = None, *, nodes: int = 1) -> Cluster:
    cluster = Cluster(*(admit(f"n{number}", gpu(f"g{number}")) for number in range(1, nodes + 1)))
    cluster.do(submit(spec_ or service(gpus=1), "j-web"))  # type: ignore[arg-type]
    cluster.plan()
    return cluster


def test_what_an_ended_replica_held_is_free_only_when_it_is_released() -> None:
    """A GPU becomes free when the last process is gone, not when the outcome is known."""
    cluster = running()
    cluster.do(ended(failed(), released=False), submit(service("next", gpus=1)))
    cluster.plan()
    assert cluster.job("j-next").replicas[0].assignment is None
    assert cluster.job().is_live
    cluster.do(ReplicaReleased(job=WEB, replica=0, attempt=1))
    assert cluster.kinds == ["replica.released", "job.ended"]
    cluster.plan()
    assert cluster.job("j-next").replicas[0].assignment is not None


def test_the_job_says_which_replica_ended_and_how() -> None:
    cluster = running()
    cluster.do(ended(failed(3, restarts=3)))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert (outcome.result, outcome.restarts) == ("failed", 3)
    assert outcome.reason.code == "exit_nonzero"
    pin(outcome.reason.text)
    assert outcome.exit is not None
    assert outcome.exit.code == 3
    assert cluster.kinds == ["replica.ended", "replica.released", "job.ended"]


def test_a_replica_that_ended_for_good_stops_the_others_and_gives_the_job_its_outcome() -> None:
    cluster = running(service(replicas=3, gpus=1), nodes=2)
    cluster.do(ended(failed()))
    first, second, third = cluster.job().replicas
    assert first.assignment is None
    assert second.assignment is not None
    assert second.assignment.withdrawn is not None
    assert second.assignment.withdrawn.code == "replica_ended"
    assert third.outcome is not None, "it had never been placed"
    assert third.outcome.reason.code == "replica_ended"
    assert cluster.job().is_live
    cluster.do(ended(Outcome(result="cancelled", reason=Reason(code="replica_ended")), replica=1))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "failed"


def test_with_keep_a_failed_replica_ends_alone() -> None:
    cluster = running(service(replicas=2, gpus=1, on_replica_end="keep"), nodes=2)
    cluster.do(ended(failed()))
    other = cluster.job().replicas[1].assignment
    assert other is not None
    assert other.withdrawn is None
    assert cluster.job().is_live
    cluster.do(ended(succeeded(), replica=1))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "failed"
    assert outcome.reason.text.startswith("replica 0 ended")


def test_a_batch_succeeds_when_every_replica_exited_zero() -> None:
    cluster = running(batch(replicas=2, gpus=1), nodes=2)
    cluster.do(ended(succeeded()))
    assert cluster.job().is_live
    cluster.do(ended(succeeded(), replica=1))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "succeeded"


def test_a_failed_replica_of_a_batch_stops_the_others() -> None:
    cluster = running(batch(replicas=2, gpus=1), nodes=2)
    cluster.do(ended(failed(), replica=1))
    first = cluster.job().replicas[0].assignment
    assert first is not None
    assert first.withdrawn is not None
    assert cluster.job().stopping is not None


def test_a_batch_that_keeps_runs_on_and_fails_at_its_end() -> None:
    cluster = running(batch(replicas=2, gpus=1, on_replica_end="keep"), nodes=2)
    cluster.do(ended(failed(), replica=1))
    assert cluster.job().stopping is None
    cluster.do(ended(succeeded()))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "failed"


def test_a_report_said_twice_is_accepted_and_changes_nothing() -> None:
    cluster = running(service(replicas=2, gpus=1, on_replica_end="keep"), nodes=2)
    cluster.do(ended(failed()))
    before = cluster.job()
    cluster.do(ended(failed()))
    assert isinstance(accepted(cluster), Accepted)
    assert cluster.job() == before
    cluster.do(ended(succeeded()))
    pin(rejected(cluster).message)  # the first outcome stays


def test_a_second_report_that_differs_still_releases() -> None:
    """A daemon that restarts before the release may word the outcome differently. The GPU must still be freed."""
    cluster = running()
    cluster.do(ended(failed(3), released=False), ended(failed(4), released=True))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.exit is not None
    assert outcome.exit.code == 3


def test_a_report_about_another_attempt_changes_nothing() -> None:
    cluster = running()
    before = cluster.job()
    cluster.do(ended(failed(), attempt=2))
    pin(rejected(cluster).message)
    cluster.do(ReplicaReleased(job=WEB, replica=0, attempt=1))
    pin(rejected(cluster).message)
    assert cluster.job() == before


# --- refused ------------------------------------------------------------------------------------------------------


def devices(cluster: Cluster) -> dict[str, Accelerator]:
    return {device.uuid: device for device in cluster.state.nodes[NodeId("n-n1")].capabilities.accelerators}


def test_a_refused_replica_waits_again_and_its_next_attempt_is_another_one() -> None:
    cluster = running()
    cluster.do(refused())
    assert cluster.kinds == ["replica.refused", "replica.released"]
    event = cluster.applied[-1].events[0]
    pin(event.text)
    assert dict(event.data) == {"attempt": "1", "reason": "device_unavailable"}
    (replica,) = cluster.job().replicas
    assert (replica.assignment, replica.outcome, replica.attempts) == (None, None, 1)
    assert cluster.job().is_live
    cluster.plan()
    assignment = cluster.job().replicas[0].assignment
    assert assignment is not None
    assert assignment.attempt == 2


def test_what_the_node_saw_of_the_devices_is_in_the_same_entry_so_no_plan_chooses_them_again() -> None:
    cluster = Cluster(admit("n1", gpu("g0"), gpu("g1", foreign_milli=1000)), submit(service(gpus=1)))
    cluster.plan()
    cluster.do(refused(gpu("g0", foreign_milli=1000), gpu("unknown")))
    assert devices(cluster) == {"g0": gpu("g0", foreign_milli=1000), "g1": gpu("g1", foreign_milli=1000)}
    assert cluster.kinds == ["replica.refused", "replica.released", "node.changed"]
    pin(cluster.applied[-1].events[2].text)
    cluster.plan()
    assert cluster.job().replicas[0].assignment is None
    cluster.do(admit("n1", gpu("g0"), gpu("g1", foreign_milli=1000)))
    pin(cluster.applied[-1].events[0].text)
    cluster.plan()
    assert cluster.job().replicas[0].assignment is not None


def test_a_refusal_that_is_repeated_is_accepted_and_changes_nothing() -> None:
    cluster = running()
    cluster.do(refused(gpu("g1", foreign_milli=1000)))
    before = cluster.state
    cluster.do(refused(gpu("g1", unhealthy="hot")))
    assert accepted(cluster).job == WEB
    assert cluster.kinds == []
    assert (cluster.state.jobs, cluster.state.nodes) == (before.jobs, before.nodes)


def test_a_late_refusal_of_an_older_attempt_does_not_touch_the_next_one() -> None:
    cluster = running()
    cluster.do(refused())
    cluster.plan()
    cluster.do(refused(gpu("g1", unhealthy="hot")))
    pin(rejected(cluster).message)
    assert devices(cluster)["g1"].unhealthy == ""
    assert cluster.job().replicas[0].assignment is not None


def test_an_end_after_the_refusal_is_about_an_attempt_that_is_over() -> None:
    cluster = running()
    cluster.do(refused(), ended(failed()))
    pin(rejected(cluster).message)
    assert cluster.job().replicas[0].outcome is None


def test_a_refusal_by_an_attempt_that_was_never_made_changes_nothing() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), submit(service(gpus=1)))
    for attempt in (-1, 0, 1):
        cluster.do(refused(attempt=attempt))
        assert "not placed yet" in rejected(cluster).message
    cluster.do(refused(replica=1))
    assert rejected(cluster).code == "not_found"
    cluster.do(refused(job="j-unknown"))
    assert rejected(cluster).code == "not_found"


def test_a_replica_that_was_told_to_stop_and_is_refused_ends_cancelled() -> None:
    cluster = running(service(replicas=2, gpus=1), nodes=2)
    cluster.do(StopJob(job=WEB, reason=CANCELLED), refused())
    first, second = cluster.job().replicas
    assert first.outcome == Outcome(result="cancelled", reason=CANCELLED)
    assert first.assignment is None
    assert second.assignment is not None
    cluster.do(refused(replica=1))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "cancelled"


def test_a_refusal_of_what_had_ended_for_the_log_is_its_release() -> None:
    cluster = running()
    cluster.do(ended(failed(), released=False), refused(gpu("g1", unhealthy="hot")))
    assert cluster.kinds == ["replica.released", "job.ended", "node.changed"]
    assert cluster.job().outcome is not None
    assert devices(cluster)["g1"].unhealthy == "hot"


def test_other_replicas_of_the_job_go_on_whatever_is_refused() -> None:
    cluster = running(batch(replicas=2, gpus=1), nodes=2)
    before = cluster.job().replicas[1]
    cluster.do(refused())
    assert cluster.job().replicas[1] == before
    assert cluster.job().stopping is None


def test_what_a_refusal_says_of_a_device_that_another_replica_holds_takes_it_nothing() -> None:
    cluster = Cluster(admit("n1", gpu("g0")), submit(service("a", gpus=0.5)), submit(service("b", gpus=0.5)))
    cluster.plan()
    cluster.do(refused(gpu("g0", foreign_milli=1000), job="j-b"))
    assert cluster.job("j-a").replicas[0].assignment is not None
    cluster.plan()
    assert cluster.job("j-b").replicas[0].assignment is None


# --- stop, restart, forget ----------------------------------------------------------------------------------------


def test_stopping_a_job_that_was_never_placed_ends_it_at_once() -> None:
    cluster = Cluster(submit(service()), StopJob(job=WEB, reason=CANCELLED))
    assert cluster.kinds == ["job.stopping", "job.ended"]
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "cancelled"


def test_stopping_a_running_job_withdraws_and_waits_for_the_release() -> None:
    cluster = running()
    cluster.do(StopJob(job=WEB, reason=CANCELLED))
    assignment = cluster.job().replicas[0].assignment
    assert assignment is not None
    assert assignment.withdrawn == CANCELLED
    cluster.do(StopJob(job=WEB, reason=CANCELLED))
    assert accepted(cluster).job == WEB
    assert cluster.kinds == [], "said twice is told once"
    cluster.do(ended(failed(143)))
    outcome = cluster.job().outcome
    assert outcome is not None
    assert outcome.result == "cancelled", "how it died does not matter: it was told to"
    cluster.do(StopJob(job=WEB, reason=CANCELLED), seconds_later=180)
    pin(rejected(cluster).message)


def test_a_restart_is_counted_on_the_replica_and_its_assignment() -> None:
    cluster = running(service(replicas=2, gpus=1))
    cluster.do(RestartReplicas(job=WEB, replicas=(0,)))
    assert cluster.kinds == ["replica.restart_requested"]
    replica = cluster.job().replicas[0]
    assert replica.assignment is not None
    assert replica.restart_serial == replica.assignment.restart_serial == 1
    cluster.do(RestartReplicas(job=WEB, replicas=(1,)))
    pin(rejected(cluster).message)
    cluster.do(RestartReplicas(job=WEB, replicas=(0, 1)))
    assert len(accepted(cluster).skipped) == 1
    cluster.do(StopJob(job=WEB, reason=CANCELLED), RestartReplicas(job=WEB, replicas=(0,)))
    pin(rejected(cluster).message)


def test_a_replica_that_has_ended_for_good_begins_anew_when_it_is_restarted() -> None:
    cluster = running(service(replicas=2, on_replica_end="keep", max_restarts=3))
    cluster.plan()
    cluster.do(ended(failed(3, restarts=3)))
    assert cluster.job().replicas[0].outcome is not None
    cluster.do(RestartReplicas(job=WEB, replicas=(0,)))
    assert accepted(cluster).skipped == ()
    cluster.plan()
    replica = cluster.job().replicas[0]
    assert replica.outcome is None
    assert replica.assignment is not None
    assert replica.assignment.attempt == 2


def test_a_batch_is_never_run_again_by_a_restart() -> None:
    cluster = running(batch(replicas=2, on_replica_end="keep"))
    cluster.plan()
    cluster.do(ended(failed(3)))
    cluster.do(RestartReplicas(job=WEB, replicas=(0,)))
    assert "has ended" in rejected(cluster).message


def test_only_ended_jobs_are_forgotten() -> None:
    cluster = Cluster(submit(service("a")), submit(service("b")), StopJob(job=JobId("j-a"), reason=CANCELLED))
    cluster.do(ForgetJobs(jobs=(JobId("j-a"), JobId("j-b"))))
    assert list(cluster.state.jobs) == ["j-b"]
    cluster.do(ForgetJobs(jobs=(JobId("j-b"),)))
    assert rejected(cluster).code == "refused"


# --- tokens -------------------------------------------------------------------------------------------------------


def test_a_token_is_created_once_and_revoked_once() -> None:
    create = CreateToken(token=TokenId("t-1"), role="admin", digest="d", label="laptop")
    cluster = Cluster(create)
    assert cluster.kinds == ["token.created"]
    assert "d" not in dict(cluster.applied[-1].events[0].data)
    cluster.do(create)
    assert rejected(cluster).code == "refused"
    cluster.do(RevokeToken(token=TokenId("t-1")))
    assert not cluster.state.tokens
    cluster.do(RevokeToken(token=TokenId("t-1")))
    assert rejected(cluster).code == "not_found"


# --- properties ---------------------------------------------------------------------------------------------------


def test_an_entry_out_of_order_is_our_own_mistake() -> None:
    cluster = one_gpu()
    with pytest.raises(AssertionError):
        apply(cluster.state, LogEntry(index=9, term=1, at_utc=0.0, command=CreateCluster(cluster_id="c")))


def test_cluster_time_never_goes_back() -> None:
    cluster = one_gpu()
    before = cluster.state.time_utc
    for at_utc in (-5.0, float("nan"), float("inf")):
        entry = LogEntry(index=cluster.state.index + 1, term=1, at_utc=at_utc, command=RevokeToken(token=TokenId("t")))
        assert apply(cluster.state, entry).state.time_utc == before


def test_more_events_than_an_entry_has_numbers_for_are_folded() -> None:
    cluster = Cluster(admit("n1"), admit("n2"), submit(service(replicas=1100, spread="any")))
    while any(replica.assignment is None for replica in cluster.job().replicas):
        cluster.plan()
    events = cluster.do(RestartReplicas(job=WEB, replicas=tuple(range(1100)))).events
    assert len(events) == EVENTS_PER_ENTRY_MAX
    pin(events[-1].text)


@settings(max_examples=sized(gate=50, full=150), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories(), st.integers(0, 1000))
def test_any_history_keeps_what_must_hold_whatever_the_order_of_the_mappings(history: list[Act], seed: int) -> None:
    """Nothing raises, check() holds after each entry, and a rejected command changes only the index, term and time.

    The result does not depend on the insertion order of mappings.
    """
    cluster = Cluster()
    for act in history:
        before = cluster.state
        command = act(before)
        applied = cluster.do(command)
        entry = LogEntry(index=before.index + 1, term=1, at_utc=before.time_utc + 1.0, command=command)
        assert apply(shuffled(before, seed), entry) == applied
        assert [event.seq for event in applied.events] == [
            entry.index * EVENTS_PER_ENTRY_MAX + k for k in range(len(applied.events))
        ]
        assert all(event.text for event in applied.events)
        for job_id in before.jobs.keys() & applied.state.jobs.keys():
            for old, new in zip(before.jobs[job_id].replicas, applied.state.jobs[job_id].replicas, strict=False):
                is_placed = any(copy.attempt > old.attempts for copy in new.instances)
                assert new.attempts == old.attempts + is_placed, "P4: each placement is an attempt of its own"
                is_revised = applied.state.jobs[job_id].revision > before.jobs[job_id].revision
                assert old.outcome in (None, new.outcome) or old.retired or is_revised
                assert not is_placed or old.outcome is None
        if isinstance(applied.result, Rejected):
            assert applied.result.message
            assert not applied.events
            assert applied.state == replace(before, index=entry.index, term=1, time_utc=entry.at_utc)


def test_a_job_that_is_over_and_not_released_yet_is_not_cancelled_any_more() -> None:
    """Otherwise the cancellation would be accepted, and the job would succeed anyway."""
    cluster = Cluster(admit("n1"), submit(batch("web")))
    cluster.plan()
    cluster.do(ended(succeeded(), released=False))
    refusal = cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED)).result
    assert isinstance(refusal, Rejected)
    pin(refusal.message)


# --- cost -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("about", ["blocks", "lost nodes"])
def test_an_entry_about_many_nodes_looks_at_a_job_a_few_times_and_not_for_each(about: str) -> None:
    """Applying blocks every voter, and a scan per node would take seconds in a large cluster."""
    looks = 0

    class Replicas(tuple[Replica, ...]):
        def __iter__(self) -> Iterator[Replica]:
            nonlocal looks
            looks += 1
            return super().__iter__()

    nodes = [NodeId(f"n-n{number}") for number in range(30)]
    cluster = Cluster(*(admit(node.removeprefix("n-")) for node in nodes), submit(service()))
    for node in nodes[1:]:
        lost = MarkLost(node=node, generation=1, attempts=(), reason=Reason(code="node_lost"))
        cluster.do(BlockNode(node=node, until_utc=cluster.state.time_utc + 60.0) if about == "blocks" else lost)
    job = cluster.job()
    state = with_job(cluster.state, replace(job, replicas=Replicas(job.replicas)))
    command = EndBlocks() if about == "blocks" else ForgetJobs(nodes=tuple(nodes))
    applied = apply(state, LogEntry(index=state.index + 1, term=1, at_utc=state.time_utc + 90.0, command=command))
    assert len(applied.events) == len(nodes) - 1
    assert looks <= 5


def test_every_command_has_a_handler():
    assert HANDLERS.keys() == set(get_args(Command))
