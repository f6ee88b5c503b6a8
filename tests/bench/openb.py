"""Compare how well planners fill a production cluster: `python -m tests.bench.openb [LIST …] [--orders 10]`.

The trace and protocol are those of Weng et al. ("Beware of Fragmentation", USENIX ATC 2023). Tasks are drawn from a
list until they request 130 % of all GPUs, shuffled, and placed one at a time. A task that fits nowhere is rejected, and
no task ends.

`ours` is gpulayer's planner, called once per task with the state that the log would have. It gets the list as job
history, as FGD gets it as its distribution. `cold` is the same planner in a new cluster, which learns the mix from the
tasks that it has placed. FGD and BestFit are implemented here from the paper and its artifact, and see the same orders.
The published values are means over other orders, so compare planners within one run.

The files (openb_*.csv, published.json) are read from $GPULAYER_OPENB, or from shared/data/openb next to this
repository.
"""

import argparse
import csv
import json
import math
import os
import statistics
import time
from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.plan import Planner
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.nodes.node import Accelerator, Capabilities, Node
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from tests.bench.moved_names import Assignment, Outcome

DATA = Path(os.environ.get("GPULAYER_OPENB", Path(__file__).parents[3] / "shared" / "data" / "openb"))
LISTS = ("default", "multigpu50", "gpuspec33")
ASKED = (80, 90, 95, 100, 110, 120, 130)
# GiB per GPU. G2 and G3 are anonymized models; no task requests GPU memory.
MEMORY = {"P100": 16, "T4": 16, "V100M16": 16, "A10": 24, "V100M32": 32, "G2": 32, "G3": 80}


class Host(NamedTuple):
    cpus: int
    memory: int
    gpus: int
    model: str


class Task(NamedTuple):
    cpus: int
    memory: int
    gpus: int
    share: int
    """Thousandths of each GPU."""
    models: frozenset[str]
    """Empty means any model."""

    @property
    def asks(self) -> int:
        return self.gpus * self.share


def hosts() -> list[Host]:
    with (DATA / "openb_node_list_gpu_node.csv").open() as file:
        return [
            Host(int(row["cpu_milli"]), int(row["memory_mib"]), int(row["gpu"]), row["model"])
            for row in csv.DictReader(file)
        ]


def tasks(name: str) -> list[Task]:
    with (DATA / f"openb_pod_list_{name}.csv").open() as file:
        return [
            Task(
                int(row["cpu_milli"]),
                int(row["memory_mib"]),
                int(row["num_gpu"]),
                int(row["gpu_milli"]),
                frozenset(filter(None, (row.get("gpu_spec") or "").split("|"))),
            )
            for row in csv.DictReader(file)
        ]


def order(known: list[Task], all_milli: int, seed: int) -> list[Task]:
    rng = Random(seed)
    arriving, asked, wanted = list(known), sum(task.asks for task in known), all_milli * ASKED[-1] // 100
    while asked < wanted:
        arriving.append(rng.choice(known))
        asked += arriving[-1].asks
    while asked > wanted:
        asked -= arriving.pop(rng.randrange(len(arriving))).asks
    rng.shuffle(arriving)
    return arriving


def replay(arriving: Iterable[Task], all_milli: int, place: Callable[[Task], bool]) -> list[float]:
    """Return the percentage of GPUs that is allocated at each percentage of arrived demand."""
    marks, asked, held = [], 0, 0
    for task in arriving:
        held += task.asks if place(task) else 0
        asked += task.asks
        while len(marks) < len(ASKED) and asked * 100 >= all_milli * ASKED[len(marks)]:
            marks.append(held * 100 / all_milli)
    return marks + [held * 100 / all_milli] * (len(ASKED) - len(marks))


# gpulayer's planner


def ours(there: list[Host], known: list[Task], note: Callable[[object], None] = id) -> Callable[[Task], bool]:
    """Return a placer that builds states as apply would: each job is submitted, planned, then placed or withdrawn."""
    index = 10_000 if known else 0
    ended = Outcome(result="succeeded", reason=Reason(code="exit_zero"))
    jobs = {}
    for number, (task, count) in enumerate(sorted(Counter(known).items(), key=str)):
        replicas = tuple(Replica(index=each, attempts=1, outcome=ended) for each in range(count))
        job = job_for(task, f"j-history-{number}", replicas, submitted_at_index=1)
        jobs[job.id] = replace(job, stopping=ended, outcome=ended, ended_at_utc=0.0)
    nodes = {NodeId(f"n-{number:04}"): node_for(host, f"{number:04}") for number, host in enumerate(there)}
    state = ClusterState(index=index, nodes=nodes, jobs=jobs)
    planner = Planner()
    submitted = 0

    def place(task: Task) -> bool:
        nonlocal state, submitted, index
        submitted += 1
        index += 0 if known else 2  # the submission and the plan
        job = job_for(task, f"j-{submitted}", (Replica(index=0),), submitted_at_index=index)
        asked = replace(state, index=index, jobs=state.job_table.with_jobs([job]))
        made = planner.plan(asked, {}, why_of=())
        if not made.placements:
            return False
        (placed,) = made.placements
        note((placed.job, placed.node, placed.devices))
        needs = job.spec.requirements
        assignment = Assignment(
            replica=ReplicaId(job.id, 0),
            attempt=1,
            node=placed.node,
            revision=1,
            devices=placed.devices,
            cpus_milli=needs.cpus_milli,
            memory_mib=needs.memory_mib,
        )
        running = replace(job, replicas=(Replica(index=0, attempts=1, assignment=assignment, last_node=placed.node),))
        state = replace(state, index=index, jobs=state.job_table.with_jobs([running]))
        return True

    return place


def node_for(host: Host, name: str) -> Node:
    devices = tuple(
        Accelerator(
            uuid=f"{name}-{number}",
            kind="cuda",
            vendor="nvidia",
            model=host.model,
            memory_mib=MEMORY[host.model] * 1024,
        )
        for number in range(host.gpus)
    )
    has = Capabilities(accelerators=devices, cpus_milli=host.cpus, memory_mib=host.memory)
    return Node(id=NodeId(f"n-{name}"), name=name, capabilities=has, advertise="127.0.0.1", admitted_at_utc=0.0)


def job_for(task: Task, id: str, replicas: tuple[Replica, ...], *, submitted_at_index: int) -> Job:
    needs = Requirements(
        gpus_milli=task.asks,
        gpu_models=tuple(sorted(task.models)) if task.gpus else (),
        cpus_milli=task.cpus,
        memory_mib=task.memory,
    )
    spec = JobSpec(
        kind="batch",
        name=id,
        argv=("/bin/true",),
        replicas=len(replicas),
        requirements=needs,
        restart="never",
    )
    return Job(
        id=JobId(id),
        name=id,
        revision=1,
        spec=spec,
        submitted_at_utc=0.0,
        submitted_at_index=submitted_at_index,
        replicas=replicas,
    )


# Baseline planners


class Free(NamedTuple):
    """A host's free resources, with milli-GPUs in ascending order. Hosts with equal values are scored once."""

    model: str
    cpus: int
    memory: int
    gpus: tuple[int, ...]

    def fits(self, task: Task) -> bool:
        return (
            task.cpus <= self.cpus
            and task.memory <= self.memory
            and (not task.gpus or not task.models or self.model in task.models)
            and (not task.gpus or sum(milli >= task.share for milli in self.gpus) >= task.gpus)
        )

    def without(self, task: Task, gpu: int) -> Free:
        """Return the resources left after placing the task. A share comes from `gpu`; whole GPUs are taken from the
        end."""
        left = list(self.gpus)
        if task.share == 1000 and task.gpus:
            left = [0] * task.gpus + left[: len(left) - task.gpus]
        elif task.gpus:
            left[gpu] -= task.share
        return Free(self.model, self.cpus - task.cpus, self.memory - task.memory, tuple(sorted(left)))


Cost = Callable[[Free, Free], float]


def by_cost(there: list[Host], cost: Cost, *, tries_every_gpu: bool) -> Callable[[Task], bool]:
    """Return a placer that picks the lowest cost, and the first host on a tie.

    A share goes to the fullest GPU with room, unless `tries_every_gpu` is set.
    """
    groups: dict[Free, list[int]] = {}
    for number, host in enumerate(there):
        groups.setdefault(Free(host.model, host.cpus, host.memory, (1000,) * host.gpus), []).append(number)
    known: dict[Task, dict[Free, tuple[float, Free] | None]] = {}

    def judged(free: Free, task: Task) -> tuple[float, Free] | None:
        if not free.fits(task):
            return None
        with_room = [gpu for gpu, milli in enumerate(free.gpus) if milli >= task.share]
        gpus = with_room if tries_every_gpu and task.share < 1000 else with_room[:1]
        after = dict.fromkeys(free.without(task, gpu) for gpu in gpus or [0])
        return min(((cost(free, left), left) for left in after), key=lambda found: found[0])

    def place(task: Task) -> bool:
        answers = known.setdefault(task, {})
        best: tuple[float, int, Free, Free] | None = None
        for free, numbers in groups.items():
            if free not in answers:
                answers[free] = judged(free, task)
            found = answers[free]
            if found is not None and (best is None or (found[0], numbers[0]) < best[:2]):
                best = (found[0], numbers[0], free, found[1])
        if best is None:
            return False
        _, number, free, left = best
        groups[free].remove(number)
        if not groups[free]:
            del groups[free]
        insort(groups.setdefault(left, []), number)
        return True

    return place


def best_fit(there: list[Host], known: list[Task]) -> Callable[[Task], bool]:
    """Pick the host with the least CPU and GPU left, each relative to the largest host."""
    cpus, gpus = max(host.cpus for host in there), 1000 * max(host.gpus for host in there)
    return by_cost(there, lambda _, left: left.cpus / cpus + sum(left.gpus) / gpus, tries_every_gpu=False)


def fgd(there: list[Host], known: list[Task]) -> Callable[[Task], bool]:
    """Fragmentation gradient descent: pick the place that adds the least GPU capacity unusable by a typical task.

    Like the original, it considers the most frequent tasks (95 % of all) and rounds a sigmoid to hundredths. Without
    the rounding it allocates two points less on the default list.
    """
    frequent, share = [], 0.0
    for task, count in Counter(known).most_common():
        if share >= 0.95:
            break
        frequent.append((task, count / len(known)))
        share += count / len(known)
    fragments: dict[Free, float] = {}

    def fragmented(free: Free) -> float:
        if free not in fragments:
            total = sum(free.gpus)
            fragments[free] = sum(
                weight
                * (sum(milli for milli in free.gpus if milli < task.share) if task.gpus and free.fits(task) else total)
                for task, weight in frequent
            )
        return fragments[free] / share

    def cost(free: Free, left: Free) -> float:
        return -int(100 / (1 + math.exp((fragmented(left) - fragmented(free)) / 1000)))

    return by_cost(there, cost, tries_every_gpu=True)


# Output

PLANNERS = {"ours": ours, "cold": lambda there, _: ours(there, []), "FGD": fgd, "BestFit": best_fit}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("lists", nargs="*", choices=[*LISTS, []], help="default: all")
    parser.add_argument("--orders", type=int, default=10)
    parser.add_argument("--first", type=int, default=42, help="seed of the first order")
    parser.add_argument("--planner", action="append", choices=[*PLANNERS], help="repeatable; default: all")
    asked = parser.parse_args()
    there = hosts()
    all_milli = 1000 * sum(host.gpus for host in there)
    published = json.loads((DATA / "published.json").read_text())["results"]
    print(f"{'percent of GPUs allocated at a demand of':46}" + "".join(f"{percent:>8}" for percent in ASKED))
    for name in asked.lists or LISTS:
        known = tasks(name)
        results: dict[str, list[list[float]]] = {}
        for seed in range(asked.first, asked.first + asked.orders):
            arriving = order(known, all_milli, seed)
            for planner in asked.planner or PLANNERS:
                began = time.process_time()
                marks = replay(arriving, all_milli, PLANNERS[planner](there, known))
                results.setdefault(planner, []).append([*marks, time.process_time() - began])
        for planner, runs in results.items():
            means = [statistics.mean(run[at] for run in runs) for at in range(len(ASKED))]
            spread = statistics.stdev(run[-2] for run in runs) if len(runs) > 1 else 0.0
            print(
                f"{name:12}{planner:14}{'':20}{''.join(f'{mean:8.2f}' for mean in means)}  (sd {spread:.2f}; "
                f"{max(run[-1] for run in runs):.1f} s a run at most)",
                flush=True,
            )
        for planner, marks in published[f"openb_pod_list_{name}"].items():
            print(f"{name:12}{planner:14}{'published':20}{''.join(f'{marks[str(percent)]:8.2f}' for percent in ASKED)}")
        for other in [planner for planner in results if planner != "ours" and "ours" in results]:
            ahead = [mine[-2] - theirs[-2] for mine, theirs in zip(results["ours"], results[other], strict=True)]
            print(f"{name:12}ours above {other} in {sum(gain > 0 for gain in ahead)} of {len(ahead)} orders, by "
                  f"{min(ahead):.2f} to {max(ahead):.2f} points")  # fmt: skip


if __name__ == "__main__":
    main()
