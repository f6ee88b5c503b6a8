"""Test when nodes and their replicas are declared lost, and the safeguards against it."""

from dataclasses import dataclass
from itertools import pairwise

import pytest
from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import Command, MarkLost, NoteShutdown, ReplicaEnded, ReplicaPrepared, StopJob
from gpulayer.core.leader.core import ProposalFailed, Propose, StateAdvanced
from gpulayer.core.leader.nodes.node_loss import (
    BLOCKED_ROUNDS,
    BRAKE_HOLDS,
    BRAKED_INTERVAL,
    FailoverPauseChanged,
    GiveLease,
    HostProbed,
    HostsClassified,
    LeaseAsked,
    LossDetector,
    LossEvent,
    MembersObserved,
    MemberView,
    ProbeHost,
    while_away,
)
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.declarations import LOST_AFTER_SECONDS, LOST_AFTER_SILENT_SECONDS
from gpulayer.model.nodes.member import MemberState
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import Instant
from tests.core.cluster.states import Cluster, admit, batch, ended, failed, service, submit, succeeded
from tests.wording import pin

STEP = 0.25


def id_of(name: str) -> NodeId:
    return NodeId(f"n-{name}")


@dataclass
class Host:
    """A host as its peers see it."""

    state: MemberState = "alive"
    answers: bool = True
    last_seen: float = 0.0
    is_tcp_impaired: bool = False


class World:
    """The leader n1 and other hosts. A probe completes 0.1 s after it is requested."""

    def __init__(self, count: int, *commands: Command) -> None:
        self.now = 1000.0
        self.cluster = Cluster(*(admit(f"n{number}") for number in range(1, count + 1)), *commands)
        self.cluster.plan()
        self.hosts = {f"n{number}": Host(last_seen=self.now) for number in range(2, count + 1)}
        self.outcomes: dict[AttemptId, object] = {}
        self.losses = LossDetector(id_of("n1"), Instant(self.now))
        self.tries: list[ProbeHost] = []
        self.loss_commands: list[tuple[float, MarkLost]] = []
        self.reported: list[ReplicaEnded] = []
        self.brakes: list[bool] = []
        self.hosts_up: list[set[str]] = []
        self.hosts_silent: set[str] = set()
        self.leases: list[tuple[str, int]] = []
        self.commits = True
        self.step(StateAdvanced(state=self.cluster.state))
        self.look()

    def step(self, event: LossEvent) -> None:
        for effect in self.losses.step(event, Instant(self.now)):
            match effect:
                case ProbeHost():
                    self.tries.append(effect)
                case GiveLease(node=node, serial=serial):
                    self.leases.append((node, serial))
                case HostsClassified(up=up, silent=silent):
                    self.hosts_up.append({node.removeprefix("n-") for node in up})
                    self.hosts_silent = {node.removeprefix("n-") for node in silent}
                case FailoverPauseChanged(is_on=is_on):
                    self.brakes.append(is_on)
                case Propose(command=command):
                    self._proposed(command)
        self.losses.check()

    def _proposed(self, command: Command) -> None:
        if not self.commits:
            self.step(ProposalFailed(command=command))
            return
        self.cluster.do(command)
        if isinstance(command, MarkLost):
            self.loss_commands.append((self.now, command))
        else:
            assert isinstance(command, ReplicaEnded)
            self.reported.append(command)
        self.step(StateAdvanced(state=self.cluster.state))

    def look(self) -> None:
        self.step(
            MembersObserved(
                members={
                    id_of(name): MemberView(
                        state=host.state,
                        last_seen=Instant(host.last_seen),
                        outcomes=self.outcomes,  # type: ignore[arg-type]
                        is_tcp_impaired=host.is_tcp_impaired,
                    )
                    for name, host in self.hosts.items()
                }
            )
        )

    def see(self, name: str, state: MemberState, *, answers: bool = False) -> None:
        host = self.hosts[name]
        if host.state == "alive" and state != "alive":
            host.last_seen = self.now
        host.state, host.answers = state, answers
        self.look()

    def go(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += STEP
            tries, self.tries = self.tries, []
            for wanted in tries:
                name = wanted.node.removeprefix("n-")
                self.step(HostProbed(node=wanted.node, by=wanted.by, has_answered=self.hosts[name].answers))
            if self.losses.deadline <= self.now:
                self.step(Tick())

    def fall_silent(self, *names: str) -> None:
        """Cut the hosts' power: they are suspect at once, and dead four seconds later."""
        for name in names:
            self.see(name, "suspect")
        self.go(4)
        for name in names:
            self.see(name, "dead")

    @property
    def lost(self) -> list[str]:
        return [command.node.removeprefix("n-") for _, command in self.loss_commands]


def everywhere(*specs: str) -> list[Command]:
    """Return jobs that have a replica on each of the four nodes."""
    made: dict[str, Command] = {
        "web": submit(service("web", replicas=4)),
        "queue": submit(service("queue", replicas=4, port=False)),
        "train": submit(batch("train", replicas=4, retry_max_attempts=1)),
    }
    return [made[name] for name in specs]


def attempts(command: MarkLost) -> set[str]:
    return {attempt.replica.job for attempt in command.attempts}


def test_a_silent_host_loses_services_with_a_port_at_once_and_the_rest_after_ten_seconds() -> None:
    world = World(4, *everywhere("web", "queue", "train"))
    world.fall_silent("n3")
    ((at, first),) = world.loss_commands
    assert (at, first.node, attempts(first)) == (world.now, "n-n3", {"j-web"})
    world.go(LOST_AFTER_SILENT_SECONDS - 4)
    assert len(world.loss_commands) == 1
    world.go(4)
    _, (_, second) = world.loss_commands
    assert attempts(second) == {"j-queue", "j-train"}
    assert second.generation == first.generation == 1
    assert world.cluster.state.assignments(id_of("n3")) == []


def test_a_host_that_answers_keeps_its_work_until_its_daemon_was_gone_for_a_minute() -> None:
    world = World(4, *everywhere("web", "train"))
    world.see("n3", "suspect", answers=True)
    world.go(1)
    world.see("n3", "dead", answers=True)
    world.go(LOST_AFTER_SECONDS - 2)
    assert not world.loss_commands
    world.go(2)
    ((_, command),) = world.loss_commands
    assert attempts(command) == {"j-web", "j-train"}
    pin(command.reason.text)


def test_whose_host_answers_is_told_until_it_is_silent_or_back() -> None:
    world = World(4, submit(service()))
    world.see("n2", "suspect", answers=True)
    world.see("n3", "suspect", answers=True)
    world.go(3)
    assert world.hosts_up == [], "nobody is told of one that is only doubted"
    assert world.losses.host_answers(id_of("n2"))
    world.see("n2", "dead", answers=True)
    world.see("n3", "alive", answers=True)
    assert world.hosts_up == [{"n2"}]
    assert not world.losses.host_answers(id_of("n3"))
    world.see("n3", "dead", answers=True)
    world.go(3)
    world.see("n3", "alive", answers=True)
    assert world.hosts_up == [{"n2"}, {"n2", "n3"}, {"n2"}]
    world.hosts["n2"].answers = False
    world.go(5)
    assert (world.hosts_up[-1], world.hosts_silent) == (set(), {"n2"})


@pytest.mark.parametrize("answers", [False, True])
def test_a_new_leader_finds_out_whose_host_is_up_of_those_that_were_given_up_before(answers: bool) -> None:
    """Otherwise a host that was switched off later would keep its old status."""
    world = World(12, *everywhere("web"))
    for name in ("n9", "n10", "n11", "n12"):
        world.see(name, "dead", answers=True)
    world.go(LOST_AFTER_SECONDS + 2)
    assert sorted(world.lost) == ["n10", "n11", "n12", "n9"]
    for name in world.lost:
        world.hosts[name].answers = answers
    world.losses = LossDetector(id_of("n1"), Instant(world.now))
    world.step(StateAdvanced(state=world.cluster.state))
    world.look()
    world.go(4)
    assert (world.hosts_up[-1] if answers else world.hosts_silent) == set(world.lost)
    assert world.losses.deadline > world.now + 100, "they are not tried for ever"
    assert world.brakes == [], "it is no news that they are away"


def test_one_answer_is_enough_whoever_gets_it() -> None:
    world = World(4, *everywhere("web"))
    world.see("n3", "suspect")
    for _ in range(6):
        by_others = [wanted for wanted in world.tries if wanted.by != "n-n1"]
        assert len(by_others) == 2, "the leader and two others try"
        for wanted in world.tries:
            world.step(HostProbed(node=wanted.node, by=wanted.by, has_answered=wanted.by == "n-n4"))
        world.tries = []
        world.now += 1
        world.step(Tick())
    world.see("n3", "dead")
    assert not world.loss_commands


def test_a_node_that_is_alive_again_before_it_is_given_up_has_lost_nothing() -> None:
    world = World(4, *everywhere("train"))
    world.fall_silent("n3")
    world.go(5)
    world.see("n3", "alive", answers=True)
    world.go(100)
    assert not world.loss_commands


def test_a_leader_that_stood_still_judges_nobody_by_what_it_knew_before() -> None:
    """A node may have returned during the stall, with its packets still unread."""
    world = World(4, *everywhere("web", "queue", "train"))
    world.see("n2", "dead", answers=True)  # its daemon is gone
    world.see("n3", "suspect")
    world.go(3)
    world.see("n3", "dead")  # its host is silent, and services have been given up
    world.loss_commands.clear()
    world.now += LOST_AFTER_SECONDS
    world.step(LeaseAsked(node=id_of("n4"), serial=1))
    assert world.lost == []
    world.see("n2", "alive")
    world.go(2.5)
    assert world.lost == []
    world.go(LOST_AFTER_SILENT_SECONDS + 2)
    assert world.lost == ["n3"]


def test_patience_is_the_jobs_to_choose() -> None:
    world = World(2, submit(service("a", replicas=2, lost_after_silent_seconds=30, lost_after_seconds=5)))
    world.fall_silent("n2")
    world.go(25)
    assert not world.loss_commands
    world.go(5)
    assert world.lost == ["n2"]


def test_a_daemon_that_is_stopped_says_how_long_its_work_is_left_alone() -> None:
    """Users must learn that a batch is lost if the daemon stays down for too long."""
    told = while_away([service("a"), batch("b", lost_after_seconds=900.0)], others=2)
    pin(told)
    assert "lost" not in while_away([service("a")], others=0), "nobody is there to give them up"
    assert while_away([], others=2) == ""


def test_a_leader_that_does_not_reach_half_of_the_members_gives_up_nobody() -> None:
    world = World(4, *everywhere("web"))
    world.fall_silent("n2", "n3", "n4")
    world.go(300)
    assert not world.loss_commands
    world.see("n4", "alive", answers=True)
    world.go(70)
    assert set(world.lost) <= {"n2", "n3"}
    assert world.lost


def test_many_that_go_silent_together_are_given_up_one_by_one_after_a_minute() -> None:
    """More than 30% of 12 nodes suggests a failed switch, behind which the hosts keep running."""
    world = World(12, submit(service(replicas=12)))
    began = world.now
    world.fall_silent("n2", "n3", "n4", "n5")
    assert world.brakes == [True]
    world.go(BRAKE_HOLDS - 5)
    assert not world.loss_commands
    world.go(60)
    times = [at for at, _ in world.loss_commands]
    assert sorted(world.lost) == ["n2", "n3", "n4", "n5"]
    assert times[0] >= began + BRAKE_HOLDS
    assert all(later - earlier >= BRAKED_INTERVAL for earlier, later in pairwise(times))
    world.step(Tick())
    assert world.brakes == [True, False]


def test_two_hosts_of_three_or_four_that_fail_one_after_the_other_are_no_network() -> None:
    world = World(5, submit(service(replicas=5)))
    world.fall_silent("n2")
    world.fall_silent("n3")
    assert world.lost == ["n2", "n3"]


def test_an_end_that_a_record_tells_of_is_no_loss() -> None:
    world = World(2, submit(batch("a", replicas=2)))
    there = next(copy.id for copy in world.cluster.state.assignments(id_of("n2")))
    world.outcomes = {there: succeeded()}
    world.fall_silent("n2")
    world.go(LOST_AFTER_SILENT_SECONDS + 1)
    assert [report.outcome for report in world.reported] == [succeeded()]
    assert world.cluster.job("j-a").replicas[there.replica.index].outcome == succeeded()


def test_what_was_not_committed_is_proposed_again() -> None:
    world = World(4, *everywhere("web"))
    world.commits = False
    world.fall_silent("n3")
    world.go(2)
    assert not world.loss_commands
    world.commits = True
    world.go(2)
    assert world.lost == ["n3"]


def test_a_node_without_work_is_given_up_too_and_not_tried_for_ever() -> None:
    world = World(3)
    world.fall_silent("n3")
    assert world.lost == ["n3"]
    world.go(5)
    assert not world.tries
    assert world.losses.deadline > world.now + 100


def test_a_node_that_was_let_in_and_is_not_heard_yet_gets_a_minute() -> None:
    """Three simultaneous joins must not look like a partition."""
    world = World(2)
    world.go(1000)
    world.cluster.do(*(admit(f"n{number}") for number in (3, 4, 5)))
    world.step(StateAdvanced(state=world.cluster.state))
    world.go(5)
    assert not world.tries
    world.step(
        MembersObserved(
            members={id_of(name): MemberView(state="alive", last_seen=Instant(0)) for name in ("n2", "n4", "n5")}
        )
    )
    world.go(LOST_AFTER_SECONDS - 8)
    assert not world.brakes
    assert not world.loss_commands
    world.go(5)
    assert world.lost == ["n3"]


def test_what_must_not_run_twice_is_given_up_only_when_its_lease_is_certainly_over() -> None:
    world = World(4, submit(service("one", replicas=4, stop_after_seconds=20, stop_grace_seconds=10)))
    world.go(50)
    world.step(LeaseAsked(node=id_of("n3"), serial=7))
    assert world.leases == [("n-n3", 7)]
    leased_at = world.now
    world.fall_silent("n3")
    assert not world.loss_commands
    world.go(60)
    ((at, _),) = world.loss_commands
    assert 0 <= at - (leased_at + 1.1 * 30 + 5) <= STEP
    world.step(LeaseAsked(node=id_of("n3"), serial=8))
    assert len(world.leases) == 1, "it is elsewhere by now"


def test_a_new_leader_counts_leases_from_its_election() -> None:
    """The previous leader may have granted one at the last moment."""
    world = World(4, submit(service("one", replicas=4, stop_after_seconds=20, stop_grace_seconds=10)))
    began = world.now
    world.fall_silent("n3")
    world.go(60)
    assert world.loss_commands[0][0] >= began + 1.1 * 30 + 5


def test_what_was_begun_a_moment_ago_has_a_lease_that_nobody_has_asked_for() -> None:
    """A node may start it from current orders until the moment it is cut off."""
    world = World(4, submit(service("one", replicas=4, stop_after_seconds=20, stop_grace_seconds=10)))
    world.go(600)
    suspected_at = world.now
    world.fall_silent("n3")
    world.go(60)
    assert world.loss_commands[0][0] >= suspected_at + 1.1 * 30 + 5


# --- firewalls --------------------------------------------------------------------------------------------------------


def firewalled(state: MemberState, *, answers: bool) -> World:
    """Return a world in which gossip still hears n3: as a suspect, or alive but without TCP."""
    world = World(4, submit(service("web", replicas=4)))
    world.hosts["n3"].is_tcp_impaired = state == "alive"
    world.see("n3", state, answers=answers)
    return world


@pytest.mark.parametrize("state", ["suspect", "alive"])
def test_a_node_that_gossips_but_answers_no_probe_is_lost_and_published_as_silent(state: MemberState) -> None:
    world = firewalled(state, answers=False)
    world.go(BLOCKED_ROUNDS - 1.0)
    assert (world.loss_commands, world.hosts_silent) == ([], set())
    world.go(1.0)
    [(_, lost)] = world.loss_commands
    assert (lost.node, len(lost.attempts), world.hosts_silent) == (id_of("n3"), 1, {"n3"})
    pin(lost.reason.text)
    world.hosts["n3"].is_tcp_impaired = False
    world.see("n3", "alive", answers=True)
    assert world.hosts_silent == set()


@pytest.mark.parametrize("state", ["suspect", "alive"])
def test_a_node_with_only_its_peer_port_blocked_keeps_its_replicas_until_lost_after(state: MemberState) -> None:
    world = firewalled(state, answers=True)
    world.go(LOST_AFTER_SECONDS - 1.0)
    assert world.loss_commands == []
    world.go(2.0)
    assert [lost.node for _, lost in world.loss_commands] == [id_of("n3")]


def test_the_leaders_own_failed_probes_do_not_prove_that_a_gossiping_node_is_blocked() -> None:
    world = firewalled("suspect", answers=False)
    for _ in range(int(4 * BLOCKED_ROUNDS / STEP)):
        world.tries = [probe for probe in world.tries if probe.by == id_of("n1")]
        world.go(STEP)
    assert (world.loss_commands, world.hosts_silent) == ([], set())


@pytest.mark.parametrize("answers", [False, True])
def test_a_new_batch_keeps_its_assignment_for_five_minutes_on_a_lost_node(answers):
    world = World(3)
    world.cluster.state = replace(world.cluster.state, feature_level=4)
    world.cluster.do(submit(batch(node="n2", retry_max_attempts=0)))
    world.cluster.plan()
    world.step(StateAdvanced(state=world.cluster.state))
    world.see("n2", "dead", answers=answers)

    world.go(299)
    assert [command.attempts for _, command in world.loss_commands] == [()]
    world.go(2)
    assert world.cluster.job("j-train").replicas[0].awaited_instance


def in_one_directory(**options):
    """Return a world in which n2 runs replica 0 of a batch job with a `--workdir` and a retry."""
    world = World(4)
    world.cluster.state = replace(world.cluster.state, feature_level=5)
    options = {"workdir": "/home/ann", "retry_max_attempts": 0, "retries": 1, "on_nodes": ("n2", "n3")} | options
    world.cluster.do(submit(batch(**options)))
    world.cluster.plan()
    for each in world.cluster.state.instances():
        world.cluster.do(ReplicaPrepared(job=each.replica.job, replica=each.replica.index, attempt=1))
    world.step(StateAdvanced(state=world.cluster.state))
    assert world.cluster.state.assignments(id_of("n2"))
    return world


def assert_given_up_after(world, seconds):
    world.go(seconds - 2)
    assert world.cluster.state.assignments(id_of("n2"))
    world.go(5)
    assert not world.cluster.state.assignments(id_of("n2"))


@pytest.mark.parametrize(
    ("options", "answers", "seconds"),
    [
        ({}, True, 900),
        ({"completions": 1}, True, 900),
        ({"nodes": 2, "replicas": 2}, True, 900),
        ({"retries": 0, "retry_max_attempts": 1}, True, 900),
        ({"lost_after_silent_seconds": 20}, True, 900),
        ({"lost_after_silent_seconds": 20}, False, 20),
        ({"lost_after_seconds": 120}, True, 120),
        ({"lost_after_seconds": 60, "lost_after_silent_seconds": 60}, True, 60),  # as `--lost-after 1m` is stored
        ({"timeout_seconds": 400, "stop_grace_seconds": 10}, True, 410),
        ({"stop_after_seconds": 5}, True, 60),
        ({"workdir": None}, True, 300),
        ({"retries": 0}, True, 300),
        ({}, False, 300),
    ],
)
def test_no_retry_starts_in_the_directory_of_an_attempt_whose_host_answers(monkeypatch, options, answers, seconds):
    monkeypatch.setattr("gpulayer.core.cluster.nodes.outages.WAIT_SECONDS", 900.0)
    world = in_one_directory(**options)
    world.see("n2", "dead", answers=answers)
    assert_given_up_after(world, seconds)


def test_a_host_that_falls_silent_later_gets_its_five_minutes_from_then():
    world = in_one_directory()
    world.see("n2", "dead", answers=True)
    world.go(400)
    world.see("n2", "dead", answers=False)
    assert_given_up_after(world, 300)


def test_a_new_leader_probes_the_host_before_it_starts_a_retry_in_its_directory():
    world = in_one_directory()
    world.see("n2", "dead", answers=True)
    world.go(400)
    world.losses = LossDetector(id_of("n1"), Instant(world.now))
    world.step(StateAdvanced(state=world.cluster.state))
    world.look()
    world.go(60)
    assert world.cluster.state.assignments(id_of("n2"))


def test_a_gang_does_not_start_again_beside_a_rank_that_nothing_has_stopped():
    world = in_one_directory(nodes=2, replicas=2)
    world.see("n2", "dead", answers=True)
    (rank,) = world.cluster.state.assignments(id_of("n3"))
    world.cluster.do(
        ended(
            failed(),
            job=rank.replica.job,
            replica=rank.replica.index,
        )
    )
    world.step(StateAdvanced(state=world.cluster.state))
    world.go(400)
    assert world.cluster.state.assignments(id_of("n2"))


@pytest.mark.parametrize("how", ["it has failed", "the job is cancelled", "its host was shut down"])
def test_an_attempt_in_a_shared_directory_is_not_awaited_if(how):
    world = in_one_directory()
    (instance,) = world.cluster.state.assignments(id_of("n2"))
    if how == "it has failed":
        world.outcomes[instance.id] = failed()
    elif how == "the job is cancelled":
        world.cluster.do(StopJob(job=instance.replica.job, reason=Reason(code="cancelled")))
    else:
        world.cluster.do(NoteShutdown(node=instance.node, shutdown=Shutdown(at_utc=1)))
    world.step(StateAdvanced(state=world.cluster.state))
    world.see("n2", "dead", answers=True)
    world.go(301)
    assert not world.cluster.state.assignments(id_of("n2"))


@pytest.mark.parametrize("answers", [False, True])
def test_a_stateful_replica_waits_without_a_limit_and_delays_no_other(answers):
    world = World(3)
    world.cluster.state = replace(world.cluster.state, feature_level=6)
    world.cluster.do(submit(service("notebook", node="n2", stateful=True)), submit(service("web", node="n2")))
    world.cluster.plan()
    world.cluster.do(ReplicaPrepared(job="j-notebook", replica=0, attempt=1))
    world.step(StateAdvanced(state=world.cluster.state))
    world.see("n2", "dead", answers=answers)

    world.go(1000)
    assert [attempts(command) for _, command in world.loss_commands] == [{"j-web"}]
    assert world.losses.deadline > world.now
