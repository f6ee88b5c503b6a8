"""Test the user-facing states and reasons of jobs and replicas."""

from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.commands import DrainNode, MarkLost, ReplaceReplicas, StopDrained, StopJob, UpdateJob
from gpulayer.core.placement.explaining.explainer import waiting_reasons
from gpulayer.core.views.hints import with_hint
from gpulayer.core.views.job_status import job_view
from gpulayer.core.views.status_types import JOB_STATES, JobView
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Endpoint, Exit, Outcome, ReplicaStatus
from gpulayer.model.nodes.node_view import NodeState, NodeView
from gpulayer.model.reasons.catalog import KINDS
from gpulayer.model.reasons.kind import NO_ACTION
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import (
    CANCELLED,
    Cluster,
    admit,
    batch,
    ended,
    failed,
    gpu,
    service,
    states,
    submit,
    succeeded,
)
from tests.wording import pin

REPLICA_STATES = ("waiting", "assigned", "starting", "ready", "unready", "backing_off", "stopping", "ended")


def placed(spec: JobSpec, nodes: int = 2) -> Cluster:
    cluster = Cluster(*(admit(f"n{number}", gpu(f"g{number}")) for number in range(1, nodes + 1)))
    cluster.do(submit(spec, "j-web"))
    cluster.plan()
    return cluster


def says(index: int, state: Any, **more: Any) -> ReplicaStatus:
    return ReplicaStatus(attempt=AttemptId(ReplicaId(JobId("j-web"), index), 1), state=state, **more)


def view(cluster: Cluster, *statuses: ReplicaStatus, now_utc: float = 100.0) -> JobView:
    state = cluster.state
    return job_view(
        cluster.job(),
        {status.attempt: status for status in statuses},
        waiting_reasons(state, {}),
        node_names={node.id: node.name for node in state.nodes.values()},
        nodes=state.nodes,
        now_utc=now_utc,
    )


def test_a_job_that_nothing_can_run_waits_and_says_why() -> None:
    """The reason has the numbers and the node."""
    cluster = placed(service("first", gpus=1), nodes=1)
    cluster.do(submit(service("second", gpus=1), "j-second"))
    seen = job_view(cluster.job("j-second"), {}, waiting_reasons(cluster.state, {}), node_names={}, now_utc=0.0)
    assert seen.state == "waiting"
    assert seen.reason is not None
    assert seen.reason.code == "no_capacity"
    assert "0 of 1 GPU free on n1" in seen.reason.text
    assert seen.reason.hint
    pin(seen.replicas[0].next)


def test_what_may_not_run_twice_says_that_it_waits_for_its_last_attempt_and_where_that_is() -> None:
    """Its node may be unreachable, so it must not be shown as about to be placed."""
    cluster = placed(service(stop_after_seconds=10.0))
    cluster.do(DrainNode(node=NodeId("n-n1")))
    (seen,) = view(cluster).replicas
    assert seen.reason is not None
    pin(seen.reason.text)
    pin(seen.reason.hint)
    assert (seen.state, seen.node, seen.node_id) == ("waiting", "", "n-n1"), "it is on no node, and its logs are on n1"


def test_replicas_that_start_together_say_for_which_of_them_they_wait() -> None:
    cluster = placed(service(replicas=2, on_worker_loss="service"), nodes=3)
    lost = AttemptId(ReplicaId(JobId("j-web"), 0), 1)
    cluster.do(MarkLost(node=NodeId("n-n1"), generation=1, attempts=(lost,), reason=Reason(code="node_lost")))
    first, second = (each.reason.text for each in view(cluster).replicas if each.reason is not None)
    pin(first)
    pin(second)


def test_a_job_that_no_node_could_ever_run_says_what_it_waits_for() -> None:
    cluster = placed(service("first"), nodes=1)
    cluster.do(submit(service("second", gpus=9), "j-second"))
    seen = job_view(cluster.job("j-second"), {}, waiting_reasons(cluster.state, {}), node_names={}, now_utc=0.0)
    assert seen.reason is not None
    assert seen.reason.code == "never_fits"
    pin(seen.replicas[0].next)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (("assigned", "assigned"), "starting"),
        (("starting", "assigned"), "starting"),
        (("ready", "starting"), "degraded"),
        (("ready", "ready"), "running"),
        (("ready", "unready"), "degraded"),
        (("backing_off", "unready"), "starting"),
    ],
)
def test_the_state_of_a_service_follows_from_its_replicas(states: tuple[str, str], expected: str) -> None:
    cluster = placed(service(replicas=2, gpus=1))
    seen = view(cluster, *(says(index, state, run=1, pid=7) for index, state in enumerate(states)))
    assert seen.state == expected
    assert (seen.reason is None) == (expected == "running")


def test_a_service_that_is_updated_says_how_far_the_next_copy_is() -> None:
    cluster = placed(service(gpus=1))
    spec = cluster.job().spec
    cluster.do(UpdateJob(job=JobId("j-web"), spec=replace(spec, argv=("/bin/v2",)), revision=1))
    cluster.do(ReplaceReplicas(job=JobId("j-web"), revision=2, replicas=(0,)))
    (one,) = view(cluster, says(0, "ready")).replicas
    pin(one.next)
    cluster.plan()
    starting = replace(says(0, "starting"), attempt=AttemptId(ReplicaId(JobId("j-web"), 0), 2))
    seen = view(cluster, says(0, "ready"), starting)
    assert (seen.state, seen.replicas[0].state, seen.replicas[0].revision) == ("updating", "ready", 1)
    pin(seen.replicas[0].next)
    assert seen.reason is not None
    pin(seen.reason.text)


def test_an_update_that_no_node_could_ever_run_is_not_said_to_go_on_by_itself() -> None:
    cluster = placed(service(gpus=1))
    more = replace(cluster.job().spec, requirements=replace(cluster.job().spec.requirements, gpus_milli=9000))
    cluster.do(UpdateJob(job=JobId("j-web"), spec=more, revision=1))
    cluster.do(ReplaceReplicas(job=JobId("j-web"), revision=2, replicas=(0,)))
    reasons = waiting_reasons(cluster.state, {})
    seen = job_view(
        cluster.job(), {each.attempt: each for each in [says(0, "ready")]}, reasons, node_names={}, now_utc=0.0
    )
    assert seen.reason is not None
    pin(seen.reason.hint)


def test_an_update_that_a_missing_replica_holds_up_says_what_lets_it_go_on() -> None:
    cluster = placed(service(replicas=2, gpus=1), nodes=1)
    cluster.do(UpdateJob(job=JobId("j-web"), spec=replace(cluster.job().spec, argv=("/bin/v2",)), revision=1))
    cluster.do(ReplaceReplicas(job=JobId("j-web"), revision=2, replicas=(0,)))
    reasons = waiting_reasons(cluster.state, {})
    status = says(0, "ready")
    seen = job_view(cluster.job(), {status.attempt: status}, reasons, node_names={}, now_utc=0.0)
    assert seen.reason is not None
    pin(seen.reason.hint)


def test_a_batch_runs_once_every_replica_has_started() -> None:
    cluster = placed(batch(replicas=2, gpus=1))
    assert view(cluster, says(0, "starting", run=1, pid=7)).state == "starting"
    seen = view(cluster, says(0, "starting", run=1, pid=7), says(1, "starting", run=1, pid=8))
    assert (seen.state, seen.reason) == ("running", None)


def test_a_replica_that_backs_off_says_when_it_starts_again_and_what_went_wrong() -> None:
    cluster = placed(service(gpus=1))
    exit = Exit(run=4, code=3)
    seen = view(cluster, says(0, "backing_off", run=4, restarts=3, next_start_at_utc=106.4, last_exit=exit))
    replica = seen.replicas[0]
    assert replica.reason is not None
    assert (replica.reason.code, replica.reason.text) == ("exit_nonzero", "exit code 3")
    assert (replica.next, replica.restarts, replica.node) == ("restarts in 7 s", 3, "n1")
    assert seen.reason == replica.reason


def test_an_endpoint_is_shown_only_while_the_replica_is_ready() -> None:
    """P5: a stale status must not list an endpoint after the stop request."""
    cluster = placed(service(gpus=1))
    endpoint = Endpoint(address="10.0.0.1", port=20001)
    assert view(cluster, says(0, "ready", endpoint=endpoint)).replicas[0].endpoint == endpoint
    assert view(cluster, says(0, "unready", endpoint=endpoint)).replicas[0].endpoint is None
    cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED))
    seen = view(cluster, says(0, "ready", endpoint=endpoint))
    assert (seen.state, seen.replicas[0].state, seen.replicas[0].endpoint) == ("stopping", "stopping", None)
    assert "SIGTERM" in seen.replicas[0].next


@pytest.mark.parametrize(
    ("spec", "away"),
    [
        (service(gpus=1), "unsupervised"),
        (service(gpus=1), "silent"),
        (service(gpus=1, stop_after_seconds=60.0), "silent"),
    ],
    ids=["unsupervised", "silent", "stop-after"],
)
def test_what_is_to_stop_where_nobody_can_tell_it_is_not_said_to_be_killed(spec: JobSpec, away: NodeState) -> None:
    cluster = placed(spec)
    cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED))
    node = NodeView(id=NodeId("n-n1"), name="n1", state=away, age_seconds=9.0, facts=None)
    state = cluster.state
    names = {node.id: node.name for node in state.nodes.values()}
    seen = job_view(cluster.job(), {}, {}, node_names=names, nodes=state.nodes, seen={node.id: node}, now_utc=0.0)
    assert seen.replicas[0].state == "stopping"
    pin(seen.replicas[0].next)
    for reason in (seen.reason, seen.replicas[0].reason):
        assert reason is not None
        assert "--force" not in reason.hint
        assert "n1" in reason.hint


@pytest.mark.parametrize(
    "spec",
    [service(gpus=1), batch(gpus=1, retry_max_attempts=1), batch(gpus=1, retry_max_attempts=0)],
    ids=["service", "retry", "no-retry"],
)
def test_only_what_has_retries_left_is_said_to_be_placed_again(spec: JobSpec) -> None:
    cluster = placed(spec)
    node = NodeView(id=NodeId("n-n1"), name="n1", state="silent", age_seconds=3.0, facts=None)
    seen = job_view(cluster.job(), {}, {}, node_names={}, nodes=cluster.state.nodes, seen={node.id: node}, now_utc=0.0)
    assert seen.replicas[0].warning is not None
    pin(seen.replicas[0].warning.hint)


def test_what_waits_for_its_gpus_to_be_clear_is_not_said_to_be_killed() -> None:
    """It exited by itself, so no signal was sent."""
    cluster = placed(batch(gpus=1))
    cluster.do(ended(succeeded(), released=False))
    not_clear = Reason(code="devices_not_clear", text="all its processes have ended")
    replica = view(cluster, says(0, "stopping", reason=not_clear)).replicas[0]
    pin(replica.next)


@pytest.mark.parametrize("spec", [service(gpus=2), batch(gpus=2)], ids=["service", "batch"])
def test_a_replica_whose_gpu_fails_under_it_carries_a_warning(spec: JobSpec) -> None:
    cluster = Cluster(admit("n1", *(gpu(f"GPU-{number}", index=number) for number in range(3))), submit(spec, "j-web"))
    cluster.plan()
    held = [share.uuid for share in view(cluster, says(0, "ready")).replicas[0].devices]
    assert held == ["GPU-0", "GPU-1"]
    assert view(cluster, says(0, "ready")).replicas[0].warning is None
    lost = [gpu(f"GPU-{number}", index=number, unhealthy="the GPU is lost") for number in (0, 2)]
    cluster.do(admit("n1", *lost, gpu("GPU-1", index=1)))
    seen = view(cluster, says(0, "ready", warning=Reason(code="cgroup_unavailable"))).replicas[0]
    assert (seen.state, seen.reason) == ("ready", None)
    assert seen.warning is not None
    assert seen.warning.code == "device_unhealthy"
    pin(seen.warning.text)
    pin(seen.warning.hint)
    cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED))
    assert view(cluster, says(0, "stopping")).replicas[0].warning is None


def test_a_replica_that_cannot_be_killed_is_stopping_with_its_pid() -> None:
    cluster = placed(service(gpus=1))
    cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED))
    stuck = Reason(code="unkillable", text="pid 77 is in state D")
    cluster.do(ended(Outcome(result="cancelled", reason=CANCELLED), released=False))
    replica = view(cluster, says(0, "stopping", pid=77, reason=stuck)).replicas[0]
    assert (replica.state, replica.pid) == ("stopping", 77)
    assert replica.reason is not None
    assert replica.reason.text == stuck.text


def test_a_batch_that_succeeded_needs_no_reason_and_no_advice() -> None:
    cluster = placed(batch(gpus=1))
    cluster.do(ended(succeeded()))
    seen = view(cluster)
    assert (seen.state, seen.reason, seen.replicas[0].reason) == ("succeeded", None, None)


def test_a_hint_names_the_job_that_it_is_about() -> None:
    cluster = placed(service("first", gpus=1), nodes=1)
    cluster.do(submit(service("second", gpus=1), "j-second"))
    seen = job_view(cluster.job("j-second"), {}, waiting_reasons(cluster.state, {}), node_names={}, now_utc=0.0)
    assert seen.reason is not None
    assert "`gpulayer job explain second`" in seen.reason.hint
    for code in KINDS:
        assert "JOB" not in with_hint(Reason(code=code), "first").hint


def test_with_keep_the_service_is_degraded_by_an_ended_replica() -> None:
    cluster = placed(service(replicas=2, gpus=1, on_replica_end="keep"))
    cluster.do(ended(failed(3, restarts=2)))
    seen = view(cluster, says(1, "ready"))
    assert seen.state == "degraded"
    assert seen.reason is not None
    assert seen.reason.text.startswith("1 of 2 replicas ready; replica 0: ")
    first = seen.replicas[0]
    assert (first.state, first.node, first.restarts) == ("ended", "n1", 2)
    assert first.last_exit == Exit(run=1, code=3)


def test_an_ended_job_says_how_it_ended() -> None:
    cluster = placed(service(gpus=1))
    cluster.do(ended(failed(3)))
    seen = view(cluster)
    assert seen.state == "failed"
    assert seen.reason is not None
    pin(seen.reason.text)
    assert "logs" in seen.reason.hint


_status_fields = st.fixed_dictionaries(
    {
        "state": st.sampled_from(REPLICA_STATES),
        "reason": st.sampled_from([None, Reason(code="port_taken")]),
        "run": st.integers(0, 3),
        "pid": st.sampled_from([None, 7]),
        "next_start_at_utc": st.sampled_from([None, 0.0, 1e9]),
        "last_exit": st.sampled_from([None, Exit(run=1, code=0), Exit(run=1, signal=9), Exit(run=1)]),
    }
)


@pytest.mark.full
@settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(states(), st.lists(_status_fields, min_size=1, max_size=4))
def test_every_state_but_a_good_one_has_a_reason_with_a_remedy(state: ClusterState, said: list[dict[str, Any]]) -> None:
    """P9 holds for any state and any node reports."""
    reasons = waiting_reasons(state, {})
    for job in state.jobs.values():
        statuses: Mapping[AttemptId, ReplicaStatus] = {
            replica.assignment.id: ReplicaStatus(attempt=replica.assignment.id, **said[replica.index % len(said)])
            for replica in job.replicas
            if replica.assignment is not None
        }
        seen = job_view(job, statuses, reasons, node_names={}, now_utc=50.0)
        assert seen.state in JOB_STATES
        for one in (seen, *seen.replicas):
            is_as_wished = job.spec.kind == "batch" and one.reason is None and one.state in ("succeeded", "ended")
            if one.state not in ("running", "ready") and not is_as_wished:
                assert one.reason is not None, one
                assert one.reason.code in KINDS
                has_succeeded = job.spec.kind == "batch" and one.reason.code == "exit_zero"
                assert one.reason.hint or KINDS[one.reason.code].hint == NO_ACTION or has_succeeded


def seen_as(state: NodeState, *, is_stale: bool = False) -> dict[NodeId, NodeView]:
    reason = "" if state == "alive" else "unreachable for 42s"
    node = NodeView(
        id=NodeId("n-n1"), name="n1", state=state, reason=reason, age_seconds=42.0, facts=None, is_stale=is_stale
    )
    return {node.id: node}


def view_of_one(seen: Mapping[NodeId, NodeView], *statuses: ReplicaStatus) -> JobView:
    cluster = placed(service(), nodes=1)
    names = {NodeId("n-n1"): "n1"}
    found = {status.attempt: status for status in statuses}
    return job_view(cluster.job(), found, {}, node_names=names, seen=seen, now_utc=1.0)


@pytest.mark.parametrize(
    ("state", "code", "is_verified"),
    [("suspect", "node_suspect", True), ("unsupervised", "node_unsupervised", False), ("silent", "node_silent", False)],
)
def test_a_replica_says_for_how_long_its_node_is_away(state: NodeState, code: str, is_verified: bool) -> None:
    endpoint = Endpoint(address="127.0.0.1", port=20000)
    found = view_of_one(seen_as(state), says(0, "ready", endpoint=endpoint))
    (replica,) = found.replicas
    assert (found.state, replica.state, replica.endpoint) == ("running", "ready", endpoint)
    assert replica.is_verified == is_verified
    assert found.warning == replica.warning
    assert replica.warning is not None
    assert (replica.warning.code, code in KINDS) == (code, True)
    pin(replica.warning.text)
    assert bool(replica.warning.hint) == (KINDS[code].hint != NO_ACTION)


def test_a_replica_of_which_nothing_was_ever_heard_waits_for_its_silent_node() -> None:
    """A replica on a host without power must not be shown as starting."""
    found = view_of_one(seen_as("silent"))
    assert found.replicas[0].state == "assigned"
    assert found.replicas[0].reason is not None
    assert found.replicas[0].reason.code == "node_silent"
    assert found.reason is not None
    assert found.reason.code == "node_silent"


def test_a_node_that_is_there_again_and_has_not_said_yet_what_it_runs_verifies_nothing() -> None:
    (replica,) = view_of_one(seen_as("alive", is_stale=True), says(0, "ready")).replicas
    assert (replica.warning, replica.is_verified) == (None, False)
    (replica,) = view_of_one(seen_as("alive"), says(0, "ready")).replicas
    assert (replica.warning, replica.is_verified) == (None, True)


def test_a_replica_that_waits_is_on_no_node_that_could_be_away() -> None:
    cluster = Cluster()
    cluster.do(submit(service(), "j-web"))
    found = job_view(cluster.job(), {}, {}, node_names={}, seen=seen_as("silent"), now_utc=1.0)
    assert found.replicas[0].warning is None


def updating(nodes: int) -> Cluster:
    """Return a cluster in which the only replica of a service is due to be replaced."""
    cluster = placed(service(gpus=1), nodes=nodes)
    cluster.do(UpdateJob(job=JobId("j-web"), spec=replace(cluster.job().spec, argv=("/bin/v2",)), revision=1))
    cluster.do(ReplaceReplicas(job=JobId("j-web"), revision=2, replicas=(0,)))
    return cluster


def test_an_update_without_a_spare_gpu_says_that_the_old_instance_keeps_running() -> None:
    reason = view(updating(nodes=1), says(0, "ready")).reason
    assert reason is not None
    assert reason.code == "updating"
    pin(reason.text)


def test_an_update_that_waits_for_min_healthy_names_the_option() -> None:
    cluster = updating(nodes=2)
    cluster.plan()
    new = replace(says(0, "ready"), attempt=AttemptId(ReplicaId(JobId("j-web"), 0), 2))
    reason = view(cluster, says(0, "ready"), new).reason
    assert reason is not None
    assert "--min-healthy" in reason.text
    pin(reason.text)


@pytest.mark.parametrize("suggest_explain", [True, False])
def test_a_placement_hint_points_to_job_explain_only_if_asked(suggest_explain: bool) -> None:
    cluster = placed(service(gpus=4))
    reasons = waiting_reasons(cluster.state, {})
    seen = job_view(cluster.job(), {}, reasons, node_names={}, now_utc=0.0, suggest_explain=suggest_explain)
    for reason in (seen.reason, seen.replicas[0].reason):
        assert reason is not None
        assert reason.hint.count("job explain web") == suggest_explain


def test_the_next_step_of_a_crashed_replica_counts_its_restarts() -> None:
    status = says(0, "backing_off", reason=Reason(code="exit_nonzero"), restarts=1, next_start_at_utc=102.0)
    pin(view(placed(service(gpus=1, max_restarts=3)), status).replicas[0].next)


def test_a_job_that_is_cancelled_while_its_evicted_instance_stops_is_stopping_with_the_time_left() -> None:
    cluster = placed(batch("web", stop_grace_seconds=86400.0), nodes=1)
    stopping = says(0, "stopping", reason=Reason(code="node_drained"), kill_at_utc=100.0 + 7200)
    cluster.do(DrainNode(node=NodeId("n-n1")), StopDrained(node=NodeId("n-n1")))
    assert "killed within 2h" in view(cluster, stopping).replicas[0].next
    cluster.do(StopJob(job=JobId("j-web"), reason=Reason(code="cancelled")))
    shown = view(cluster, stopping)
    assert (shown.state, shown.replicas[0].state) == ("stopping", "stopping")
    assert "killed within 2h" in shown.replicas[0].next
    assert "job cancel --force web" in shown.reason.hint


@pytest.mark.parametrize(
    ("options", "is_suggested"), [({}, True), ({"expose": True}, False), ({"argv": ("sh", "-c", "a $PORT")}, False)]
)
def test_no_port_is_suggested_only_for_a_service_that_could_do_without(options: Any, is_suggested: bool) -> None:
    cluster = placed(replace(service(), **options))
    shown = view(cluster, says(0, "starting", reason=Reason(code="not_listening")))
    assert ("--no-port" in shown.reason.hint) == is_suggested
