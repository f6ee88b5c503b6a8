"""Test that a plan depends only on the state, not on the planner's history."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.cluster import demand
from gpulayer.core.placement.explaining.explainer import Explainer
from gpulayer.core.placement.plan import Planner, obstacle, plan
from gpulayer.model.ids import NodeId
from tests.core.cluster.states import (
    Act,
    Cluster,
    admit,
    batch,
    ended,
    gpu,
    histories,
    plans,
    service,
    shuffled,
    submit,
    succeeded,
)

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True, scope="module")
def usual_work_is_looked_at_often() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(demand, "REFRESH_EVERY", 7)
        yield


@settings(max_examples=80, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories(), st.lists(st.sets(st.sampled_from(["n-1", "n-2", "n-3"])), min_size=1, max_size=4))
@pytest.mark.full
def test_a_planner_that_followed_the_log_says_what_one_says_that_sees_it_for_the_first_time(
    history: list[Act], closed: list[set[str]]
) -> None:
    cluster, planner = Cluster(), Planner()
    for number, act in enumerate(history):
        cluster.do(act(cluster.state))
        closed_nodes = {NodeId(node): "closed" for node in closed[number % len(closed)]}
        assert planner.plan(cluster.state, closed_nodes) == plan(cluster.state, closed_nodes)
        assert planner.plan(cluster.state, {}, why_of=()).placements == plan(cluster.state, {}).placements
        for job in cluster.state.jobs.values():
            assert Explainer(planner).explain(cluster.state, job, closed_nodes) == Explainer(Planner()).explain(
                cluster.state, job, closed_nodes
            )
            assert planner.obstacle(cluster.state, job.spec) == obstacle(cluster.state, job.spec)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(histories(), st.integers(0, 1000))
def test_every_plan_that_is_in_the_log_can_be_made_again_from_it(history: list[Act], seed: int) -> None:
    first = Cluster()
    entries = []
    for act in history:
        entries.append((act(first.state), act is plans))
        first.do(entries[-1][0])
    again = Cluster()
    for command, is_of_a_leader in entries:
        if is_of_a_leader:
            assert as_command(plan(shuffled(again.state, seed), {})) == command
        again.do(command)


@pytest.mark.full
def test_a_plan_does_not_depend_on_the_hash_seed() -> None:
    program = (
        "from tests.core.cluster.states import *\n"
        "c = Cluster(*(admit(f'n{n}', gpu(f'a{n}'), gpu(f'b{n}', gib=24), zone='xy'[n % 2]) for n in range(6)))\n"
        "c.do(*(submit(service(f's{n}', gpus=(0.25, 0.5, 1, 2)[n % 4], replicas=1 + n % 3)) for n in range(12)))\n"
        "print(plan(c.state, {}))\n"
    )
    said = {
        subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": "."},
            capture_output=True, text=True, check=True,
        ).stdout
        for seed in "12"
    }  # fmt: skip
    assert len(said) == 1
    assert "Placed(" in said.pop()


def test_a_large_job_starts_however_much_small_work_keeps_coming() -> None:
    """Every node always runs a small job, and another small job waits for each GPU that is freed."""
    cluster = Cluster(*(admit(f"n{number}", gpu(f"a{number}"), gpu(f"b{number}")) for number in range(2)))
    running = [f"j-{number}" for number in range(4)]
    cluster.do(*(submit(batch("small", gpus=1), job, name_is_derived=True) for job in running))
    cluster.plan()
    cluster.do(submit(service("large", gpus=2)))
    for number in range(4, 40):
        cluster.do(submit(batch("small", gpus=1), f"j-{number}", name_is_derived=True))
        cluster.do(ended(succeeded(), job=running.pop(0)))
        cluster.plan()
        if cluster.job("j-large").replicas[0].assignment is not None:
            break
        running += [f"j-{n}" for n in range(4, number + 1) if is_new(cluster, f"j-{n}", running)]
    assert cluster.job("j-large").replicas[0].assignment is not None


def is_new(cluster: Cluster, job: str, running: list[str]) -> bool:
    return job not in running and cluster.job(job).replicas[0].assignment is not None
