"""The directory of a local run is removed, whatever the run has done to it."""

from gpulayer.runtime.storage.local_run_dirs import remove


def test_closed_directories_are_removed_and_a_links_target_is_left_alone(tmp_path):
    (tmp_path / "data").mkdir(0o500)
    closed = tmp_path / "run/closed"
    (closed / "below").mkdir(parents=True)
    (closed / "data").symlink_to(tmp_path / "data")
    closed.chmod(0)
    assert remove(tmp_path / "run")
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("data", 0o500)]
