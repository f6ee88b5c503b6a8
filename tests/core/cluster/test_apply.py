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
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import plan
from gpulayer.model.ids import JobId, NodeId, TokenId
from gpulayer.model.jobs.replicas.replica import DeviceShare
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


def test_a_known_node_is_changed_and_keeps_its_time_of_admission() -> None:
    cluster = one_gpu()
    first = cluster.state.nodes[NodeId("n-n1")]
    cluster.do(admit("n1", gpu("g0"), gpu("g1")))
    assert cluster.kinds == ["node.changed"]
    pin(cluster.applied[-1].events[0].text)
    assert cluster.state.nodes[NodeId("n-n1")].admitted_at_utc == first.admitted_at_utc
    cluster.do(admit("n1", gpu("g0"), gpu("g1")))
    assert cluster.kinds == [], "nothing changed, nothing is said"


def changed(before: tuple[Accelerator, ...], after: tuple[Accelerator, ...], **more: Any) -> str:
    """Return the event text for a change of a node's devices."""
    first, second = admit("n1", *before), admit("n1", *after)
    second = replace(second, capabilities=replace(second.capabilities, **more))
    (event,) = Cluster(first).do(second).events
    assert event.kind == "node.changed"
    return event.text.removeprefix("node n1 changed: ")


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


def test_another_change_of_a_node_is_told_by_its_name() -> None:
    """The event names the property that changed."""
    pin(changed((gpu("g0"),), (gpu("g0"),), cpus_milli=1500, labels=(("zone", "a"),)))


# --- submit -------------------------------------------------------------------------------------------------------


def test_an_explicit_name_in_use_is_refused_and_free_again_once_the_job_ended() -> None:
    cluster = Cluster(submit(service()), submit(service(), "j-other"))
    assert rejected(cluster).code == "refused"
    pin(rejected(cluster).message)
    cluster.do(StopJob(job=WEB, reason=CANCELLED), submit(service(), "j-other"))
    assert accepted(cluster).name == "web"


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


# --- outcomes -----------------------------------------------------------------------------------------------------


def running(spec_: object = None, *, nodes: int = 1) -> Cluster:
    cluster = Cluster(*(admit(f"n{number}", gpu(f"g{number}")) for number in range(1, nodes + 1)))
    cluster.do(submit(spec_ or service(gpus=1), "j-web"))  # type: ignore[arg-type]
    cluster.plan()
    return cluster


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


def test_a_report_said_twice_is_accepted_and_changes_nothing() -> None:
    cluster = running(service(replicas=2, gpus=1, on_replica_end="keep"), nodes=2)
    cluster.do(ended(failed()))
    before = cluster.job()
    cluster.do(ended(failed()))
    assert isinstance(accepted(cluster), Accepted)
    assert cluster.job() == before
    cluster.do(ended(succeeded()))
    pin(rejected(cluster).message)  # the first outcome stays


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


# --- stop, restart, forget ----------------------------------------------------------------------------------------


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
