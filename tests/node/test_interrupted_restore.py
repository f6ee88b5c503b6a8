"""A restore that ends before it has written the state."""

import pytest

from gpulayer.model.cluster import ClusterState
from gpulayer.node.raft.offline_recovery import inspect_stopped, restore
from gpulayer.runtime.storage.raft_store import LogStore
from gpulayer.wire.backup import Backup


def test_it_leaves_no_empty_log_and_can_be_run_again(tmp_path, monkeypatch):
    async def interrupt(store, *_arguments, **_keywords):
        await store.close()
        raise InterruptedError

    backup = Backup(made_at_utc=0.0, state=ClusterState(cluster_id="c-1", index=1, term=1))
    with monkeypatch.context() as patched:
        patched.setattr(LogStore, "save_snapshot", interrupt)
        with pytest.raises(InterruptedError):
            restore(tmp_path, backup, "n1")
    restore(tmp_path, backup, "n1")
    assert inspect_stopped(tmp_path).state.cluster_id == "c-1"
    assert not list(tmp_path.glob("restoring*"))
