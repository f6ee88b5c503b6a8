"""Test resolving names, ids and prefixes to jobs, replicas, nodes and GPUs."""

import pytest

from gpulayer.core.cluster.commands import ScaleJob, StopJob, StopReplica
from gpulayer.core.views.resolve import (
    resolve_gpu,
    resolve_job,
    resolve_job_or_replica,
    resolve_node,
    resolve_replica,
)
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.ids import JobId, NodeId
from tests.core.cluster.states import CANCELLED, Cluster, admit, gpu, service, submit
from tests.wording import pin


def cluster() -> Cluster:
    made = Cluster()
    for name, job in (("old", "j-aaa1"), ("old", "j-aaa2"), ("web", "j-bbb1"), ("web-2", "j-bcc1")):
        made.do(submit(service(name, replicas=3), job))
        if name == "old":
            made.do(StopJob(job=JobId(job), reason=CANCELLED))
    return made


@pytest.mark.parametrize(
    ("text", "job"),
    [
        ("web", "j-bbb1"),
        ("web-2", "j-bcc1"),
        ("web-", "j-bcc1"),
        ("j-bbb1", "j-bbb1"),
        ("j-bc", "j-bcc1"),
        ("j-aaa1", "j-aaa1"),
        ("old", "j-aaa2"),
    ],
)
def test_an_id_or_a_name_beats_a_prefix(text: str, job: str) -> None:
    assert resolve_job(cluster().state, text).id == job


def test_no_name_can_hide_the_id_of_another_job() -> None:
    made = cluster()
    made.do(submit(service("j-bbb1"), "j-zzz1"))
    assert resolve_job(made.state, "j-bbb1").id == "j-bbb1"


def test_a_live_job_beats_ended_ones_of_its_name() -> None:
    made = cluster()
    made.do(submit(service("old"), "j-new1"))
    assert resolve_job(made.state, "old").id == "j-new1"


def test_an_ambiguous_prefix_names_the_candidates() -> None:
    with pytest.raises(InvalidRequest, match=r"2 jobs: web \(j-bbb1\), web-2 \(j-bcc1\)"):
        resolve_job(cluster().state, "j-b")


def test_what_is_numbered_otherwise_is_another_one() -> None:
    """A repeated `job cancel train` must not cancel train-2, nor `node remove gpu1` remove gpu10."""
    made = Cluster()
    made.do(submit(service("train-2"), "j-bcc1"), submit(service("serve10"), "j-bdd1"))
    for text, meant in (("train", "train-2"), ("serve1", "serve10")):
        with pytest.raises(NotFound) as caught:
            resolve_job(made.state, text)
        assert caught.value.hint == f"did you mean {meant}?"
    assert resolve_job(made.state, "tra").name == "train-2"
    nodes = {NodeId("n-a1"): "gpu10", NodeId("n-a2"): "rack-2", NodeId("n-a3"): "big3-2"}
    for text in ("gpu1", "rack", "big3"):
        with pytest.raises(NotFound):
            resolve_node(nodes, text)
    assert [resolve_node(nodes, text) for text in ("gp", "rack-", "n-a3")] == ["n-a1", "n-a2", "n-a3"]


def test_an_unknown_job_names_near_ones() -> None:
    with pytest.raises(NotFound) as caught:
        resolve_job(cluster().state, "wep")
    assert "did you mean web" in caught.value.hint
    with pytest.raises(NotFound):
        resolve_job(cluster().state, "ol"), "the prefix of an ended job's name is none"
    with pytest.raises(InvalidRequest):
        resolve_job(cluster().state, "")


def test_a_replica_is_a_job_and_an_index() -> None:
    state = cluster().state
    job, index = resolve_replica(state, "j-bb.2")
    assert (job.id, index) == ("j-bbb1", 2)
    assert resolve_job_or_replica(state, "web")[1] is None
    assert resolve_job_or_replica(state, "web.0")[1] == 0
    for text in ("web", "web.x", "web.-1", "web.", "web.²"):
        with pytest.raises(InvalidRequest):
            resolve_replica(state, text)
    with pytest.raises(NotFound, match="no replica 3") as caught:
        resolve_replica(state, "web.3")
    pin(caught.value.hint)


def test_a_replica_that_was_scaled_away_is_none_and_the_others_keep_their_index() -> None:
    """Replicas are addressed by index, not by position among those that remain."""
    made = cluster()
    made.do(StopReplica(job=JobId("j-bbb1"), replica=0, shrinks=True))
    assert resolve_replica(made.state, "web.2")[1] == 2
    with pytest.raises(NotFound) as caught:
        resolve_replica(made.state, "web.0")
    pin(caught.value.message)
    pin(caught.value.hint)
    made.do(ScaleJob(job=JobId("j-bbb1"), replicas=9), StopReplica(job=JobId("j-bbb1"), replica=3, shrinks=True))
    with pytest.raises(NotFound) as caught:
        resolve_replica(made.state, "web.3")
    pin(caught.value.hint)
    # Its logs are kept.
    assert resolve_job_or_replica(made.state, "web.3", also_past=True)[1] == 3


NODES = {NodeId("n-a1"): "gpu1", NodeId("n-a2"): "gpu2", NodeId("n-b1"): "n-a1"}


@pytest.mark.parametrize(("text", "node"), [("gpu1", "n-a1"), ("n-a2", "n-a2"), ("n-a1", "n-b1"), ("n-b", "n-b1")])
def test_a_nodes_name_beats_an_id_beats_a_prefix(text: str, node: str) -> None:
    assert resolve_node(NODES, text) == node


def test_an_ambiguous_node_names_the_candidates() -> None:
    with pytest.raises(InvalidRequest, match=r"'gpu' .*: gpu1 \(n-a1\), gpu2 \(n-a2\)"):
        resolve_node(NODES, "gpu")


def test_an_unknown_node_names_near_ones() -> None:
    with pytest.raises(NotFound) as raised:
        resolve_node(NODES, "gpu7")
    assert "gpu1" in raised.value.hint


UUID = "GPU-ecdd1234-5a5a-4b4b-8c8c-001122334455"


@pytest.mark.parametrize(
    ("text", "uuid"),
    [
        ("cuda-h100-1-0", "n-n3-cuda-h100-1-0"),
        ("n-n3-cuda-h100-1-0", "n-n3-cuda-h100-1-0"),
        ("cuda-h…-1-1", "n-n3-cuda-h100-1-1"),
        ("0", UUID),
        ("GPU 0", UUID),
        ("GPU 0 (GPU-ecdd1234)", UUID),
        ("GPU-ecdd1234", UUID),
        ("GPU-ec", UUID),
        ("MIG-77", "MIG-7777aaaa-1"),
    ],
)
def test_a_gpu_is_known_by_each_name_that_is_shown_for_it(text: str, uuid: str) -> None:
    """Every name that `gpulayer status` shows must work with `node block --gpu`."""
    made = Cluster(
        admit(
            "n3",
            gpu("n-n3-cuda-h100-1-0"),
            gpu("n-n3-cuda-h100-1-1"),
            gpu(UUID, index=0),
            gpu("MIG-7777aaaa-1", index=0, parent="GPU-1"),
        )
    )
    node = made.state.nodes[NodeId("n-n3")]
    assert resolve_gpu(node, text) == uuid
    for several in ("cuda-h100", "cuda-h…"):
        with pytest.raises(NotFound, match=f"'{several}' .*2 GPUs"):
            resolve_gpu(node, several)
    for none in ("1", "", "…", "h100"):
        with pytest.raises(NotFound) as caught:
            resolve_gpu(node, none)
    assert "cuda-h100-1-0, cuda-h100-1-1, GPU 0 (GPU-ecdd1234), " in caught.value.hint
