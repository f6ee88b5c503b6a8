"""Whatever the disk budget chooses, its own store removes exactly that."""

import os

import pytest

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.core.disk.ranks import Cost
from gpulayer.core.weights.eviction import Needed
from gpulayer.node.disk import pruned_jobs
from gpulayer.node.disk.stores import Needs, Stores
from gpulayer.runtime.checkpoints.store import CheckpointStore
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.storage.arrivals import Arrivals
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.weights.store import WeightStore

KINDS = ("arriving", "weights", "setups")


@pytest.fixture
def stores(tmp_path):
    weights = WeightStore(tmp_path)
    return Stores(tmp_path, Sandboxes(tmp_path), CheckpointStore(tmp_path), weights, ChunkStore(tmp_path), None)


@pytest.fixture
def files(stores, tmp_path):
    """One old file of each kind, and one of the user's own."""
    builder = stores.sandboxes.root / "j-a.0.1"
    builder.mkdir(parents=True)
    files = {
        "arriving": Arrivals(stores.sandboxes.root).root / "j-a.inputs-1/data",
        "local_results": tmp_path / "local-results/train-0badc0de/0/model",
        "weights": stores.weights.root / "partial" / ("a" * 64),
        "setups": stores.sandboxes.setups.claim("key", builder, 1, lambda *_: False) / "package",
        "own": tmp_path / "local-results/my notes/best",
    }
    for path in files.values():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("content")
        os.utime(path.parent, (1, 1))
    return files


def victims(stores, kind, weights):
    [disk] = stores.survey([], [], {}, Needs(None, weights, None), {}).values()
    return [item for item in disk.items if item.store == kind and item.cost is not Cost.IN_USE]


@pytest.mark.parametrize("kind", KINDS)
def test_only_the_chosen_kind_goes(stores, files, kind):
    stores.remove(victims(stores, kind, Needed()), live=())
    assert [name for name, path in files.items() if not path.exists()] == [kind]


@pytest.mark.parametrize("needed", [None, Needed(required=frozenset({"a" * 64}))], ids=["no answer", "required"])
def test_a_partial_download_stays_unless_the_leader_has_said_that_nothing_needs_it(stores, files, needed):
    assert victims(stores, "weights", needed) == []


def test_the_record_of_a_prune_names_the_owner_that_an_old_sandbox_lacks(stores):
    (stores.sandboxes.root / "j-a.0.1/work").mkdir(parents=True)
    job = EndedJob(id="j-a", name="a", owner="ann", user=None, result="failed", ended_at_utc=1.0, reuse=None)
    pruned_jobs.add(stores.sandboxes, [job])
    [sandbox], _ = stores.survey_sandboxes(live=())
    assert sandbox.user == "ann"
