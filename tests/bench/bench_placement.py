"""Measure the planner: `python -m tests.bench.bench_placement [SCENARIO …]`.

Scenarios (default: all):

- one: place one more replica at 200, 2,000 and 10,000 nodes
- check: verify that plan, as another voter does
- explain: explain a placement
- burst: 10,000 replicas queued at once
- owners: the first plan of such a burst, with several owners who take turns
- stuck: 1,000 jobs that fit nowhere

States are built here as apply would build them; nothing is committed or sent. Nodes have 8 GPUs and 96 CPUs, and jobs
have the most frequent requests of a production cluster. Times are CPU times, so other load does not count. A cold
planner is that of a daemon that has just started and has not indexed the state yet.
"""

import argparse
import gc
import statistics
import time
from collections.abc import Callable, Iterable
from random import Random

from msgspec.structs import replace

from gpulayer.core.cluster.jobs.submission import new_job
from gpulayer.core.leader.scheduling.plan_check import difference
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import PLACEMENTS_MAX, RULES, Placed, Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.node.leader.planning import PLACEMENTS_CHECKED_MAX
from tests.bench.moved_names import Assignment, Explainer

# (milli-GPUs, milli-CPUs, MiB, count) of the most frequent requests in the trace that openb.py replays.
USUAL = (
    (810, 3152, 5120, 1047),
    (1000, 11300, 49152, 857),
    (1000, 11400, 48128, 534),
    (1000, 3152, 5120, 470),
    (470, 11908, 47104, 388),
    (470, 8000, 29696, 360),
    (1000, 18708, 64512, 255),
    (650, 11908, 47104, 237),
    (1000, 9810, 40960, 195),
    (320, 4000, 22528, 111),
    (230, 4000, 29696, 84),
    (8000, 88000, 327680, 44),
)


def nodes(number: int) -> dict[NodeId, Node]:
    made = {}
    for place in range(number):
        name = f"n{place:05}"
        devices = tuple(
            Accelerator(uuid=f"{name}-{gpu}", kind="cuda", vendor="nvidia", model="A100", memory_mib=81920)
            for gpu in range(8)
        )
        has = Capabilities(accelerators=devices, cpus_milli=96_000, memory_mib=393_216)
        made[NodeId(name)] = Node(
            id=NodeId(name), name=name, capabilities=has, advertise="127.0.0.1", admitted_at_utc=0.0
        )
    return made


def drawn(rng: Random) -> Requirements:
    ((gpus, cpus, memory, _),) = rng.choices(USUAL, weights=[row[3] for row in USUAL])
    return Requirements(gpus_milli=gpus, cpus_milli=cpus, memory_mib=memory)


def job(name: str, needs: Requirements, replicas: int = 1, spread: str = "node", submitted_at: int = 1) -> Job:
    spec = JobSpec(
        kind="service",
        name=name,
        argv=("/bin/true",),
        replicas=replicas,
        requirements=needs,
        spread=spread,  # type: ignore[arg-type]
    )
    return Job(
        id=JobId(f"j-{name}"),
        name=name,
        revision=1,
        spec=spec,
        submitted_at_utc=0.0,
        submitted_at_index=submitted_at,
        replicas=tuple(Replica(index=index) for index in range(replicas)),
    )


def with_jobs(state: ClusterState, jobs: Iterable[Job]) -> ClusterState:
    return replace(state, index=state.index + 1, jobs={**state.jobs, **{job.id: job for job in jobs}})


def committed(state: ClusterState, placements: Iterable[Placed]) -> ClusterState:
    changed: dict[JobId, list[Replica]] = {}
    for placed in placements:
        needs = state.jobs[placed.job].spec.requirements
        replicas = changed.setdefault(placed.job, list(state.jobs[placed.job].replicas))
        assignment = Assignment(
            replica=ReplicaId(placed.job, placed.replica),
            attempt=placed.attempt,
            node=placed.node,
            revision=placed.revision,
            devices=placed.devices,
            cpus_milli=needs.cpus_milli,
            memory_mib=needs.memory_mib,
        )
        replicas[placed.replica] = replace(replicas[placed.replica], attempts=placed.attempt, assignment=assignment)
    return with_jobs(state, [replace(state.jobs[job], replicas=tuple(replicas)) for job, replicas in changed.items()])


def filled(planner: Planner, number_of_nodes: int, replicas: int) -> tuple[ClusterState, float]:
    """Queue single-replica jobs at once and place them all. Returns the state and the seconds spent planning."""
    rng = Random(1)
    state = ClusterState(index=10_000, nodes=nodes(number_of_nodes))
    state = with_jobs(state, [job(f"filler-{number}", drawn(rng)) for number in range(replicas)])
    return placed_all(planner, state)


def placed_all(planner: Planner, state: ClusterState) -> tuple[ClusterState, float]:
    spent = 0.0
    while True:
        began = time.process_time()
        made = planner.plan(state, {}, why_of=())
        spent += time.process_time() - began
        state = committed(state, made.placements)
        if len(made.placements) < PLACEMENTS_MAX:
            return state, spent


def timed(times: int, act: Callable[[int], object]) -> list[float]:
    """Return the milliseconds of each call, excluding garbage collection, whose cost depends on the whole daemon."""
    gc.collect()
    gc.disable()
    taken = []
    for number in range(times):
        began = time.process_time()
        act(number)
        taken.append((time.process_time() - began) * 1000)
    gc.enable()
    return taken


def row(what: str, taken: list[float]) -> None:
    taken = sorted(taken)
    print(
        f"{what:66} p50 {statistics.median(taken):8.2f}  p90 {taken[len(taken) * 9 // 10]:8.2f}  "
        f"max {taken[-1]:8.2f} ms of {len(taken)}",
        flush=True,
    )


def one() -> None:
    for number_of_nodes, placed in ((200, 1_000), (2_000, 10_000), (10_000, 50_000)):
        planner = Planner()
        state, _ = filled(planner, number_of_nodes, placed)
        rng = Random(2)
        taken = []
        for number in range(200):
            state = with_jobs(state, [job(f"one-{number}", drawn(rng), submitted_at=state.index)])
            began = time.process_time()
            made = planner.plan(state, {}, why_of=())
            taken.append((time.process_time() - began) * 1000)
            state = committed(state, made.placements)
        row(f"one more replica, {number_of_nodes} nodes, {placed} placed", taken)


def check() -> None:
    """Time the input digest and the plan on the leader, and both again on the voter that verifies them."""
    led, voting = Planner(), Planner()
    state, _ = filled(led, 2_000, 10_000)
    voting.index.follow(state)
    voting.index.digest()
    rng, taken = Random(2), list[float]()
    for number in range(200):
        state = with_jobs(state, [job(f"one-{number}", drawn(rng), submitted_at=state.index)])
        led.index.follow(state)
        digest = led.index.digest()
        made = led.plan(state, {}, why_of=())
        plan = PlanMade(before=state, command=replace(as_command(made), inputs=digest, rules=RULES))
        began = time.process_time()
        assert difference(voting, plan, placements_max=PLACEMENTS_CHECKED_MAX) == ""
        taken.append((time.process_time() - began) * 1000)
        state = committed(state, made.placements)
    row("a voter verifies a plan for one replica, 2000 nodes", taken)


def explain() -> None:
    planner = Planner()
    state, _ = filled(planner, 2_000, 10_000)
    placed = [state.jobs[JobId(f"j-filler-{number}")] for number in range(20)]
    asked = job("dry-run", Requirements(gpus_milli=9000), submitted_at=state.index)
    for who, kept in (("", planner), (", cold planner", None)):
        row(f"explain a placed job, 2000 nodes, 10000 placed{who}",
            timed(20, lambda number, kept=kept: (kept or Planner()).explain(state, placed[number], {})))  # fmt: skip
        row(f"explain a job that would wait{who}",
            timed(20, lambda _, kept=kept: (kept or Planner()).explain(state, asked, {})))  # fmt: skip


def burst() -> None:
    for name, jobs in (
        ("10000 jobs of one replica", [job(f"b-{number}", drawn(Random(number))) for number in range(10_000)]),
        ("1000 services of ten", [job(f"b-{number}", drawn(Random(number)), 10) for number in range(1_000)]),
        ("one service of 10000, --spread any", [job("b", Requirements(gpus_milli=1000), 10_000, "any")]),
    ):
        state = with_jobs(ClusterState(index=10_000, nodes=nodes(2_000)), jobs)
        after, spent = placed_all(Planner(), state)
        placed = sum(replica.assignment is not None for each in after.jobs.values() for replica in each.replicas)
        print(
            f"{name + ' queued at once, 2000 nodes':66} {placed / spent:8.0f} replicas/s ({placed} placed)", flush=True
        )


def owners() -> None:
    one = Requirements(gpus_milli=1000)
    for name, jobs, count in (
        ("10000 jobs of 50 owners", [job(f"b-{number}", drawn(Random(number))) for number in range(10_000)], 50),
        ("2 owners' services of 5000", [job(f"b-{number}", one, 5_000, "any") for number in range(2)], 2),
        ("2 owners' arrays of 5000", [as_array(job(f"b-{number}", one), 5_000) for number in range(2)], 2),
    ):
        owned = (replace(each, owner=f"u{number % count}") for number, each in enumerate(jobs))
        state, planner = with_jobs(ClusterState(index=10_000, nodes=nodes(2_000)), owned), Planner()
        planner.index.follow(state)
        began = time.process_time()
        placed = len(planner.plan(state, {}, why_of=()).placements)
        print(f"{name + ', first plan, 2000 nodes':66} {placed / (time.process_time() - began):8.0f} replicas/s")


def as_array(one: Job, tasks: int) -> Job:
    spec = replace(one.spec, kind="batch", restart="never", completions=tasks)
    return replace(new_job(ClusterState(), one.id, spec), submitted_at_index=one.submitted_at_index)


def stuck() -> None:
    planner = Planner()
    state, _ = filled(planner, 200, 3_000)
    for name, needs in (
        ("alike", [Requirements(gpus_milli=8000)] * 1000),
        ("typical", [replace(drawn(Random(number)), gpus_milli=8000) for number in range(1000)]),
        ("all different", [Requirements(gpus_milli=8000, cpus_milli=number) for number in range(1000)]),
    ):
        queued = with_jobs(state, [job(f"s-{number}", each) for number, each in enumerate(needs)])
        row(f"a round with 1000 jobs that fit nowhere, {name}, 200 nodes",
            timed(5, lambda _, queued=queued: Planner().plan(queued, {}, why_of=())))  # fmt: skip
        row("  the next round", timed(5, lambda _, queued=queued: planner.plan(queued, {}, why_of=())))
        row(
            "  their waiting reasons", timed(3, lambda _, queued=queued: Explainer(planner).waiting_reasons(queued, {}))
        )


ALL = {"one": one, "check": check, "explain": explain, "burst": burst, "owners": owners, "stuck": stuck}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", choices=[*ALL, []])
    for what in parser.parse_args().what or ALL:
        ALL[what]()


if __name__ == "__main__":
    main()
