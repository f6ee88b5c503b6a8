"""This version refuses the data of a cluster at a higher feature level, and leaves it unchanged."""

import json
from pathlib import Path

import pytest

from gpulayer.model.errors import InvalidRequest, StorageFailed
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.raft.offline_recovery import inspect_stopped, restore
from gpulayer.runtime.storage.data_dir import FORMAT, open_data_dir, pin_level, pinned_level
from gpulayer.wire.backup import Backup, backup_of, read_backup

FUTURE = SUPPORTED_LEVEL + 1
REASON = f"requires feature level {FUTURE}, and this version supports level {SUPPORTED_LEVEL}"


def test_a_data_directory_pinned_to_a_higher_level_is_refused(tmp_path: Path) -> None:
    with open_data_dir(tmp_path):
        assert pinned_level(tmp_path) == 0
        pin_level(tmp_path, FUTURE)
        pin_level(tmp_path, SUPPORTED_LEVEL)
        assert pinned_level(tmp_path) == FUTURE
    with pytest.raises(StorageFailed, match=REASON):
        open_data_dir(tmp_path)
    assert (tmp_path / "epoch").read_text() == "1\n"


def test_a_log_at_a_higher_level_is_refused_even_without_the_pin(tmp_path: Path) -> None:
    state = ClusterState(cluster_id="c-1", index=1, term=1, feature_level=FUTURE)
    restore(tmp_path, Backup(made_at_utc=0.0, state=state), "n1")
    record = tmp_path / "node.json"
    record.write_text(json.dumps(json.loads(record.read_text()) | {"format": FORMAT}))
    with pytest.raises(StorageFailed, match=rf"log\.db {REASON}"):
        inspect_stopped(tmp_path)


def test_a_backup_at_a_higher_level_is_refused() -> None:
    backup = backup_of(ClusterState(feature_level=SUPPORTED_LEVEL), made_at_utc=0.0, version="9.0.0")
    assert read_backup(json.dumps(backup).encode(), "b.json").state.feature_level == SUPPORTED_LEVEL
    with pytest.raises(InvalidRequest, match="version that wrote it"):
        read_backup(json.dumps(backup | {"format": f"gpulayer backup {FUTURE + 1}"}).encode(), "b.json")
