"""Test when the leader plans, recalls assignments and collects garbage."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import (
    AdmitNode,
    Command,
    CommitPlan,
    ForgetJobs,
    RemoveNode,
    ReplicaAccepted,
    ReplicaRefused,
    ReplicaReleased,
    StopJob,
    WithdrawUnaccepted,
)
from gpulayer.core.leader.core import ClosedNodesChanged, Leader, ProposalFailed, StateAdvanced
from gpulayer.core.leader.jobs.forgetting import (
    ANSWERS_KEPT_SECONDS,
    ENDED_JOBS_MAX,
    FORGET_BATCH,
    FORGET_INTERVAL,
    overdue,
)
from gpulayer.core.leader.nodes.node_changes import OBSERVED_SECONDS
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.scheduling.planning import REFUSED_DELAY, RETRY_DELAY
from gpulayer.core.placement.plan import Planner, plan
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import NEVER, Instant
from tests.core.cluster.states import (
    CANCELLED,
    Act,
    Cluster,
    admit,
    batch,
    capabilities,
    ended,
    failed,
    gpu,
    histories,
    refused,
    service,
    submit,
)
from tests.core.leader.led import NOW, Led


def test_a_submitted_job_is_placed_by_one_plan() -> None:
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    assert len(led.proposed) == 1
    led.commit()
    assert led.cluster.job().replicas[0].assignment is not None
    assert not led.proposed


def test_one_plan_is_in_flight_at_a_time() -> None:
    led = Led(admit("n1"), submit(service("a")), submit(service("b")), submit(service("c")))
    assert len(led.proposed) == 1
    led.commit()
    (second,) = led.proposed
    assert isinstance(second, CommitPlan)
    assert [placement.job for placement in second.placements] == ["j-b", "j-c"]


def test_a_job_that_waits_is_planned_again_only_when_something_it_waits_for_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    led = Led(admit("n1", gpu("g0")), submit(service("a", gpus=1)))
    led.commit()
    led.do(submit(service("b", gpus=1)))
    with monkeypatch.context() as nothing_is_computed:
        nothing_is_computed.setattr(Planner, "plan", None)
        for _ in range(3):
            led.now = Instant(led.now + 100)
            led.step(Tick())
            led.step(StateAdvanced(state=led.cluster.state))
    led.do(ended(failed(), job="j-a", released=False))
    assert not any(each.placements for each in led.proposed), "its end is known, but the GPU is not free yet"
    led.commit()
    led.do(ReplicaReleased(job=JobId("j-a"), replica=0, attempt=1))
    assert len(led.proposed) == 1


def refuse(led: Led, *observed: Accelerator) -> None:
    """Have the node refuse the latest attempt, and report its devices."""
    led.do(refused(*observed, attempt=led.cluster.job().replicas[0].attempts))


def test_a_refused_replica_is_planned_at_once_where_there_is_another_place() -> None:
    led = Led(admit("n1", gpu("g0")), admit("n2", gpu("g1", gib=90)), submit(service(gpus=1)))
    led.commit()
    refuse(led, gpu("g0", foreign_milli=1000))
    led.commit()
    assignment = led.cluster.job().replicas[0].assignment
    assert assignment is not None
    assert (assignment.node, assignment.attempt) == ("n-n2", 2)


def test_what_was_refused_is_planned_again_when_its_node_changes_and_not_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Plans and refusals must not alternate as fast as the disk allows."""
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    led.commit()
    in_use = gpu("g0", foreign_milli=1000)
    refuse(led, in_use)
    assert not led.proposed
    with monkeypatch.context() as nothing_is_computed:
        nothing_is_computed.setattr(Planner, "plan", None)
        for _ in range(5):
            led.now = Instant(led.now + 10)
            led.do(admit("n1", in_use))  # its record repeats what the refusal reported
            led.step(Tick())
    led.do(admit("n1", replace(in_use, foreign="pid 8")))
    assert not led.proposed, "looked at, and still in use"
    led.do(admit("n1", gpu("g0")))
    (made,) = led.proposed
    assert isinstance(made, CommitPlan)
    assert [placement.attempt for placement in made.placements] == [2]


def test_a_node_that_refuses_whatever_it_gets_gets_one_plan_for_each_change_of_its_record() -> None:
    led = Led(admit("n1", gpu("g0"), gpu("g1")), submit(service(gpus=1)))
    plans = 0
    for change in range(3):
        while led.proposed:
            led.commit()
            plans += 1
            assignment = led.cluster.job().replicas[0].assignment
            assert assignment is not None
            refuse(led, *(gpu(share.uuid, unhealthy=f"fault {change}") for share in assignment.devices))
        assert plans == 2 * (change + 1), "one for each device"
        led.do(admit("n1", gpu("g0"), gpu("g1")))
    assert led.cluster.job().replicas[0].attempts == 6


def test_a_refusal_that_says_nothing_new_is_not_answered_by_the_same_plan_at_once() -> None:
    """A node cannot report a device that it no longer knows, and its record is committed only seconds later."""
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    led.commit()
    refuse(led)
    assert not led.proposed
    assert led.leader.deadline <= led.now + 60
    for _ in range(3):
        attempts = led.cluster.job().replicas[0].attempts
        led.now = led.leader.deadline
        led.step(Tick())
        led.commit()
        assert led.cluster.job().replicas[0].attempts == attempts + 1
        refuse(led)
        assert not led.proposed
    led.do(submit(service("other")))
    assert led.proposed, "what changed is planned at once"


def test_a_plan_and_its_refusal_that_are_told_as_one_are_not_missed() -> None:
    """The state looks unchanged, but the replica must be planned again."""
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    led.cluster.do(led.proposed.pop(0), refused())
    led.step(StateAdvanced(state=led.cluster.state))
    led.now = led.leader.deadline
    led.step(Tick())
    led.commit()
    assert led.cluster.job().replicas[0].assignment is not None


def test_replicas_that_are_refused_in_turn_do_not_make_the_leader_spin() -> None:
    led = Led(admit("n1", gpu("g0"), gpu("g1")), submit(service(replicas=2, gpus=1, spread="any")))
    for _ in range(30):
        if led.proposed:
            led.commit()
        index = max((0, 1), key=lambda index: led.cluster.job().replicas[index].assignment is not None)
        led.do(refused(replica=index, attempt=led.cluster.job().replicas[index].attempts))
    assert not led.proposed
    assert sum(replica.attempts for replica in led.cluster.job().replicas) <= 10


def test_a_node_that_opens_is_planned_for() -> None:
    led = Led()
    led.step(ClosedNodesChanged(closed_nodes={NodeId("n-n1"): "starting"}))
    led.do(admit("n1"), submit(service()))
    assert not led.proposed
    led.step(ClosedNodesChanged(closed_nodes={NodeId("n-n1"): ""}))
    assert len(led.proposed) == 1


def test_nothing_is_placed_on_a_node_that_was_let_in_and_has_not_been_seen_yet() -> None:
    """It may have died while joining, and a replica placed there would wait forever."""
    led = Led(admit("n1", gpu("g0")))
    led.step(ClosedNodesChanged(closed_nodes={NodeId("n-n1"): ""}))
    led.do(admit("n2", gpu("g1"), gpu("g2")), submit(service(gpus=2)))
    assert not led.proposed
    led.step(ClosedNodesChanged(closed_nodes={NodeId("n-n1"): "", NodeId("n-n2"): ""}))
    assert len(led.proposed) == 1


@pytest.mark.parametrize("spec", [service(stop_after_seconds=20.0), batch()])
def test_what_has_a_lease_or_one_attempt_is_placed_only_where_somebody_answers(spec: JobSpec) -> None:
    """If the host has just died, one would wait out a lease that it never had, and the other be lost before
    starting."""
    led = Led(admit("n1"), admit("n2"))
    led.cluster.do(submit(spec))
    (first,) = led.leader.step(StateAdvanced(state=led.cluster.state), led.now)
    assert first.if_there == {NodeId("n-n1")}
    led.step(ProposalFailed(command=first.command, unanswered=first.if_there))
    (second,) = led.proposed
    assert isinstance(second, CommitPlan)
    assert [placement.node for placement in second.placements] == ["n-n2"]


def test_what_one_node_has_refused_and_another_not_answered_for_is_planned_again() -> None:
    """Afterwards the inputs equal those of the failed plan, which must not suppress a new one."""
    led = Led(admit("n1"), admit("n2"), submit(batch("a")))

    def n1_does_not_answer() -> None:
        led.step(ProposalFailed(command=led.proposed.pop(), unanswered=frozenset({NodeId("n-n1")})))

    n1_does_not_answer()
    led.commit()
    led.do(ended(failed(), job="j-a"))
    led.now += 2
    led.do(submit(batch("b")))
    led.commit()
    led.do(
        ReplicaRefused(job=JobId("j-b"), replica=0, attempt=1, reason=Reason(code="device_unavailable"), observed=())
    )
    led.now += 3
    led.step(Tick())
    n1_does_not_answer()
    led.now = led.leader.deadline
    led.step(Tick())
    assert [type(command) for command in led.proposed] == [CommitPlan]


def test_a_plan_that_failed_is_made_again_after_a_moment() -> None:
    led = Led(admit("n1"), submit(service()))
    failed_plan = led.proposed.pop()
    led.step(ProposalFailed(command=failed_plan))
    assert not led.proposed, "not at once: a full disk would make it spin"
    assert led.leader.deadline == NOW + RETRY_DELAY
    led.now = led.leader.deadline
    led.step(Tick())
    assert len(led.proposed) == 1


def test_a_plan_that_was_dropped_whole_is_not_made_again_from_the_same_state() -> None:
    led = Led(admit("n1"), submit(service()))
    made = led.proposed.pop()
    led.cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED), made)
    led.step(StateAdvanced(state=led.cluster.state))
    assert not led.proposed
    led.do(submit(service("next")))
    assert len(led.proposed) == 1, "what came of the plan is known, the next one may be made"


def test_an_idle_leader_has_no_deadline() -> None:
    assert Led(admit("n1")).leader.deadline == NEVER


def test_a_key_for_a_clients_own_retries_is_forgotten_after_minutes() -> None:
    led = Led(
        *(
            submit(service(name), idempotency_key=key, request_digest="d")
            for name, key in (("a", "k"), ("b", "~retry~k"))
        )
    )
    led.cluster.do(submit(service("c")), seconds_later=400)
    assert overdue(led.cluster.state).answers == ("~retry~k",)


def test_old_answers_and_surplus_jobs_are_forgotten(monkeypatch) -> None:
    led = Led(
        submit(service("a"), idempotency_key="k", request_digest="d"), StopJob(job=JobId("j-a"), reason=CANCELLED)
    )
    assert not led.proposed
    led.cluster.do(submit(service("b")), seconds_later=ANSWERS_KEPT_SECONDS)
    led.now = Instant(NOW + FORGET_INTERVAL)
    led.step(StateAdvanced(state=led.cluster.state))
    assert led.proposed == [ForgetJobs(answers=("k",))]
    led.commit()
    monkeypatch.setattr("gpulayer.core.leader.jobs.forgetting.ENDED_JOBS_MAX", 0)
    led.cluster.do(submit(service("c")))
    led.step(StateAdvanced(state=led.cluster.state))
    assert not led.proposed, "looked a moment ago"
    led.now = led.leader.deadline
    led.step(Tick())
    assert led.proposed == [ForgetJobs(jobs=(JobId("j-a"),))]
    led.commit()
    assert not led.proposed


def test_beyond_their_number_the_oldest_ended_jobs_go_first_in_batches() -> None:
    made = Cluster(submit(service("a")), StopJob(job=JobId("j-a"), reason=CANCELLED)).job("j-a")
    jobs: dict[JobId, Job] = {}
    for number in range(ENDED_JOBS_MAX + FORGET_BATCH + 5):
        job_id = JobId(f"j-{number}")
        jobs[job_id] = replace(made, id=job_id, ended_at_utc=float(number))
    state = ClusterState(index=5, jobs=jobs)
    command = overdue(state)
    assert command.jobs == tuple(JobId(f"j-{number}") for number in range(FORGET_BATCH))
    leader = Leader()
    (first,) = leader.step(StateAdvanced(state=state), NOW)
    assert first.command == command
    left = {job_id: job for job_id, job in jobs.items() if job_id not in command.jobs}
    (second,) = leader.step(StateAdvanced(state=replace(state, index=6, jobs=left)), NOW)
    assert isinstance(second.command, ForgetJobs)
    assert len(second.command.jobs) == 5, "the batch was full: the rest follows without waiting a minute"


# --- node reports --------------------------------------------------------------------------------------------------

N1 = NodeId("n-n1")


def facts(name: str, *gpus: Accelerator, advertise: str = "127.0.0.1") -> NodeFacts:
    return NodeFacts(name=name, advertise=advertise, capabilities=capabilities(*gpus))


def says(led: Led, *attempts: AttemptId, about: NodeFacts | None = None, is_alive: bool = True) -> None:
    led.step(NodeReported(node=N1, facts=about, attempts=frozenset(attempts), is_alive=is_alive))


def wait(led: Led, seconds: float) -> list[Command]:
    """Run the due ticks, and return what was proposed."""
    before, end = len(led.proposed), led.now + seconds
    while led.leader.deadline <= end:
        led.now = max(led.now, led.leader.deadline)
        led.step(Tick())
    led.now = Instant(end)
    return led.proposed[before:]


def placed() -> tuple[Led, AttemptId]:
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    led.commit()
    assignment = led.cluster.job().replicas[0].assignment
    assert assignment is not None
    return led, assignment.id


def test_an_assignment_that_is_only_late_is_not_recalled() -> None:
    led, _ = placed()
    says(led)
    assert wait(led, 600.0) == []


def test_a_replica_that_an_older_leader_recalled_is_placed_again_unless_it_has_begun() -> None:
    why = Reason(code="not_accepted")
    for answer in (
        ReplicaRefused(job=JobId("j-web"), replica=0, attempt=1, reason=why),
        ReplicaAccepted(job=JobId("j-web"), replica=0, attempt=1),
    ):
        led, attempt = placed()
        says(led)
        led.do(WithdrawUnaccepted(job=JobId("j-web"), replica=0, attempt=1, reason=why))
        if isinstance(answer, ReplicaAccepted):
            says(led, attempt)
        led.do(answer)
        wait(led, 60.0)
        assert [type(command) for command in led.proposed] == [CommitPlan] * isinstance(answer, ReplicaRefused)


def test_a_node_that_changed_is_committed_at_once_and_then_once_in_ten_seconds() -> None:
    led = Led(admit("n1", gpu("g0")))
    says(led, about=facts("n1", gpu("g0")))
    assert not led.proposed
    says(led, about=facts("n1", gpu("g0", unhealthy="lost")))
    assert led.commit() == replace(admit("n1", gpu("g0", unhealthy="lost")), only_if_known=True)
    for text in ("a", "b", "c"):
        led.now = Instant(led.now + 1.0)
        says(led, about=facts("n1", gpu("g0", unhealthy=text)))
    assert not led.proposed
    assert led.leader.deadline == NOW + OBSERVED_SECONDS
    last = replace(admit("n1", gpu("g0", unhealthy="c")), only_if_known=True)
    assert wait(led, 20.0) == [last, last], "and once more, for it is not in the log yet"
    led.commit()
    assert led.proposed.pop() is not None
    assert wait(led, 60.0) == []


def test_a_new_address_does_not_wait_for_the_interval() -> None:
    """A node that has just joined has also just reported its devices."""
    led = Led(admit("n1"))
    says(led, about=facts("n1", gpu("g0")))
    led.commit()
    led.now = Instant(led.now + 1.0)
    says(led, about=facts("n1", gpu("g0"), advertise="127.0.0.2"))
    assert led.commit().advertise == "127.0.0.2"


def test_a_device_that_comes_and_goes_between_two_entries_is_none() -> None:
    led = Led(admit("n1", gpu("g0")))
    says(led, about=facts("n1"))
    led.commit()
    says(led, about=facts("n1", gpu("g0")))
    says(led, about=facts("n1"))
    assert wait(led, 60.0) == []


def test_what_a_refusal_has_put_into_the_log_does_not_stay_when_it_is_over() -> None:
    led = Led(admit("n1", gpu("g0")), submit(service(gpus=1)))
    led.commit()
    says(led, AttemptId(ReplicaId(JobId("j-web"), 0), 1), about=facts("n1", gpu("g0")))
    refuse(led, gpu("g0", foreign_milli=1000))
    assert led.cluster.state.nodes[N1].capabilities.accelerators[0].foreign_milli == 1000
    assert isinstance(led.commit(), AdmitNode)
    assert led.cluster.state.nodes[N1].capabilities.accelerators[0].foreign_milli == 0


def test_a_node_that_is_not_heard_or_not_admitted_is_not_committed() -> None:
    led = Led(admit("n1", gpu("g0")))
    says(led, about=facts("n1"), is_alive=False)
    led.step(NodeReported(node=NodeId("n-new"), facts=facts("new"), attempts=frozenset()))
    assert wait(led, 60.0) == []
    led.do(admit("n-new"))
    assert not led.proposed, "another id"


def test_a_change_of_a_node_that_is_committed_behind_its_removal_does_not_let_it_in_again() -> None:
    """A change in free disk space during a leave must not keep the node, and its certificate, valid."""
    led = Led(admit("n0"), admit("n1", gpu("g0")))
    says(led, about=facts("n1"))
    led.do(RemoveNode(node=N1))
    led.commit()
    assert N1 not in led.cluster.state.nodes
    assert wait(led, 60.0) == []


def test_nothing_is_proposed_before_the_whole_log_is_applied() -> None:
    """The unapplied entries may already contain the plan, or end the job."""
    cluster = Cluster(admit("n1"), submit(service()))
    leader = Leader(log_end=4)
    assert leader.step(StateAdvanced(state=cluster.state), NOW) == []
    assert leader.deadline == NEVER
    assert leader.step(NodeReported(node=N1, facts=facts("n1"), attempts=frozenset()), NOW) == []
    cluster.do(submit(service("b")))
    assert leader.step(StateAdvanced(state=cluster.state), NOW) == []
    cluster.do(submit(service("c")))
    [proposal, *_] = [each for each in leader.step(StateAdvanced(state=cluster.state), NOW)]
    commands = [each.command for each in leader.step(Tick(), NOW)]
    assert isinstance(proposal.command, AdmitNode | CommitPlan)
    assert commands == []


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories(), st.lists(st.sampled_from(["commit", "fail", "wait", "tick"]), min_size=1, max_size=10))
def test_whatever_happens_nothing_that_fits_waits_in_the_end(history: list[Act], fates: list[str]) -> None:
    """Proposals may be late, lost or overtaken. Once they commit, only replicas that do not fit are left waiting."""
    led = Led(admit("n1", gpu("g0")))
    for number, act in enumerate(history):
        led.do(act(led.cluster.state))
        match fates[number % len(fates)]:
            case "commit" if led.proposed:
                led.commit()
            case "fail" if led.proposed:
                led.step(ProposalFailed(command=led.proposed.pop(0)))
            case "tick":
                led.now = Instant(led.now + 0.5)
                led.step(Tick())
    for _ in range(20):
        led.now = Instant(led.now + REFUSED_DELAY)
        led.step(Tick())
        if led.proposed:
            led.commit()
    assert not led.proposed
    assert not plan(led.cluster.state, {}).placements


def test_one_owner_cannot_evict_the_ended_jobs_of_another() -> None:
    made = Cluster(submit(service("a")), StopJob(job=JobId("j-a"), reason=CANCELLED)).job("j-a")
    jobs = {
        f"j-{number}": replace(made, id=f"j-{number}", ended_at_utc=float(number), owner="ann" if number < 5 else "bob")
        for number in range(ENDED_JOBS_MAX + 3)
    }
    assert overdue(ClusterState(index=5, jobs=jobs)).jobs == ("j-5", "j-6", "j-7")
