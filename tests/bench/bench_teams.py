"""Compare a month of three teams in one cluster with the same month in three: `python -m tests.bench.bench_teams`.

The demand is synthetic. The teams own 6, 4 and 2 hosts of 4 GPUs, and ask for 0.75, 1 and 1.75 times their part of the
load. Jobs arrive in bursts of 12 on average. Half of the bursts are preemptible, and half of those save a checkpoint.
Every stop takes a minute. The leader's real cores make the plans, in simulated time (tests/sim/pool.py).

A *wait* lasts from a job's submission to its first start. A *delay* is all the time until its end that is not its
work, so it includes later stops. Both count every job, also those that start after the month.
"""

import argparse
import math
import statistics
from collections import defaultdict
from random import Random
from typing import NamedTuple

from gpulayer.core.cluster.commands import SetTeam
from tests.core.cluster.states import batch
from tests.sim.life import fit
from tests.sim.life.world import EventfulWorld

HOUR, DAY = 3600.0, 86400.0
HOST_GPUS = 4
# Each team's hosts, and its demand relative to them.
TEAMS = {"vision": (6, 0.75), "speech": (4, 1.0), "robots": (2, 1.75)}
MEMBERS = 3
SIZES = (1, 1, 1, 1, 1, 1, 2, 2, 2, 4)
BURST_JOBS = 12
MEDIAN_SECONDS, SIGMA = 2 * HOUR, 0.9
STOP_SECONDS = 60.0
POLL_SECONDS = 600.0


class Work(NamedTuple):
    at: float
    team: str
    owner: str
    spec: object
    seconds: float


def demand(load, days, seed):
    found = []
    for team, (hosts, appetite) in TEAMS.items():
        random = Random(f"{seed} {team}")
        burst_gpu_seconds = BURST_JOBS * statistics.mean(SIZES) * MEDIAN_SECONDS * math.exp(SIGMA**2 / 2)
        rate = load * appetite * hosts * HOST_GPUS / burst_gpu_seconds
        at = 0.0
        while (at := at + random.expovariate(rate)) < days * DAY:
            owner, gpus = f"{team}{random.randrange(MEMBERS)}", random.choice(SIZES)
            options = {"preemptible": random.random() < 0.5, "stop_grace_seconds": STOP_SECONDS}
            if options["preemptible"] and random.random() < 0.5:
                options["checkpoint"] = "state"
            for _ in range(1 + int(random.expovariate(1 / (BURST_JOBS - 0.5)))):
                seconds = MEDIAN_SECONDS * random.lognormvariate(0, SIGMA)
                spec = batch(f"{team}-{len(found)}", gpus=gpus, **options)
                found.append(Work(at + random.uniform(0, 600), team, owner, spec, seconds))
    return found


class Run:
    """One cluster with these teams' hosts, run until all of their work has ended."""

    def __init__(self, teams, work, days):
        hosts = [team for team in teams for _ in range(TEAMS[team][0])]
        world = self._world = EventfulWorld(
            *[HOST_GPUS] * len(hosts), stop_seconds=STOP_SECONDS, tick_seconds=HOUR, checks=False
        )
        for team in teams if len(teams) > 1 else ():
            nodes = tuple(f"n{number}" for number, owner in enumerate(hosts, 1) if owner == team)
            world.do(SetTeam(name=team, members=tuple(f"{team}{each}" for each in range(MEMBERS)), nodes=nodes))
        self.work = [each for each in work if each.team in teams]
        self.polls = self.wasteful_polls = 0
        for each in self.work:
            world.after(each.at, world.submit, each.spec, each.seconds, each.owner)
        world.after(POLL_SECONDS, self._poll)
        world.run(days * DAY)
        while any(world.state.live_jobs()):
            world.run(DAY)

    def _poll(self):
        """Count the moments at which a preemptible job waits beside an idle GPU that no member has claimed."""
        state = self._world.state
        claimed = [job.assignment_on(each.node, each.devices) for job in state.live_jobs() for each in job.claims]
        waiting = [job for job in state.live_jobs() if job.spec.preemptible and job.queueing.waiting_replicas()]
        kinds = {job.spec.requirements.gpus_milli: job for job in waiting if not self._awaits_a_stop(job)}
        held = [*state.instances(), *claimed]
        self.wasteful_polls += any(fit.fits(state, job, held) for job in kinds.values())
        self.polls += bool(waiting)
        self._world.after(POLL_SECONDS, self._poll)

    def _awaits_a_stop(self, job):
        """Return whether room is being freed for a job. It then takes that, and does not borrow."""
        start_by_utc = None if job.reservation is None else job.reservation.start_by_utc
        return bool(job.claims) or (start_by_utc or math.inf) <= self._world.now_utc + 2 * STOP_SECONDS

    def rows(self):
        """Yield each job with its wait, its end, and the seconds for which it has held GPUs in vain."""
        starts = defaultdict(list)
        for at, copy in self._world.placed:
            starts[copy.replica.job].append(at)
        for each in self.work:
            job = self._world.job(each.spec.name)
            assert job.outcome.result == "succeeded", job
            held = job.gpu_time.hours * HOUR / (each.spec.requirements.gpus_milli / 1000)
            ended_at = job.ended_at_utc - job.submitted_at_utc + each.at
            yield each, starts[job.id][0] - each.at, ended_at, held - each.seconds


def percentile(values, share):
    return sorted(values)[math.ceil(share * len(values)) - 1]


def report(label, runs, days):
    rows = [row for run in runs for row in run.rows()]
    gpus = [row[0].spec.requirements.gpus_milli / 1000 for row in rows]
    done = sum(size * row[0].seconds for size, row in zip(gpus, rows, strict=True) if row[2] <= days * DAY) / HOUR
    lost = sum(size * row[3] for size, row in zip(gpus, rows, strict=True)) / HOUR
    idle = f"{sum(run.wasteful_polls for run in runs)} of {sum(run.polls for run in runs)}"
    print(
        f"  {label:9} finished {done:6.0f} GPU-hours, lost {lost:4.0f}; a guest waited beside idle GPUs in {idle} polls"
    )
    for team in TEAMS:
        own = [row for row in rows if row[0].team == team]
        waits = [row[1] / HOUR for row in own]
        firm = [row[1] / HOUR for row in own if not row[0].spec.preemptible]
        delays = [(row[2] - row[0].at - row[0].seconds) / HOUR for row in own]
        print(
            f"    {team:7} {len(own):5} jobs; wait in hours: median {statistics.median(waits):6.2f}, "
            f"p99 {percentile(waits, 0.99):6.2f}, p99 if not preemptible {percentile(firm, 0.99):6.2f}; "
            f"delay p99 {percentile(delays, 0.99):6.2f}",
            flush=True,
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--loads", type=float, nargs="+", default=[0.4, 0.6, 0.8])
    parser.add_argument("--days", type=float, default=30)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    for load in given.loads:
        work = demand(load, given.days, given.seed)
        print(f"load {load:g}")
        report("separate", [Run([team], work, given.days) for team in TEAMS], given.days)
        report("together", [Run(list(TEAMS), work, given.days)], given.days)


if __name__ == "__main__":
    main()
