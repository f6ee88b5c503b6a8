"""Submit jobs to simulated clusters, and observe them."""

from functools import partial
from typing import Any

from gpulayer.core.cluster.commands import Command
from gpulayer.core.replicated_state import Accepted, Decided
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import Job
from tests.core.cluster.states import submit
from tests.sim.clients import command_wanted
from tests.sim.consensus_run import founded
from tests.sim.faults import Partition
from tests.sim.machines import Execution
from tests.sim.processes import Host
from tests.sim.workload_run import Working

READY_SECONDS = 3.0


def at_work(seed: int | str, size: int, *jobs: JobSpec, voters: int = 3) -> Working:
    """Return a cluster that has its voters, with these jobs ready."""
    working = founded(seed, size)
    working.wait_for(lambda: len(voting(working)) == voters, 30.0, 0.5)
    for spec in jobs:
        begin(working, spec)
    return working


def voting(working: Working) -> set[str]:
    led = working.leading()
    assert led is None or led.machine is not None
    return {working.at[node].name for node in led.machine.state.voters} if led is not None else set()


def commit(working: Working, command: Command, seconds: float = 5.0) -> None:
    answers: list[Any] = []
    working.wait_for(lambda: working.leading() is not None, seconds)
    led = working.leading()
    assert led is not None
    led.ask(partial(command_wanted, command), answers.append)
    working.wait_for(lambda: bool(answers), seconds)
    assert isinstance(answers[0], Decided), answers
    assert isinstance(answers[0].result, Accepted), answers


def begin(working: Working, spec: JobSpec) -> None:
    commit(working, submit(spec))
    working.wait_for(lambda: are_ready(working, spec.name), READY_SECONDS + 2.0)
    working.run(0.2)  # until every node knows


def job_of(working: Working, name: str) -> Job:
    led = working.leading()
    assert led is not None
    assert led.machine is not None
    return led.machine.state.jobs[JobId(f"j-{name}")]


def are_ready(working: Working, name: str) -> bool:
    """Return whether the daemons report all of the job's replicas as ready."""
    if working.leading() is None:
        return False
    own = [replica.assignment for replica in job_of(working, name).replicas]
    ready = {
        attempt
        for process, obeying in working.obeying.items()
        if process.host.is_on
        for attempt, status in obeying.agent.core.statuses().items()
        if status.state == "ready"
    }
    return all(each is not None and each.id in ready for each in own)


def runs(working: Working, name: str) -> dict[Host, Execution]:
    """Return the runs of a job that has at most one replica per host."""
    found = [(machine, run) for machine, run in working.running() if run.attempt.replica.job == f"j-{name}"]
    return {working.hosts[machine.index]: run for machine, run in found if run.is_alive}


def attempts(working: Working, name: str) -> list[int]:
    return [replica.attempts for replica in job_of(working, name).replicas]


def cut_off(working: Working, *hosts: Host) -> Partition:
    """Partition these hosts from all others."""
    there = frozenset(host.index for host in hosts)
    everyone = frozenset(host.index for host in working.hosts)
    fault = Partition(at=0.0, sources=there, targets=everyone - there)
    fault.begin(working)
    return fault


def elsewhere(working: Working, name: str) -> Host:
    """Return a host that runs a replica of the job and is not the leader."""
    led = working.leading()
    assert led is not None
    return next(host for host in sorted(runs(working, name), key=lambda host: host.index) if host is not led.host)


def is_given_up(working: Working, host: Host) -> bool:
    led = working.leading()
    assert led is None or led.machine is not None
    return led is not None and led.machine.state.nodes[host.disk.node].lost_at_utc is not None


def be_well(working: Working, seconds: float) -> None:
    working.wait_for(lambda: not working.across.unwell(), seconds, 0.2)
