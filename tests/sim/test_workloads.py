"""Scenarios for jobs on simulated hosts that fail and return. test_consensus.py has the runs with random faults."""

import itertools
from functools import partial

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied
from gpulayer.core.cluster.apply import HANDLERS
from gpulayer.core.cluster.commands import Command, CordonNode, DrainNode, ScaleJob, StopJob
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.services import scaling
from gpulayer.core.consensus.messages import TransferWanted
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import batch, service, submit
from tests.sim.clients import GONE, command_wanted
from tests.sim.faults import Starve
from tests.sim.network import Cut
from tests.sim.processes import Host
from tests.sim.users import with_command
from tests.sim.workload_run import Working
from tests.sim.workloads import (
    READY_SECONDS,
    are_ready,
    at_work,
    attempts,
    be_well,
    begin,
    commit,
    cut_off,
    elsewhere,
    is_given_up,
    job_of,
    runs,
    voting,
)

DEAD_SECONDS = 10.0
# Time for a returning host to gossip and reconcile, and for the surplus instance to stop.
BACK_SECONDS = 20.0


# --- nothing moves ----------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_nothing_moves_when_the_leader_changes_five_times_in_a_minute() -> None:
    working = at_work("flaps", 4, service("web", replicas=4), long_batch())
    before = working.across.counts["runs"]
    for _ in range(5):
        old = working.leading()
        assert old is not None
        old.put(TransferWanted(id=working.next_id()))
        working.wait_for(lambda old=old: working.leading() not in (None, old), 5.0)  # type: ignore[misc]
        working.run(10.0)
    assert working.across.counts["runs"] == before
    assert attempts(working, "web") == [1, 1, 1, 1]


def long_batch() -> JobSpec:
    return with_command(batch("train"), lasts=1000.0)


@pytest.mark.full
def test_a_leader_that_hardly_runs_gives_up_nobody() -> None:
    working = at_work("busy", 5, service("web", replicas=5))
    led = working.leading()
    assert led is not None
    Starve(at=working.now, seconds=30.0, host=led.host.index).begin(working)
    working.run(40.0)
    assert not working.across.counts["losses"]
    assert attempts(working, "web") == [1] * 5


def test_a_stall_of_the_network_moves_nothing_and_restarts_nothing() -> None:
    """The host's endpoints also stay listed on every node."""
    working = at_work("stall", 4, service("web", replicas=4), long_batch())
    before, host = working.across.counts["runs"], elsewhere(working, "web")
    said = [obeying.record(host.disk.node).replicas for obeying in working.obeying.values()]
    fault = cut_off(working, host)
    working.run(2.5)
    fault.end(working)
    for _ in range(20):
        working.run(0.5)
        assert working.everyone_holds(host, "alive", "suspect")
        assert [obeying.record(host.disk.node).replicas for obeying in working.obeying.values()] == said
    assert working.across.counts["runs"] == before
    assert attempts(working, "web") == [1] * 4


def test_a_slow_leader_with_much_to_do_judges_nobody() -> None:
    working = at_work("slow", 4, service("web", replicas=4))
    led = working.leading()
    assert led is not None
    led.kept.sync_seconds = 0.4
    for number in range(40):
        led.ask(partial(command_wanted, submit(service(f"more-{number}", port=False))), lambda _: None)
        working.run(0.25)
    led.kept.sync_seconds = 0.002
    be_well(working, 20.0)
    assert not working.across.counts["losses"]
    assert attempts(working, "web") == [1] * 4


# --- host loss --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_what_ran_on_the_leaders_host_runs_elsewhere_within_ten_seconds_when_it_dies(seed: int) -> None:
    working = at_work(f"leader/{seed}", 5, service("web", replicas=4), service("api"))
    led = working.leading()
    assert led is not None
    had = [name for name in ("web", "api") if led.host in runs(working, name)]
    assert had
    working.power_off(led.host)
    working.wait_for(lambda: all(are_ready(working, name) for name in had), DEAD_SECONDS)


def after_a_power_cut(seed: str) -> tuple[Working, Host]:
    """Return three hosts that all lost power, once two are back and have a leader, and the third host."""
    working = at_work(seed, 3, service("web", replicas=3, spread="any", gpus=1))
    third = next(iter(runs(working, "web")))
    for host in working.hosts:
        working.power_off(host)
    working.run(5.0)
    for host in working.hosts:
        if host is not third:
            working.start(host)
    working.wait_for(lambda: working.leading() is not None, 10.0)
    return working, third


def test_after_a_power_cut_the_work_of_a_host_that_stays_off_moves_once_it_has_had_time_to_boot() -> None:
    """The new leader had never seen that host, did not probe it, and waited for --lost-after."""
    working, third = after_a_power_cut("stays off")
    working.run(14.0)
    assert not is_given_up(working, third)
    working.wait_for(lambda: is_given_up(working, third) and are_ready(working, "web"), 4.0)


def test_after_a_power_cut_a_host_that_has_booted_gets_the_usual_time_to_start_its_daemon() -> None:
    working, third = after_a_power_cut("boots")
    working.run(10.0)
    third.is_on = True
    working.run(40.0)
    working.start(third)
    be_well(working, BACK_SECONDS)
    assert attempts(working, "web") == [1, 1, 1]


def test_what_is_never_to_be_placed_again_is_lost_with_its_host() -> None:
    once = service("once", retry_max_attempts=0)
    working = at_work("once", 4, once)
    before, (host,) = working.across.counts["runs"], runs(working, "once")
    working.power_off(host)
    working.wait_for(lambda: working.leading() is not None and not job_of(working, "once").is_live, 2 * DEAD_SECONDS)
    outcome = job_of(working, "once").outcome
    assert outcome is not None
    assert outcome.result == "lost"
    working.start(host)
    be_well(working, BACK_SECONDS)
    assert working.across.counts["runs"] == before


@pytest.mark.full
def test_of_a_rack_that_goes_silent_nothing_moves_for_a_minute_and_then_one_host_at_a_time() -> None:
    working = at_work("brake", 8, service("web", replicas=8), voters=5)
    voters = voting(working)
    others = [host for host in working.hosts if host.name not in voters]
    led = working.leading()
    rack = [*others, next(host for host in working.hosts if host.name in voters and led and host is not led.host)]
    for host in rack:
        working.power_off(host)
    began = working.now
    loss_commands: dict[str, float] = {}
    while len(loss_commands) < len(rack):
        working.run(1.0)
        assert working.now < began + 130.0, loss_commands
        for host in rack:
            if is_given_up(working, host):
                loss_commands.setdefault(host.name, working.now - began)
    late = sorted(at for at in loss_commands.values() if at > 30.0)
    assert len(late) >= len(rack) - 2, loss_commands
    assert late[0] > 60.0
    assert all(b - a >= 9.0 for a, b in itertools.pairwise(late)), loss_commands


def test_what_runs_without_its_daemon_stays_for_a_minute() -> None:
    working = at_work("daemon", 4, service("web", replicas=4))
    host = elsewhere(working, "web")
    run = runs(working, "web")[host]
    working.kill(host)
    working.run(50.0)
    assert runs(working, "web")[host] is run
    assert attempts(working, "web") == [1] * 4
    working.start(host)
    be_well(working, BACK_SECONDS)
    assert runs(working, "web")[host] is run


def test_a_batch_that_is_drained_runs_elsewhere_when_nothing_of_it_is_left() -> None:
    slow = with_command(batch("train", stop_grace_seconds=10.0), lasts=1000.0, stops=8.0)
    working = at_work("drain", 4, slow)
    (host,) = runs(working, "train")
    commit(working, DrainNode(node=host.disk.node, by_utc=working.now_utc))
    working.run(5.0)
    assert list(runs(working, "train")) == [host]
    working.wait_for(lambda: attempts(working, "train") == [2] and bool(runs(working, "train")), 8.0)
    assert host not in runs(working, "train")


# --- assignments ------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_node_that_another_one_has_sent_to_the_leader_stays_with_it() -> None:
    """The node must not search for a leader again every second."""
    working = at_work("sent", 7, voters=5)
    led = working.leading()
    other = next(host for host in working.hosts if host.name in voting(working) and led and host is not led.host)
    host = next(host for host in working.hosts if not working.has_log(host.disk.node))
    working.kill(host)
    working.kept[host.disk.node].leader = other.disk.node
    process = working.start(host)
    working.note_room(host.index, is_low=True)  # otherwise it would become a standby and learn the leader from its log
    working.run(4.0)
    follower = working.obeying[process].follower.core
    assert follower.is_current
    before = follower.history()
    working.run(5.0)
    asked = [text for _, text in follower.history()[len(before) :] if "asks" in text]
    assert not asked, asked


@pytest.mark.full
def test_a_node_follows_nobody_who_knows_less_than_it_has_heard() -> None:
    """After a recovery on one node, the old cluster carries on and reaches a node that knows the new generation."""
    # With one seed in four, the old leader gives way before that node asks it for orders.
    working = at_work("fence-0", 7, service("web", replicas=7), voters=5)
    led = working.leading()
    alone = next(host for host in working.hosts if host.name in voting(working) and led and host is not led.host)
    other = next(host for host in working.hosts if not working.has_log(host.disk.node))
    log = working.log_on(alone.disk.node)
    assert log is not None
    assert other.process is not None
    # otherwise it would become a standby and tell the others of the recovery
    working.note_room(other.index, is_low=True)
    working.run(1.0)
    follower = working.obeying[other.process].follower.core
    fault = cut_off(working, alone, other)
    working.run(8.0)
    log.recover(log.held.generation + 1)
    working.wait_for(lambda: follower.stamp.generation == 2 and follower.is_current, 15.0)
    fault.end(working)
    cut_off(working, alone)
    working.wait_for(lambda: bool(follower.refused), 30.0)
    assert not follower.is_current


# --- returning hosts --------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_host_that_was_cut_off_is_back_by_itself_with_one_copy_of_all() -> None:
    working = at_work("cut", 4, service("web", replicas=2), service("quiet", port=False))
    host = elsewhere(working, "web")
    fault = cut_off(working, host)
    working.wait_for(lambda: is_given_up(working, host), DEAD_SECONDS)
    working.run(60.0)
    assert len(runs(working, "web")) == 3, "nobody tells the lost one"
    fault.end(working)
    be_well(working, BACK_SECONDS)
    assert len(runs(working, "web")) == 2
    here = replace(service("here"), requirements=replace(service("x").requirements, labels=(("host", host.name),)))
    begin(working, here)
    assert list(runs(working, "here")) == [host]


def test_a_host_that_is_back_does_not_go_on_with_an_older_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scaling is patched to create a new revision."""
    right = scaling.scale_job

    def revised(state: ClusterState, command: ScaleJob) -> Applied:
        applied = right(state, command)
        job = applied.state.jobs[command.job]
        return replace(applied, state=with_job(applied.state, replace(job, revision=job.revision + 1)))

    monkeypatch.setitem(HANDLERS, ScaleJob, revised)
    working = at_work("revision", 4, service("web"))
    (host,) = runs(working, "web")
    led = working.leading()
    fault = cut_off(working, host)
    if led is not None and led.host is host:
        working.wait_for(lambda: working.leading() not in (None, led), 5.0)
    commit(working, ScaleJob(job=JobId("j-web"), replicas=1))
    working.wait_for(lambda: attempts(working, "web") == [2] and are_ready(working, "web"), DEAD_SECONDS)
    fault.end(working)
    be_well(working, BACK_SECONDS)
    (run,) = runs(working, "web").values()
    assert run.order.assignment.revision == 2


def test_what_can_run_on_one_host_only_goes_on_there_when_that_is_back() -> None:
    """The replica is neither duplicated nor restarted."""
    pinned = service("pinned", labels=(("host", "h3"),))
    working = at_work("pinned", 4, pinned)
    host, before = working.hosts[3], working.across.counts["runs"]
    run = runs(working, "pinned")[host]
    fault = cut_off(working, host)
    working.wait_for(lambda: is_given_up(working, host), DEAD_SECONDS)
    working.run(20.0)
    fault.end(working)
    be_well(working, BACK_SECONDS)
    working.run(5.0)
    assert runs(working, "pinned") == {host: run}
    assert working.across.counts["runs"] == before


def test_nothing_is_decided_about_a_host_that_is_back_before_it_has_said_what_it_has() -> None:
    """The host's gossip gets through, but its links do not."""
    working = at_work("half", 4, service("web", replicas=2))
    host = elsewhere(working, "web")
    run = runs(working, "web")[host]
    fault = cut_off(working, host)
    working.wait_for(lambda: is_given_up(working, host), DEAD_SECONDS)
    working.run(10.0)
    everyone = frozenset(range(4))
    tcp = Cut(sources=frozenset((host.index,)), targets=everyone - {host.index}, kinds=frozenset(("tcp",)))
    working.network.cuts.append(tcp)
    fault.end(working)
    working.wait_for(lambda: working.everyone_holds(host, "alive"), 15.0)
    before = working.across.counts["runs"]
    begin(working, service("new", replicas=3))
    working.run(15.0)
    assert is_given_up(working, host)
    assert runs(working, "web")[host] is run
    assert working.across.counts["runs"] == before + 3
    assert host not in runs(working, "new")
    working.network.cuts.remove(tcp)
    be_well(working, BACK_SECONDS)


@pytest.mark.full
def test_what_runs_on_the_hosts_is_what_was_asked_for_after_many_short_cuts() -> None:
    working = at_work("cuts", 5, service("web", replicas=3))
    chance = working.stream("cuts")
    for number in range(20):
        part = chance.sample(working.hosts, chance.randint(1, 2))
        fault = cut_off(working, *part)
        led = working.leading()
        if led is not None:
            more = service(f"s-{number}", replicas=chance.randint(1, 3), gpus=chance.choice((0, 0.5)))
            led.ask(partial(command_wanted, submit(more)), lambda _: None)
            if number % 2:
                led.ask(partial(command_wanted, _stop(f"s-{number - 1}")), lambda _: None)
        working.run(chance.uniform(0.5, 4.0))
        fault.end(working)
        working.run(chance.uniform(0.2, 2.0))
    be_well(working, 30.0)
    running = sorted(run.attempt for _, run in working.running())
    led = working.leading()
    assert led is not None
    assert led.machine is not None
    state = led.machine.state
    assert running == sorted(copy.id for host in working.hosts for copy in state.assignments(host.disk.node))


def _stop(name: str) -> Command:
    return StopJob(job=JobId(f"j-{name}"), reason=GONE)


# --- leases -----------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("wait", [0.0, 3.0])
def test_what_may_not_run_twice_ends_before_it_is_begun_elsewhere(wait: float) -> None:
    """This holds even if the host is partitioned before it asks for its first lease."""
    working = at_work(f"lease/{wait}", 4)
    led = working.leading()
    assert led is not None
    commit(working, CordonNode(node=led.node))
    working.run(30.0)
    commit(working, submit(service("one", stop_after_seconds=20.0, stop_grace_seconds=1.0)))
    working.wait_for(lambda: len(runs(working, "one")) == 1, READY_SECONDS)
    (host,) = runs(working, "one")
    working.run(wait)
    fault = cut_off(working, host)
    working.wait_for(lambda: host not in runs(working, "one"), 25.0)
    working.wait_for(lambda: bool(runs(working, "one")), 40.0)
    fault.end(working)
    be_well(working, BACK_SECONDS)


def test_a_drain_gives_what_may_not_run_twice_to_no_host_that_went_a_moment_before() -> None:
    """Such a host is not suspect yet. A replica assigned to it might have started, so failover would wait for its
    lease."""
    working = at_work("drain-gone", 4)
    led = working.leading()
    assert led is not None
    commit(working, CordonNode(node=led.node))
    commit(working, submit(service("one", stop_after_seconds=20.0, stop_grace_seconds=1.0)))
    working.wait_for(lambda: are_ready(working, "one"), READY_SECONDS)
    (host,) = runs(working, "one")
    next_one = min((other for other in working.hosts if other not in (host, working.at[led.node])), key=str)
    fault = cut_off(working, next_one)
    commit(working, DrainNode(node=host.disk.node))
    working.wait_for(lambda: bool(runs(working, "one")) and host not in runs(working, "one"), READY_SECONDS)
    fault.end(working)
    be_well(working, BACK_SECONDS)
