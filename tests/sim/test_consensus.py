"""Simulated clusters under seeded faults (python -m tests.sim.consensus_run), and fixed scenarios."""

from functools import partial

import pytest

from gpulayer.core.cluster.commands import StopJob
from gpulayer.core.consensus.startup import recovery_generation
from gpulayer.core.replicated_state import Accepted, Decided
from gpulayer.model.ids import JobId
from tests.core.cluster.states import batch, submit
from tests.core.consensus.world import Disk
from tests.sim.clients import GONE, command_wanted
from tests.sim.consensus_run import founded, life
from tests.sim.log_disks import LogDisk
from tests.sim.processes import Host
from tests.sim.raft_cluster import LogOf, Together
from tests.suite import simulator_seeds


@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=1, full=12))
def test_hosts_that_agree_lose_nothing_and_tell_no_client_what_is_not_so(seed: int) -> None:
    try:
        life(seed)
    except AssertionError as error:
        raise AssertionError(f"python -m tests.sim.consensus_run --seed {seed}: {error}") from error


# --- scenarios --------------------------------------------------------------------------------------------------------


def led(together: Together) -> LogOf:
    together.wait_for(lambda: together.leading() is not None, 5.0)
    log = together.leading()
    assert log is not None
    return log


def voters(together: Together) -> set[str]:
    """Names of the hosts that vote."""
    machine = led(together).machine
    assert machine is not None
    return {together.at[node].name for node in machine.state.voters}


def grown(seed: int, size: int, count: int) -> Together:
    """Return a cluster with `count` voters."""
    together = founded(seed, size, make=Together)  # the content of the log does not matter here
    together.wait_for(lambda: len(voters(together)) == count, 30.0, 0.5)
    together.run(1.0)
    return together


def commit(together: Together, name: str, log: LogOf | None = None) -> None:
    answers: list[object] = []
    (log or led(together)).ask(partial(command_wanted, submit(batch(name), f"j-{name}")), answers.append)
    together.wait_for(lambda: bool(answers), 2.0)
    assert isinstance(answers[0], Decided), answers
    assert isinstance(answers[0].result, Accepted), answers


def follower(together: Together) -> Host:
    """Return a voter that is not the leader."""
    leader = led(together)
    return next(host for host in together.hosts if host.name in voters(together) and host is not leader.host)


def jobs(log: LogOf | None) -> set[str]:
    return set(log.machine.state.jobs) if log is not None and log.machine is not None else set()


def test_a_voter_whose_disk_has_failed_is_replaced_and_all_goes_on() -> None:
    together = grown(1, 4, 3)
    host = follower(together)
    together.disks[host.disk.node].fails = True
    for number in range(3):
        commit(together, f"during-{number}")
    assert host.process is not None, "its daemon goes on"
    together.wait_for(lambda: host.name not in voters(together), 90.0, 1.0)
    assert len(voters(together)) == 3
    commit(together, "after")


def test_a_leader_whose_disk_fails_is_followed_by_another_within_seconds() -> None:
    together = grown(2, 3, 3)
    old = led(together)
    commit(together, "before")
    old.kept.fails = True
    answers: list[object] = []
    old.ask(partial(command_wanted, submit(batch("caught"), "j-caught")), answers.append)
    together.wait_for(lambda: bool(old.failed), 1.0)
    assert not isinstance(answers[0], Decided)
    together.wait_for(lambda: together.leading() not in (None, old), 5.0)
    commit(together, "after")
    assert {"j-before", "j-after"} <= jobs(together.leading())


def test_a_leader_whose_disk_fills_up_hands_over_and_takes_what_ends_something() -> None:
    together = grown(3, 3, 3)
    old = led(together)
    commit(together, "first")
    together.note_room(old.host.index, is_low=True)
    answers: list[object] = []
    old.ask(partial(command_wanted, submit(batch("more"), "j-more")), answers.append)
    old.ask(partial(command_wanted, StopJob(job=JobId("j-first"), reason=GONE)), answers.append)
    together.wait_for(lambda: len(answers) == 2, 1.0)
    assert [type(answer).__name__ for answer in answers] == ["NotDecided", "Decided"]
    together.wait_for(lambda: together.leading() not in (None, old), 3.0)
    commit(together, "more")


@pytest.mark.parametrize("size", [3, 4])
def test_a_voter_that_finds_its_log_damaged_is_given_it_again(size: int) -> None:
    together = grown(4, size, 3)
    commit(together, "kept")
    host = follower(together)
    together.kill(host)
    together.disks[host.disk.node].is_damaged = True
    together.start(host)
    together.wait_for(lambda: "j-kept" in jobs(together.log_on(host.disk.node)), 60.0, 0.5)
    together.wait_for(lambda: len(voters(together)) == 3, 60.0, 0.5)
    assert len(together.disks[host.disk.node].put_aside) == 1


@pytest.mark.parametrize("seed", range(5))
def test_of_two_nodes_that_are_recovered_at_a_time_one_gives_way_and_keeps_its_copy(seed: int) -> None:
    """Each node assumed that the other was gone. The loser's later commits are set aside and reported."""
    together = grown(seed, 3, 3)
    commit(together, "before")
    dead, one, other = together.hosts
    together.power_off(dead)
    cut = {one.index, other.index}
    for host in (one, other):
        host.refuses |= cut
    chance = together.stream("generations")
    logs = [together.logs[process] for process in together.processes()]
    for number, log in enumerate(logs):
        log.recover(recovery_generation(log.held.generation, chance))
        together.run(3.0)
        commit(together, f"alone-{number}", log)
    winner = max(logs, key=lambda log: log.held.generation)
    loser = min(logs, key=lambda log: log.held.generation)
    for host in (one, other):
        host.refuses -= cut
    together.start(dead)
    together.wait_for(lambda: len(voters(together)) == 3, 60.0, 0.5)
    kept = {"j-before", f"j-alone-{logs.index(winner)}"}
    assert all(jobs(log) == kept for log in together.logs.values())
    aside = together.disks[loser.node].put_aside
    assert len(aside) == 1
    commit(together, "together")


def test_what_a_killed_run_has_written_is_synced_before_it_is_a_promise(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is why runtime/storage/raft_db.py syncs the log when it opens it."""
    _kill_amid_writes()
    right = LogDisk.open

    def wrong(self: LogDisk, generation: int) -> Disk:
        synced = self.synced
        found = right(self, generation)
        self.synced = synced
        return found

    monkeypatch.setattr(LogDisk, "open", wrong)
    with pytest.raises(AssertionError, match="is not on the disk"):
        _kill_amid_writes()


def _kill_amid_writes() -> None:
    together = grown(5, 3, 3)
    host = follower(together)
    together.disks[host.disk.node].sync_seconds = 0.1
    for number in range(8):
        commit(together, f"job-{number}")
        together.run(0.02)
        together.restart(host)
        together.run(1.5)
