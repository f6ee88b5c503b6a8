"""The patch of a snapshot's frozen code, as the real `git apply` takes it."""

import json
import os
import shutil
import subprocess

import pytest

from gpulayer.files.snapshots.code_version import Frozen
from gpulayer.files.snapshots.patch import patch_of
from tests.files.snapshots import large, snapshot_of
from tests.integration.run.repository import commit, git, write

ODD_NAMES = ("with space.py", "-dash", ":colon", 'quote".py', "tab\tline\n.py", "ümlaut*", os.fsdecode(b"\xff"))


def frozen_of(root, *links):
    snapshot, prepared = snapshot_of(root, *links)
    return Frozen(prepared.record.code, str(snapshot))


def apply(root, patch):
    subprocess.run(["git", "apply"], input=patch.text, cwd=root, check=True)


def undo_changes(root):
    git(root, "reset", "--hard")
    git(root, "clean", "-fd")


def tree_of(root):
    """Return the content of every file and link, and whether it is executable."""
    paths = (path for path in root.rglob("*") if path.relative_to(root).parts[0] not in (".git", ".gpulayer"))
    return {
        path: os.readlink(path) if path.is_symlink() else (path.read_bytes(), os.access(path, os.X_OK))
        for path in paths
        if path.is_symlink() or path.is_file()
    }


def times_in(directory):
    return {path: path.lstat().st_mtime_ns for path in directory.rglob("*")}


@pytest.mark.parametrize("hashes", ["sha1", pytest.param("sha256", marks=pytest.mark.full)])
def test_every_kind_of_change_comes_back_whatever_the_users_settings(tmp_path, hashes):
    git(tmp_path, "init", "-q", f"--object-format={hashes}")
    (tmp_path / "current").symlink_to("a.py")
    (tmp_path / "absolute").symlink_to(tmp_path / "a.py")
    files = dict.fromkeys(("a.py", "gone.py", "removed.py", "run.sh", "image", "to_directory", "to_link"), "1\n\n2\n")
    commit(tmp_path, files | dict.fromkeys(ODD_NAMES, "old") | {".gitignore": "data/\nforced\n", "data/x": "data"})
    settings = "diff.noprefix=true color.ui=always diff.context=0 diff.external=false diff.mnemonicPrefix=true"
    for setting in settings.split():
        git(tmp_path, "config", *setting.split("="))
    for name in ("gone.py", "current", "to_directory", "to_link"):
        (tmp_path / name).unlink()
    git(tmp_path, "rm", "-q", "removed.py")
    write(tmp_path, {"a.py": "1\n\n3", "new/deep/b.py": "", "to_directory/x": "x", "forced": "f"})
    write(tmp_path, dict.fromkeys((*ODD_NAMES, *(f"{name}2" for name in ODD_NAMES)), "new\n"))
    git(tmp_path, "add", "-f", "forced")
    (tmp_path / "image").write_bytes(bytes(range(256)))
    (tmp_path / "latin.txt").write_bytes(b"\xe4\r\n")
    (tmp_path / "run.sh").chmod(0o755)
    (tmp_path / "current").symlink_to("run.sh")
    (tmp_path / "to_link").symlink_to("new")
    frozen = frozen_of(tmp_path, "data")
    wanted = tree_of(tmp_path)
    undo_changes(tmp_path)

    before = times_in(tmp_path)
    patch = patch_of(frozen, None)
    assert times_in(tmp_path) == before
    assert (patch.deleted, patch.not_included, patch.lost) == (["gone.py", "removed.py", "to_directory"], [], [])
    apply(tmp_path, patch)
    assert tree_of(tmp_path) == wanted


def test_what_a_snapshot_has_linked_or_left_out_is_never_deleted(tmp_path, tmp_path_factory):
    library = tmp_path_factory.mktemp("library")
    commit(library, {"lib.py": ""})
    large(tmp_path / "same.bin")
    files = dict.fromkeys(("shards/a", "out/a", "grown.bin", "cached.py", "sparse.py", "x/nohup.out"), "")
    files |= {"pyproject.toml": "[tool.gpulayer]\noutputs = []\n"}
    commit(tmp_path, files | {".gitignore": "local.yaml\ndata/\n", ".gpulayerignore": "shards/\nout/\n"})
    git(tmp_path, "submodule", "add", str(library), "lib")
    commit(tmp_path, {})
    assert patch_of(frozen_of(tmp_path, "shards"), None) == (b"", [], [], [], ["shards"], [], [])

    git(tmp_path, "rm", "-q", "--cached", "cached.py")
    git(tmp_path, "update-index", "--skip-worktree", "sparse.py")
    (tmp_path / "sparse.py").unlink()
    large(tmp_path / "grown.bin")
    large(tmp_path / "new.bin")
    write(tmp_path, dict.fromkeys(("lib/lib.py", "shards/a", "local.yaml", "best.pt", "logs/1.txt", "data/x"), "new"))
    patch = patch_of(frozen_of(tmp_path, "shards", "data"), None)
    assert patch.text == b""
    assert patch.not_included == [
        "best.pt",
        "grown.bin",
        "lib",
        "local.yaml",
        "logs/1.txt",
        "new.bin",
        "shards",
        "shards/a",
    ]


def test_the_patch_has_the_frozen_code_and_names_what_no_longer_exists(tmp_path):
    commit(tmp_path, {"clean.py": "old", "kept.py": "old", "lost.py": "old"})
    write(tmp_path, {"kept.py": "frozen", "lost.py": "frozen"})
    frozen = frozen_of(tmp_path)
    write(tmp_path / frozen.snapshot, dict.fromkeys(("clean.py", "kept.py", "lost.py", "made.py"), "by the job"))
    write(tmp_path, {"clean.py": "later", "lost.py": "later"})
    patch = patch_of(frozen, None)
    assert (patch.added, patch.modified, patch.deleted, patch.lost) == ([], ["kept.py"], [], ["lost.py"])
    assert b"+frozen" in patch.text


def test_a_snapshot_of_release_7_has_no_record_of_deletions_so_they_are_only_named(tmp_path):
    commit(tmp_path, {"a.py": "old", "gone.py": ""})
    (tmp_path / "gone.py").unlink()
    write(tmp_path, {"a.py": "new"})
    frozen = frozen_of(tmp_path)
    shutil.rmtree(f"{frozen.snapshot}/.gpulayer/git")
    manifest = tmp_path / frozen.snapshot / ".gpulayer/snapshot.json"
    content = json.loads(manifest.read_text())
    manifest.write_text(json.dumps({key: content[key] for key in ("directories", "files", "links", "outputs")}))
    patch = patch_of(frozen, None)
    assert (patch.modified, patch.deleted, patch.not_included) == (["a.py"], [], ["gone.py"])


@pytest.mark.parametrize("has_git", [True, False])
def test_a_patch_turns_the_code_of_another_job_into_this_jobs(tmp_path, has_git):
    save = commit if has_git else write
    save(tmp_path, {"a.py": "1", ".gitignore": "local.yaml\n", "local.yaml": "same"})
    write(tmp_path, {"only_first.json": "", "shards/a": "small"})
    first = frozen_of(tmp_path)
    shutil.copytree(tmp_path, copy := tmp_path.with_name(f"{tmp_path.name}-copy"), symlinks=True)
    (tmp_path / "only_first.json").unlink()
    save(tmp_path, {"a.py": "2"})
    write(tmp_path, {".gpulayerignore": "shards/\n"})
    patch = patch_of(frozen_of(tmp_path), first)
    assert (patch.added, patch.modified, patch.deleted) == ([".gpulayerignore"], ["a.py"], ["only_first.json"])
    assert "local.yaml" not in patch.not_included
    apply(copy, patch)
    assert (copy / "a.py").read_text() == "2"


def test_files_are_converted_as_git_add_would_convert_them(tmp_path):
    commit(tmp_path, {".gitattributes": "*.bat text eol=crlf\n", "same.bat": "a\r\n", "edited.bat": "a\r\nb\r\n"})
    git(tmp_path, "config", "core.fileMode", "false")
    (tmp_path / "same.bat").chmod(0o755)
    write(tmp_path, {"edited.bat": "a\r\nc\r\n"})
    patch = patch_of(frozen_of(tmp_path), None)
    assert patch.modified == ["edited.bat"]
    undo_changes(tmp_path)
    apply(tmp_path, patch)
    assert (tmp_path / "edited.bat").read_bytes() == b"a\r\nc\r\n"


def test_a_patch_is_merged_into_later_commits(tmp_path):
    commit(tmp_path, {"a.py": "1\n2\n3\n"})
    write(tmp_path, {"a.py": "trial\n2\n3\n"})
    frozen = frozen_of(tmp_path)
    commit(tmp_path, {"a.py": "1\n2\nlater\n"})
    subprocess.run(["git", "apply", "--3way"], input=patch_of(frozen, None).text, cwd=tmp_path, check=True)
    assert (tmp_path / "a.py").read_text() == "trial\n2\nlater\n"


def test_a_file_of_git_lfs_is_only_named(tmp_path):
    commit(tmp_path, {".gitattributes": "*.npy filter=lfs\n", "same.npy": "", "edited.npy": ""})
    write(tmp_path, {"edited.npy": "new"})
    patch = patch_of(frozen_of(tmp_path), None)
    assert (patch.text, patch.not_included) == (b"", ["edited.npy"])


@pytest.mark.parametrize("save", [commit, write])
def test_the_code_covers_untracked_settings_and_no_outputs_or_weights(tmp_path, save):
    def changes_after(files):
        write(tmp_path, files)
        return frozen_of(tmp_path).code.changes

    save(tmp_path, {"a.py": "", ".gitignore": "*.bin\n", "pyproject.toml": "[tool.gpulayer]\noutputs = []\n"})
    first = changes_after({})
    assert changes_after(dict.fromkeys(("best.pt", "out/metrics.json", "train.log", "conf/x.bin"), "")) == first
    one, two, one_again = (changes_after({"conf/hparams.json": text}) for text in "121")
    assert len({first, one, two}) == 3
    assert one_again == one
