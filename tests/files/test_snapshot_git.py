"""What Git sees in a snapshot, and what its commands there do to the project."""

import os
import shutil
import subprocess

import pytest

from gpulayer.files.snapshots.making import remove_snapshot, repeat_snapshot
from gpulayer.files.snapshots.manifest import read_manifest
from tests.files.snapshots import large, snapshot_of
from tests.integration.run.repository import commit, git, write


@pytest.fixture
def root(tmp_path):
    root = tmp_path / "project"
    write(root, {"data/x": "data", "odd [1]*\n /x": "", "shards/README": "tracked"})
    large(root / "tracked.bin")
    (root / "outside").symlink_to(tmp_path)
    (root / "absolute.py").symlink_to(root / "a.py")
    commit(root, {"a.py": "", "gone.py": "", ".gitignore": "data/\nodd*/\n", ".gpulayerignore": "shards/\n"})
    write(root, {"a.py": "edited", "mine": "", ".git/info/exclude": "mine"})
    (root / "gone.py").unlink()
    large(root / "untracked.bin")
    return root


@pytest.mark.parametrize("kind", ["first", "repeated", "split index", "linked work tree"])
def test_a_commit_in_a_snapshot_has_only_the_users_changes(root, kind):
    if kind == "split index":
        git(root, "update-index", "--split-index")
    if kind == "linked work tree":
        git(root, "worktree", "add", "../linked")
        subprocess.run("cp -a project/* linked; rm linked/gone.py", shell=True, cwd=root.parent, check=True)
    project = root.parent / "linked" if kind == "linked work tree" else root
    snapshot, prepared = snapshot_of(project, "*.bin", "data", "odd*", "shards")
    if kind == "repeated":
        snapshot = root / repeat_snapshot(
            str(root), "again", str(snapshot), read_manifest(str(snapshot)), prepared.record.code.commit
        )
    made = commit(snapshot, {})
    assert git(root, "diff", "--name-status", "main", made).split() == ["M", "a.py", "D", "gone.py"]
    assert (root / ".git/info/exclude").read_text() == "mine"


def test_a_snapshot_shares_the_repository_and_cannot_harm_it(root):
    git(root, "remote", "add", "origin", "/nowhere")
    snapshot, _ = snapshot_of(root, "shards")
    write(root, {"staged.py": "staged later"})
    git(root, "add", "staged.py")
    git(snapshot, "tag", "best")
    git(snapshot, "gc", "--prune=now")
    assert git(root, "rev-parse", "best") == git(root, "rev-parse", "main")
    assert git(root, "show", ":staged.py") == "staged later"
    assert git(snapshot, "remote", "get-url", "origin") == "/nowhere"
    with pytest.raises(subprocess.CalledProcessError):
        git(snapshot, "switch", "main")
    git(snapshot, "reset", "--hard")
    assert os.path.islink(snapshot / "shards")
    assert (root / "a.py").read_text() == "edited"
    subprocess.run(["cp", "-a", f"{snapshot}/.git", root], capture_output=True, check=False)
    assert git(root, "branch", "--show-current") == "main"


def test_a_script_can_copy_its_snapshot_without_the_repository(tmp_path):
    root = tmp_path / "project"
    head = commit(root, {"a.py": ""})
    snapshot, _ = snapshot_of(root)
    shutil.copytree(snapshot, tmp_path / "code")  # it follows links, and fails at one that leads nowhere
    assert not list((tmp_path / "code").rglob("objects"))
    assert git(tmp_path / "code", "rev-parse", "HEAD") == head
    remove_snapshot(str(snapshot))
    assert sorted(os.listdir(snapshot.parent)) == [".gitignore", ".gpulayerignore"]
    git(root, "fsck")
