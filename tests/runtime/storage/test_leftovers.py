"""Each clean-up after a crash removes what was unfinished, and nothing beside it."""

import os

from gpulayer.runtime.checkpoints.store import CheckpointStore, parsed_name
from gpulayer.runtime.storage.arrivals import Arrivals
from gpulayer.runtime.storage.local_run_dirs import open_private_dir, remove, remove_leftovers
from gpulayer.runtime.weights.imports import remove_stray_links


def write(root, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(path)


def test_a_half_received_checkpoint_and_the_sums_of_a_missing_one_go(tmp_path):
    store = CheckpointStore(tmp_path)
    write(store.root, "incoming-x/save", "j-a.0.1.1.sums", "j-a.0.1.2/save", "j-a.0.1.2.sums")
    store.remove_incomplete()
    assert sorted(os.listdir(store.root)) == ["j-a.0.1.2", "j-a.0.1.2.sums"]


def test_releasing_the_checkpoint_of_a_removed_sandbox_keeps_its_copies(tmp_path):
    store = CheckpointStore(tmp_path)
    write(store.root, "j-a.0.1.0", "j-a.0.1.2/save")
    store.release(parsed_name("j-a.0.1.0").attempt)
    assert store.names() == [parsed_name("j-a.0.1.2")]


def test_unsynced_inputs_of_an_earlier_boot_go(tmp_path):
    arrivals = Arrivals(tmp_path)
    write(arrivals.root, "j-a.inputs-1/data", "../earlier-boot/j-b.inputs-1/data")
    assert list(arrivals.tidy()) == ["j-a.inputs-1"]
    assert list(arrivals.root.parent.iterdir()) == [arrivals.root]


def test_the_directory_of_a_killed_local_run_goes_and_that_of_a_running_one_stays(tmp_path):
    running = open_private_dir(tmp_path)
    write(tmp_path, "local/0badc0de/log.db")
    remove_leftovers(tmp_path)
    running.close()
    assert list((tmp_path / "local").iterdir()) == [running.path]


def test_a_read_only_tree_goes_but_not_what_it_links_to(tmp_path):
    write(tmp_path, "run/closed/file", "dataset/file")
    (tmp_path / "run/closed/link").symlink_to(tmp_path / "dataset")
    for directory in ("run/closed", "dataset"):
        (tmp_path / directory).chmod(0o500)
    assert remove(tmp_path / "run")
    assert (os.listdir(tmp_path / "dataset"), (tmp_path / "dataset").stat().st_mode & 0o777) == (["file"], 0o500)


def test_imported_weights_keep_only_links_to_their_own_files(tmp_path):
    write(tmp_path, "copy/shards/1", "secret")
    for name, target in {"own": "shards/1", "outside": "../secret", "directory": "shards", "broken": "none"}.items():
        (tmp_path / "copy" / name).symlink_to(target)
    remove_stray_links(tmp_path / "copy")
    assert (sorted(os.listdir(tmp_path / "copy")), (tmp_path / "secret").exists()) == (["own", "shards"], True)
