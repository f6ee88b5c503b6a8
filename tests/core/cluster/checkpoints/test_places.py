"""Where a waiting replica's checkpoint is, who needs a copy of it, and which node should take that."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.commands import DrainNode
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.state.stored_job import Claim
from tests.core.cluster.states import Cluster, admit, batch, failed, submit, succeeded

SANDBOX = Saved(node="n-a", attempt=1)
COPY = Saved(node="n-b", attempt=1, serial=1)
FINAL = replace(COPY, is_final=True)
LATER = Saved(node="n-a", attempt=2)
LOST = {"lost_at_utc": 1.0}
GOING_DOWN = {"shutdown": Shutdown(at_utc=9.0)}


def waiting(*places, drains=(), options=None, **nodes):
    """Return a state with the nodes a to d, its job and the replica. `nodes` changes their fields, or removes them."""
    cluster = Cluster(*map(admit, "abcd"), submit(batch("web", checkpoint="ck", **options or {})))
    cluster.do(*(DrainNode(node=f"n-{name}") for name in drains))
    replica = replace(cluster.job().replica(0), attempts=2, checkpoints=places)
    job = replace(cluster.job(), replicas=(replica,))
    kept = {id: node for id, node in cluster.state.nodes.items() if nodes.get(node.name, {}) is not None}
    changed = {id: replace(node, **nodes.get(node.name, {})) for id, node in kept.items()}
    return replace(cluster.state, nodes=changed, jobs={job.id: job}), job, replica


def with_instance(replica, **fields):
    cluster = Cluster(admit("c"), submit(batch("web", checkpoint="ck")))
    cluster.plan()
    return replace(replica, assignment=replace(cluster.job().replica(0).assignment, **{"attempt": 3} | fields))


@pytest.mark.parametrize(
    ("places", "nodes", "only", "is_stranded"),
    [
        ((), {}, None, False),
        ((SANDBOX,), {}, SANDBOX, False),
        ((SANDBOX,), {"a": LOST}, SANDBOX, True),
        ((SANDBOX,), {"a": None}, SANDBOX, False),
        ((SANDBOX, COPY), {}, SANDBOX, False),
        ((SANDBOX, FINAL), {}, None, False),
        ((LATER, FINAL), {}, LATER, False),
        ((SANDBOX, COPY), {"a": LOST}, COPY, False),
        ((LATER, COPY), {"a": LOST}, LATER, False),
        ((SANDBOX, COPY), {"a": None, "b": LOST}, COPY, True),
    ],
)
def test_the_only_place_of_the_latest_checkpoint(places, nodes, only, is_stranded):
    state, job, replica = waiting(*places, **nodes)
    assert checkpoints.sole_place(state, job, replica) == only
    assert checkpoints.is_stranded(state.nodes, replica) == is_stranded
    assert [id for id in ("n-a", "n-b") if list(checkpoints.left_on(state, id))] == ([only.node] if only else [])
    assert checkpoints.sole_place(state, replace(job, stopping=failed()), replica) is None


def test_a_replica_that_runs_again_depends_on_no_copy():
    state, job, replica = waiting(SANDBOX, COPY, a=LOST)
    assert checkpoints.sole_place(state, job, with_instance(replica, attempt=1)) is None


@pytest.mark.parametrize(
    ("places", "settings", "is_needed"),
    [
        ((SANDBOX,), {}, False),
        ((SANDBOX,), {"drains": "a"}, True),
        ((SANDBOX,), {"options": {"checkpoint_every_seconds": 60}}, True),
        ((SANDBOX,), {"options": {"checkpoint_every_seconds": 60}, "a": None}, False),
        ((SANDBOX, COPY), {"options": {"checkpoint_every_seconds": 60}, "a": LOST}, False),
        ((SANDBOX, FINAL), {"drains": "a"}, False),
    ],
)
def test_a_final_copy_is_made_for_a_drain_or_on_request(places, settings, is_needed):
    assert checkpoints.needs_final_copy(*waiting(*places, **settings)) == is_needed


@pytest.mark.parametrize(
    ("places", "nodes", "fitting", "is_needed"),
    [
        ((SANDBOX,), {"a": GOING_DOWN}, "b", True),
        ((SANDBOX,), {"a": GOING_DOWN}, "a", False),
        ((SANDBOX,), {}, "b", False),
        ((SANDBOX,), {"a": None}, "b", False),
        ((SANDBOX, FINAL), {"a": GOING_DOWN}, "bc", False),
    ],
)
def test_a_host_that_shuts_down_hands_over_only_if_the_job_can_go_on(places, nodes, fitting, is_needed):
    assert checkpoints.needs_hand_over(*waiting(*places, **nodes), lambda node: node.name in fitting) == is_needed


@pytest.mark.parametrize(("drains", "awaits"), [("a", True), ("b", False), ("abcd", False), ("", False)])
def test_a_drain_awaits_a_copy_that_another_node_can_take(drains, awaits):
    state, _, _ = waiting(SANDBOX, drains=drains)
    assert checkpoints.drain_awaits_copy(state, state.nodes["n-a"]) == awaits
    assert not checkpoints.drain_awaits_copy(state, state.nodes["n-b"])
    assert not checkpoints.drain_awaits_copy(None, state.nodes["n-a"])


def test_a_copy_goes_to_the_next_node_or_else_to_that_of_the_last_copy():
    assert checkpoints.targets(*waiting(SANDBOX, drains="b", c=LOST, d=GOING_DOWN)) == []
    assert sorted(checkpoints.targets(*waiting(SANDBOX, COPY, a=LOST))) == ["n-c", "n-d"]
    for last in ("n-b", "n-c", "n-d"):
        assert checkpoints.targets(*waiting(SANDBOX, replace(COPY, node=last)))[0] == last

    state, job, replica = waiting(SANDBOX, COPY)
    assert checkpoints.targets(state, job, with_instance(replica)) == ["n-c", "n-b", "n-d"]
    claiming = replace(job, claims=(Claim(node="n-d"),))
    assert checkpoints.targets(state, claiming, replica) == ["n-d", "n-b", "n-c"]
    state, _, replica = waiting(SANDBOX, FINAL)
    assert checkpoints.targets(state, claiming, replica)[0] == "n-b"


@pytest.mark.parametrize(
    ("fields", "nodes", "is_restored"),
    [
        ({}, {}, True),
        ({"gate": "open"}, {}, False),
        ({"withdrawn": failed().reason}, {}, False),
        ({"checkpoints": ()}, {}, False),
        ({"checkpoints": (FINAL, SANDBOX)}, {}, False),
        ({}, {"c": LOST}, False),
        ({}, {"c": GOING_DOWN}, False),
    ],
)
def test_a_sandbox_is_read_only_by_an_attempt_that_is_starting(fields, nodes, is_restored):
    state, _, replica = waiting(SANDBOX, **nodes)
    starting = with_instance(replica, **{"gate": "closed", "checkpoints": (SANDBOX,)} | fields)
    assert checkpoints.is_being_restored(state, starting) == is_restored


def test_only_a_job_that_has_not_succeeded_leaves_a_checkpoint_to_resume():
    _, job, replica = waiting(SANDBOX, COPY)
    assert checkpoints.ended_with(job, replica) == ()
    assert checkpoints.ended_with(replace(job, stopping=succeeded()), replica) == ()
    assert checkpoints.ended_with(replace(job, stopping=failed()), replica) == (SANDBOX, COPY)


def test_the_attempt_with_the_checkpoint():
    _, _, replica = waiting()
    assert checkpoints.latest_attempt(replace(replica, checkpoints=(SANDBOX,))) == 1
    assert checkpoints.latest_attempt(replace(replica, checkpoints=(replace(SANDBOX, job="j-old"),))) == 0
    assert checkpoints.latest_attempt(replace(replica, outcome=succeeded(), last_node="n-a")) == 2
    assert checkpoints.latest_attempt(replace(replica, outcome=succeeded())) == 0
    assert checkpoints.latest_attempt(replace(replica, outcome=failed(), last_node="n-a")) == 0


@pytest.mark.parametrize(("suitable", "is_needed"), [("b", False), ("bc", True)])
def test_a_gang_needs_a_hand_over_only_if_all_its_ranks_could_run_elsewhere(suitable, is_needed):
    state, job, replica = waiting(SANDBOX, options={"nodes": 2, "replicas": 2}, a=GOING_DOWN)
    assert checkpoints.needs_hand_over(state, job, replica, lambda node: node.name in suitable) == is_needed
