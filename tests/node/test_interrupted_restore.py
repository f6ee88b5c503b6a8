"""A restore that ends before it is complete, and the state that a complete one leaves."""

import pytest

from gpulayer.model.errors import Refused
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.raft import offline_recovery
from gpulayer.node.raft.offline_recovery import inspect_stopped, restore
from gpulayer.runtime.storage.data_dir import open_data_dir
from gpulayer.runtime.storage.raft_store import LogStore
from gpulayer.wire.backup import Backup


async def close_and_interrupt(store, *_arguments, **_keywords):
    await store.close()
    raise InterruptedError


def interrupt(*_arguments):
    raise InterruptedError


@pytest.mark.parametrize(
    "step", [(LogStore, "save_snapshot", close_and_interrupt), (offline_recovery, "note_membership", interrupt)]
)
def test_it_leaves_no_empty_log_and_can_be_run_again(tmp_path, monkeypatch, step):
    backup = Backup(made_at_utc=0.0, state=ClusterState(cluster_id="c-1", index=1, term=1))
    with monkeypatch.context() as patched:
        patched.setattr(*step)
        with pytest.raises(InterruptedError):
            restore(tmp_path, backup, "n1")
    restore(tmp_path, backup, "n1")
    assert inspect_stopped(tmp_path).state.cluster_id == "c-1"
    assert not list(tmp_path.glob("restoring*"))
    with pytest.raises(Refused, match="already belongs"):
        restore(tmp_path, backup, "n1")


def test_the_next_start_removes_its_copy_of_the_secrets(tmp_path, monkeypatch):
    monkeypatch.setattr(offline_recovery, "_rename_log", interrupt)
    with pytest.raises(InterruptedError):
        restore(tmp_path, Backup(made_at_utc=0.0, state=ClusterState(cluster_id="c-1", index=1, term=1)), "n1")
    assert list(tmp_path.glob("restoring.db*"))
    with open_data_dir(tmp_path):
        assert not list(tmp_path.glob("restoring.db*"))


def test_a_restore_turns_the_retention_period_off_and_keeps_the_other_settings(tmp_path):
    policy = ClusterPolicy(retention_seconds=3600.0, idle_timeout_seconds=600.0)
    state = ClusterState(cluster_id="c-1", index=1, term=1, feature_level=9, policy=policy)
    restore(tmp_path, Backup(made_at_utc=0.0, state=state), "n1")
    assert inspect_stopped(tmp_path).state.policy == ClusterPolicy(idle_timeout_seconds=600.0)
