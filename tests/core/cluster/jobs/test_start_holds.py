"""A job whose code has changed keeps its turn, is notified like a failure, and is independent of a person's hold."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import RaiseFeatureLevel
from gpulayer.core.cluster.jobs.rerun_warnings import require_own_checkpoint
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.run.code import Code
from gpulayer.model.jobs.run.origin import Origin
from tests.core.cluster.states import Cluster, admit, batch, submit


def queued():
    cluster = Cluster(admit("n1"))
    origin = Origin(id="0" * 32, nodes=("n1",), code=Code(basis="files", project="/p", guard="0" * 64))
    spec = batch("web")
    spec = replace(spec, workdir="/p", origin=origin, requirements=replace(spec.requirements, is_from_shell=True))
    cluster.do(RaiseFeatureLevel(level=9, nodes=frozenset(cluster.state.nodes)), submit(spec))
    return cluster


def test_a_checkpoint_is_refused_only_for_sources_that_are_known_to_differ():
    def with_code(spec, **fields):
        return replace(spec, origin=replace(spec.origin, checkpoint="ck", code=replace(spec.code, **fields)))

    cluster = queued()
    job = cluster.job()
    spec = with_code(job.spec, commit="b" * 40, sources="2" * 64)

    def submit_after(sources):
        earlier = replace(job, spec=with_code(job.spec, commit="a" * 40, sources=sources))
        require_own_checkpoint(replace(cluster.state, jobs={job.id: earlier}), spec, job.owner, has_saves=True)

    submit_after(None)  # a job of release 0.9.0
    submit_after("2" * 64)
    with pytest.raises(Refused, match="other code") as refusal:
        submit_after("1" * 64)
    assert refusal.value.hint.startswith("add --resume")
