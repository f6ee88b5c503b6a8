"""Cloning a job's directory, removing its packages, and keeping the results of local runs."""

import os
from pathlib import Path

import pytest

from gpulayer.model.errors import StorageFailed
from gpulayer.runtime.checkpoints.tree import Tree
from gpulayer.runtime.storage import installed_packages, local_run_dirs
from gpulayer.runtime.storage.local_results import LocalResults
from gpulayer.runtime.storage.tree_clone import clone_tree


def create(root, *paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text("abc")


def files_in(root):
    return sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())


def environment(path):
    return f"{path}/pyvenv.cfg", f"{path}/bin/python", f"{path}/lib/python3.12/site-packages/torch.py"


def test_a_clone_has_the_same_times_modes_and_links_but_its_own_files(tmp_path):
    create(tmp_path, "a/d/run")
    (tmp_path / "a/d/run").chmod(0o500)
    (tmp_path / "a/d").chmod(0o700)
    os.utime(tmp_path / "a/d/run", (5, 5))
    (tmp_path / "a/latest").symlink_to("d")
    copied = []
    clone_tree(tmp_path / "a", tmp_path / "b", copied.append)
    found = (tmp_path / "b/d/run").stat()
    assert (found.st_mode & 0o777, found.st_mtime, found.st_nlink, sum(copied)) == (0o500, 5, 1, 3)
    assert (os.readlink(tmp_path / "b/latest"), (tmp_path / "b/latest/run").read_text()) == ("d", "abc")
    assert (tmp_path / "b/d").stat().st_mode & 0o777 == 0o700


def test_only_what_installers_have_written_is_removed(tmp_path):
    work = tmp_path / "work"
    results = (".cache/hub/w", ".venv/lib/own/site-packages/w", ".venv/lib/python3.12/w", *environment("a/b/c/deep"))
    create(work, *environment(".venv"), *environment("a/b/env"), *environment(".cache/uv/x"), ".cache/pip/w", *results)
    create(tmp_path, *environment("shared"), "trash/old")
    (work / "link").symlink_to(tmp_path / "shared")
    assert installed_packages.environments_with_packages(work) == {Path(".venv"), Path("a/b/env")}
    installed_packages.remove_packages(work, tmp_path / "trash")
    assert files_in(work) == sorted([*results, *environment(".venv")[:2], *environment("a/b/env")[:2]])
    assert (len(files_in(tmp_path / "shared")), (tmp_path / "trash").exists()) == (3, False)


def test_a_linked_directory_or_an_environment_keeps_its_packages(tmp_path):
    create(tmp_path, *environment("work/.venv"), *environment("env"), ".cache/pip/w", "env/.cache/pip/w")
    (tmp_path / "link").symlink_to("work")
    assert [installed_packages.package_directories(tmp_path / name) for name in ("link", "env")] == [[], []]


def test_only_the_directories_of_local_runs_count_as_their_results(tmp_path):
    create(tmp_path, "train-0123abcd/0/w", "notes/w", "file-0123abcd")
    (tmp_path / "link-0123abcd").symlink_to("notes")
    assert [each.name for each in LocalResults(tmp_path).items()] == ["train-0123abcd"]


def test_a_runs_directory_is_removed_despite_its_permissions_and_links_are_not_followed(tmp_path):
    create(tmp_path, "run/closed/w", "other/w")
    (tmp_path / "other").chmod(0o755)
    (tmp_path / "run/closed/link").symlink_to(tmp_path / "other")
    (tmp_path / "run/closed").chmod(0o500)
    assert local_run_dirs.remove(tmp_path / "run")
    assert (files_in(tmp_path), (tmp_path / "other").stat().st_mode & 0o777) == (["other/w"], 0o755)


@pytest.mark.parametrize(
    ("code", "hint"),
    [
        (28, "free up disk space, or choose another directory with --data-dir"),
        (13, "choose a writable directory with --data-dir"),
    ],
    ids=["full", "denied"],
)
def test_a_local_run_that_cannot_open_its_directory_leaves_none(tmp_path, monkeypatch, code, hint):
    def fail(path):
        path.mkdir()
        raise OSError(code, "no")

    monkeypatch.setattr(local_run_dirs, "open_data_dir", fail)
    with pytest.raises(StorageFailed) as caught:
        local_run_dirs.open_private_dir(tmp_path / "new")
    parent = tmp_path / "new/local"
    assert (caught.value.message, caught.value.hint) == (
        f"cannot create a directory for this run in {parent}: no",
        hint,
    )
    assert (os.listdir(parent), parent.stat().st_mode & 0o777) == ([], 0o700)


def test_a_move_takes_the_files_beside_an_environment_and_links_under_any_path_of_the_directory(tmp_path):
    work = tmp_path / "1/work"
    create(work, *environment(".venv"), *environment("thesis"), "thesis/train.py", "lib/own.py")
    create(work, *environment(".notebook-env"), ".notebook-env/server/token")
    (tmp_path / "2").mkdir()
    (tmp_path / "2/work").symlink_to(work)
    (work / "lib/top").symlink_to(tmp_path / "2/work")
    (work / "other").symlink_to(tmp_path / "3/work/a")
    tree = Tree(work, is_directory=True)
    tree.close()
    assert [each.path for each in tree.entries if each.kind == "file"] == [b"lib/own.py", b"thesis/train.py"]
    assert [each.target for each in tree.entries if each.kind == "link"] == [b"..", bytes(tmp_path / "3/work/a")]


def test_a_move_leaves_no_stub_of_an_environment_that_would_keep_it_from_being_built_again(tmp_path):
    create(tmp_path, *environment(".venv"), *environment(".pixi/envs/default"), *environment("venv"))
    (tmp_path / ".venv/LICENSE").write_text("a data file of a wheel")
    (tmp_path / ".pixi/envs/default/fonts").mkdir()
    (tmp_path / "venv/installed").touch()
    tree = Tree(tmp_path, is_directory=True)
    tree.close()
    assert sorted(tree.skipped) == [b".pixi/envs/default", b".venv", b"venv"]
