"""Trees that a job has written: any depth, hard links, and links that lead outside."""

import os

from gpulayer.runtime.storage import removal
from gpulayer.runtime.storage.removal import remove_tree, usage_below


def test_a_very_deep_tree_is_measured_and_removed(tmp_path):
    (root := tmp_path / "root").mkdir()
    fd = os.open(root, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("d", dir_fd=fd)
        above, fd = fd, os.open("d", os.O_RDONLY, dir_fd=fd)
        os.close(above)
    os.close(fd)
    assert usage_below([root])[1] == 3001
    remove_tree(root)
    assert not root.exists()


def test_hard_links_count_once(tmp_path):
    (tmp_path / "file").write_bytes(os.urandom(2**16))
    alone = usage_below([tmp_path])
    for number in range(10):
        os.link(tmp_path / "file", tmp_path / str(number))
    assert usage_below([tmp_path]) == alone


def test_a_link_is_removed_but_not_followed(tmp_path):
    for name in ("root", "outside"):
        (tmp_path / name).mkdir()
    (kept := tmp_path / "outside/file").touch()
    for link in ("root/link", "link"):
        (tmp_path / link).symlink_to(kept.parent)
    assert usage_below([tmp_path / "root"])[1] == 2
    for name in ("root", "link"):
        remove_tree(tmp_path / name)
    assert (kept.exists(), (tmp_path / "root").exists()) == (True, False)


def test_the_walk_does_not_follow_a_directory_that_is_moved_away(tmp_path):
    (inner := tmp_path / "root/inner").mkdir(parents=True)
    (inner / "file").touch()
    entries = removal._entries(tmp_path / "root", unlocks=False)
    assert next(entries)[1] == "file"
    inner.rename(tmp_path / "inner")
    assert list(entries) == []
