"""When environments, a model's copies and an array's input may go, and where a full disk lets jobs start."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import KeepResults, StopJob
from gpulayer.core.disk.arrivals import ArrivalKinds, Claim
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.ranks import Cost
from gpulayer.core.disk.results import Standing, Standings, items_of_sandbox
from gpulayer.core.placement.plan import plan
from gpulayer.core.views.needed_files import needed_files
from gpulayer.core.views.standings import standing_of
from gpulayer.core.weights.last_copies import last_copies
from gpulayer.core.weights.wants import Want
from gpulayer.model.trees.weights import key_of
from tests.core.cluster.states import CANCELLED, batch, service
from tests.core.disk.items import sandbox
from tests.core.placement.shared_cluster import Shared, array

MODEL, ENGINE = "hf://org/m@" + "a" * 40, "env://vllm==1"


@pytest.mark.parametrize(
    ("standings", "is_being_read", "expected"),
    [
        (Standings({"a": Standing(may_lose_environment=True)}), False, {Cost.RESULT: 3, Cost.ENVIRONMENT: 7}),
        (Standings({"a": Standing(may_lose_environment=True)}), True, {Cost.NEEDED: 10}),
        (Standings({"a": Standing()}), False, {Cost.RESULT: 10}),
        (Standings(), False, {Cost.RESULT: 10}),
        (None, False, {Cost.IN_USE: 10}),
    ],
)
def test_an_environment_goes_early_only_with_the_leaders_consent(standings, is_being_read, expected):
    ended = replace(sandbox("a", 10), packages=Size(7, 1), is_being_read=is_being_read)
    assert {each.cost: each.size.bytes for each in items_of_sandbox(ended, standings, 0.0)} == expected


def test_the_leader_consents_for_ended_jobs_and_tasks_that_nothing_needs():
    cluster = Shared()
    ended = [batch("plain"), batch("kept"), batch("input"), batch("reused", reuse="k")]
    cluster.submit("ann", *ended, batch("live"), array("sweep"))
    cluster.do(
        *(StopJob(job=f"j-{spec.name}", reason=CANCELLED) for spec in ended), KeepResults(job="j-kept", kept=True)
    )
    needed = {**needed_files(cluster.state), "j-input": [Need("input")]}
    standings = {
        job.name: standing_of(cluster.state, job, needed.get(id, ())) for id, job in cluster.state.jobs.items()
    }
    assert {name for name, each in standings.items() if each.may_lose_environment} == {"plain", "sweep"}


def with_capabilities(state, id, **changes):
    node = state.nodes[id]
    return replace(state, nodes={**state.nodes, id: replace(node, capabilities=replace(node.capabilities, **changes))})


def test_one_node_keeps_an_idle_model_with_its_engine():
    cluster = Shared(1, 1, 1)
    cluster.submit("ann", service())
    spec = cluster.job().spec
    spec = replace(spec, requirements=replace(spec.requirements, weights=(MODEL, ENGINE)))
    job = replace(cluster.job(), spec=spec, is_idle=True)
    state = cluster.state
    for id, held in {"n-n1": [ENGINE], "n-n2": [MODEL, ENGINE], "n-n3": [MODEL, ENGINE]}.items():
        state = with_capabilities(state, id, weights=tuple(map(key_of, held)))

    def counts(state, wants=()):
        return [len(last_copies(state, [job], wants, id)) for id in sorted(state.nodes)]

    assert counts(state) == [0, 2, 0]
    assert counts(state, [Want(each, "n-n3", "ann", False, False) for each in (MODEL, ENGINE)]) == [0, 2, 2]
    assert counts(replace(state, nodes={**state.nodes, "n-n2": replace(state.nodes["n-n2"], lost_at_utc=1.0)})) == [
        0,
        0,
        2,
    ]
    assert counts(replace(state, time_utc=state.time_utc + 400 * 86400)) == [0, 2, 0]


@pytest.mark.parametrize(
    ("spec", "nodes"),
    [(array("a", 3), ["n-n2", "n-n2", "n-n1"]), (batch(gpus=1, node="n1"), ["n-n1"]), (service(gpus=1), ["n-n1"])],
)
def test_a_batch_prefers_a_disk_with_room_but_does_not_wait_for_one(spec, nodes):
    cluster = Shared(2, 2)
    cluster.submit("ann", spec)
    state = with_capabilities(cluster.state, "n-n1", is_disk_crowded=True)
    assert [each.node for each in plan(state, {}).placements] == nodes


@pytest.mark.parametrize(
    ("spec", "nodes"),
    [
        (array("a", 3), ["n-n2", "n-n2"]),
        (batch(gpus=1, node="n1"), []),
        (batch(gpus=1, node="n1", workdir="/home/ann"), ["n-n1"]),
        (service(gpus=1, node="n1"), ["n-n1"]),
    ],
)
def test_a_full_disk_takes_only_services_and_jobs_that_write_elsewhere(spec, nodes):
    cluster = Shared(2, 2)
    cluster.submit("ann", spec)
    state = with_capabilities(cluster.state, "n-n1", full_disk="it is full")
    assert [each.node for each in plan(state, {}).placements] == nodes


def test_an_arrival_is_in_use_until_the_start_and_an_arrays_input_outlasts_a_gap_between_tasks():
    kinds = ArrivalKinds()
    running = [Claim("single", has_started=True), Claim("array", has_started=True, is_for_later_tasks=True)]
    assert kinds.of([Claim("array", has_started=False), *running], 0) == {"array": "in_use"}
    assert kinds.of(running, 1) == kinds.of([], 2) == {"array": "array_input"}
    assert kinds.of([], 100) == {}
