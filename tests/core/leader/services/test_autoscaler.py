"""Test the autoscaler's decisions against a real cluster state, one simulated second at a time."""

from typing import Any

from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.apply import Accepted
from gpulayer.core.cluster.commands import (
    Autoscale,
    Command,
    HoldReplica,
    ParkJob,
    ReplicaReleased,
    ScaleJob,
    UpdateJob,
)
from gpulayer.core.leader.core import Leader, StateAdvanced
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.core.leader.services.autoscaler import SILENT_GRACE_SECONDS, Autoscaler, AutoscalerEvent, LoadObserved
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.scheduling.autoscaling import CurrentLoad, Measurements
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.model.units import Instant
from tests.core.cluster.states import Cluster, admit, gpu, service, submit

WEB, NODE = JobId("j-web"), NodeId("n-n1")
DELAY = 30
GRACE = int(SILENT_GRACE_SECONDS)


class World:
    """One node and one autoscaled service, whose first replicas are ready."""

    def __init__(self, *, gpus: int = 8, start_seconds: int = 10, **options: Any) -> None:
        self.cluster = Cluster(admit("n1", *(gpu(f"g{number}") for number in range(gpus))))
        self.now = Instant(self.cluster.state.time_utc)
        self.start_seconds = start_seconds
        self.started_state: ReplicaState = "ready"
        self.proposed: list[Autoscale] = []
        self._placed_at: dict[AttemptId, float] = {}
        self.elect()
        defaults = {"min_replicas": 0, "max_replicas": 8, "target_concurrency": 4, "scale_down_after_seconds": DELAY}
        self.commit(submit(service(gpus=1, spread="any", expose=True, **defaults | options)))
        self.run(start_seconds + 1)

    @property
    def size(self) -> int:
        return self.cluster.job().size

    @property
    def sizes(self) -> list[int]:
        return [command.decision.replicas for command in self.proposed if command.decision is not None]

    @property
    def load(self) -> CurrentLoad:
        load = self.core.load_of(WEB)
        assert load is not None
        return load

    def elect(self) -> None:
        self.core = Autoscaler(self.now, self.now)
        self.step(StateAdvanced(state=self.cluster.state))

    def commit(self, command: Command) -> None:
        cluster = self.cluster
        assert isinstance(cluster.do(command, seconds_later=self.now - cluster.state.time_utc).result, Accepted)
        for copy in (copy for replica in cluster.job().replicas for copy in replica.others):
            cluster.do(ReplicaReleased(job=WEB, replica=copy.replica.index, attempt=copy.attempt), seconds_later=0)
        cluster.plan()
        cluster.state = replace(cluster.state, time_utc=self.now)
        self._placed_at = {copy.id: self._placed_at.get(copy.id, self.now) for copy in cluster.state.assignments(NODE)}
        self.step(StateAdvanced(state=cluster.state))

    def step(self, event: AutoscalerEvent) -> None:
        for proposal in self.core.step(event, self.now):
            assert isinstance(proposal.command, Autoscale)
            self.proposed.append(proposal.command)
            self.commit(proposal.command)

    def run(self, seconds: int, in_flight: int | None = 0, *, arrived: int = 0, completed: int | None = None) -> None:
        """Report the same load every second. With `in_flight` None, the gateway is silent."""
        for _ in range(seconds):
            self.now = Instant(self.now + 1)
            statuses = {
                id: ReplicaStatus(
                    attempt=id, state=self.started_state if self.now >= at + self.start_seconds else "starting"
                )
                for id, at in self._placed_at.items()
            }
            self.step(node_report(NODE, None, statuses, is_alive=True))
            if in_flight is not None:
                done = arrived if completed is None else completed
                self.step(report(in_flight=in_flight, request_seconds=in_flight, arrived=arrived, completed=done))
            self.step(Tick())


def report(**load: Any) -> LoadObserved:
    return LoadObserved(node=NODE, worker=0, loads=(ServiceLoad(job=WEB, seconds=1.0, **load),))


def test_a_request_wakes_an_idle_service_without_a_tick() -> None:
    world = World()
    world.run(DELAY + 1)
    assert world.cluster.job().is_idle
    world.step(report(in_flight=1, held=1))
    assert world.sizes == [0, 1]


def test_a_service_that_has_never_run_does_not_become_idle() -> None:
    world = World(gpus=0)
    world.run(3 * DELAY)
    assert world.sizes == []


def test_a_request_that_was_not_held_wakes_an_idle_service_too() -> None:
    world = World()
    world.run(DELAY + 1)
    world.step(report(arrived=1, idle_seconds=0.0))
    assert world.sizes == [0, 1]


def test_a_request_that_arrives_before_the_scale_down_commits_starts_a_replica_again() -> None:
    world = World(scale_down_after_seconds=5.0)
    proposals = []
    while not proposals:
        world.now = Instant(world.now + 1)
        world.step(report())
        proposals = world.core.step(Tick(), world.now)
    world.step(report(in_flight=1, held=1))
    world.commit(proposals[0].command)
    assert (world.size, world.cluster.job().replicas[0].attempts) == (1, 2)


def test_the_first_replica_gets_ready_before_an_idle_service_goes_to_zero() -> None:
    world = World(start_seconds=50, scale_down_after_seconds=5.0)
    assert world.size == 1
    world.run(5)
    assert world.size == 0


def test_streams_get_one_replica_per_target_and_the_delay_is_honoured() -> None:
    world = World()
    world.run(20, 12)
    world.run(DELAY - 1, 4)
    assert world.sizes == [3]
    world.run(3, 4)
    assert world.sizes == [3, 1]


def test_a_steady_load_writes_no_log_entry_and_its_measurements_survive_an_election() -> None:
    world = World()
    world.run(60, 10, arrived=5)
    before = len(world.proposed)
    world.run(600, 10, arrived=5)
    world.elect()
    world.run(200, 10, arrived=5)
    # Only the record of its use is renewed.
    assert (world.size, len(world.proposed)) == (3, before + 1)
    record = world.cluster.job().autoscaling
    assert record is not None
    assert record.measured.start_seconds == 10.0
    assert record.measured.throughput


def test_a_backlog_starts_replicas_only_if_it_outlasts_their_start() -> None:
    def size_after_burst(start_seconds: int) -> int:
        world = World(start_seconds=start_seconds)
        world.run(400, 1, arrived=1)  # a replica completes 4 requests/s
        world.run(1, 100, arrived=100, completed=4)
        for in_flight in range(97, 0, -3):
            world.run(1, in_flight, arrived=1, completed=4)
        return max(world.sizes, default=1)

    assert size_after_burst(180) == 1
    assert size_after_burst(2) > 1


def test_the_default_delay_follows_the_measured_start_time() -> None:
    def seconds_kept(start_seconds: int) -> int:
        world = World(start_seconds=start_seconds, scale_down_after_seconds=None)
        world.run(1, 8)
        seconds = 0
        while world.size == 2:
            world.run(1, 1)
            seconds += 1
        return seconds

    assert seconds_kept(5) + 100 < seconds_kept(100)


def test_without_a_free_gpu_the_count_stops_rising_and_the_waiting_replica_goes_first() -> None:
    world = World(gpus=2)
    world.run(15, 12)
    world.run(60, 100)
    assert (world.sizes, world.load.limit) == ([3], "no_capacity")
    world.run(DELAY + 2, 8)
    assert [replica.attempts for replica in world.cluster.job().wanted] == [1, 1]


def test_a_crash_looping_service_gets_no_more_replicas_and_still_reaches_zero() -> None:
    world = World()
    world.started_state = "backing_off"
    world.run(60, 100)
    assert (world.size, world.load.limit) == (1, "failing")
    world.run(DELAY + 2)
    assert world.size == 0


def test_a_service_with_a_held_replica_is_not_scaled_down() -> None:
    world = World(min_replicas=0, scale_down_after_seconds=10.0)
    world.run(30, 1)
    world.commit(HoldReplica(job=JobId("j-web"), replica=0, held=True))
    world.run(120)
    assert world.size == 1
    world.commit(HoldReplica(job=JobId("j-web"), replica=0, held=False))
    world.run(120)
    assert world.size == 0


def test_the_maximum_is_reported_as_the_limit() -> None:
    world = World(max_replicas=2)
    world.run(5, 100)
    assert (world.size, world.load.limit) == (2, "max_replicas")


def test_an_update_keeps_a_replica_until_it_is_complete() -> None:
    world = World(replicas=2)
    job = world.cluster.job()
    world.commit(UpdateJob(job=WEB, spec=replace(job.spec, argv=("new",)), revision=1))
    world.run(3 * DELAY)
    assert world.sizes == [1]


def test_a_parked_service_ignores_requests_and_a_manual_count_lasts_for_the_delay() -> None:
    world = World()
    world.commit(ParkJob(job=WEB))
    world.run(5, 10)
    assert (world.size, world.core.load_of(WEB)) == (0, None)
    world.commit(ScaleJob(job=WEB, replicas=3))
    world.run(DELAY - 1, 1)
    assert world.size == 3


def test_a_new_leader_waits_for_reports_before_it_scales_down() -> None:
    world = World(scale_down_after_seconds=0.0, min_replicas=1)
    world.run(15, 8)
    for _ in range(5):
        world.elect()
        world.run(GRACE - 5, None)
        world.run(2, 8)
    assert world.sizes == [2]


def test_the_streams_of_a_gateway_that_vanished_stop_counting() -> None:
    world = World()
    world.run(5, 1)
    world.run(GRACE, None)
    assert world.size == 1
    world.run(GRACE + DELAY + 2, None)
    assert world.size == 0


def test_a_request_whose_report_was_lost_still_restarts_the_delay() -> None:
    world = World()
    world.run(DELAY - 5)
    world.step(report(idle_seconds=2.0))
    world.run(DELAY - 5)
    assert world.size == 1


def test_a_request_cancels_the_delay_that_a_new_leader_inherits() -> None:
    world = World()
    world.elect()
    world.run(DELAY - 10)
    world.run(2, 1)
    world.elect()
    world.run(DELAY - 5)
    assert world.size == 1


def test_a_lost_proposal_is_decided_again() -> None:
    world = World()
    world.run(DELAY + 1)
    assert world.core.step(report(in_flight=1), world.now)
    assert not world.core.step(report(in_flight=2), world.now)
    world.run(1, 2)
    assert world.size == 1
    assert world.proposed[-1].measured == Measurements(start_seconds=10.0)


def test_the_requests_of_a_replaced_worker_stop_counting() -> None:
    world = World()
    world.step(replace(report(in_flight=1), worker=7))
    world.run(5)
    assert world.load.in_flight == 0


def test_a_replica_that_is_needed_again_is_placed_at_once() -> None:
    """The leader took the repeated placement for one that a node had refused, and delayed it by up to 10 s."""
    cluster, leader = Cluster(admit("n1"), submit(service())), Leader()

    def advance(*commands: Command) -> list[Command]:
        cluster.do(*commands)
        return [proposal.command for proposal in leader.step(StateAdvanced(state=cluster.state), Instant(0.0))]

    advance(*advance())
    advance(ParkJob(job=WEB), ReplicaReleased(job=WEB, replica=0, attempt=1))
    advance(*advance(ScaleJob(job=WEB, replicas=1)))
    assert cluster.job().replicas[0].assignment is not None


def report_backlog(world: World, seconds: int, tasks: int | None, problem: str = "") -> int:
    """Return the size afterwards."""
    for _ in range(seconds):
        load = ServiceLoad(job=WEB, seconds=1.0, backlog=tasks, backlog_problem=problem)
        world.step(LoadObserved(node=NODE, worker=2, loads=(load,)))
        world.run(1)
    return world.size


def test_a_backlog_takes_the_count_to_zero_and_back() -> None:
    world = World(backlog="api:/backlog")
    assert report_backlog(world, 2 * DELAY, 0) == 0
    assert report_backlog(world, 3, 9) == 3
    assert report_backlog(world, 3, 10**12) == 8
    assert report_backlog(world, 2 * DELAY, 1) == 1
    assert report_backlog(world, DELAY - 3, 0) == 1
    assert report_backlog(world, 6, 0) == 0


def test_a_backlog_that_is_unknown_changes_no_count() -> None:
    world = World(backlog="api:/backlog")
    assert report_backlog(world, 20, 9) == 3
    assert report_backlog(world, 5 * DELAY, 100, "api has no ready replica") == 3
    assert (world.load.backlog, world.load.backlog_problem) == (None, "api has no ready replica")
    world.elect()
    assert report_backlog(world, 5 * DELAY, None) == 3
    assert world.load.backlog_problem == "no gateway has reported it"
    assert report_backlog(world, 2 * DELAY, 0) == 0
    assert report_backlog(world, DELAY, 100, "api has no ready replica") == 0
