"""What a snapshot has if its project declares it."""

import errno
import os
from pathlib import Path

import pytest

import gpulayer as gl
from gpulayer.client.run.run_code import in_snapshot
from gpulayer.files.snapshots import private_plan, task_directories, undeclared
from gpulayer.files.snapshots.lineage import record_continuation
from gpulayer.files.snapshots.outputs import take_outputs
from gpulayer.files.snapshots.task_directories import TaskDirectory, fill, remove_unchanged
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.run.code import Snapshot
from gpulayer.model.jobs.run.snapshot_paths import task_directory
from tests.integration.run.repository import commit, declare_as_advised, write


def snapshot_of(root, settings, *argv, checkpoint=None, **options):
    write(root, {"pyproject.toml": f"[tool.gpulayer]\n{settings}\n"})
    spec = gl.batch(argv or ["true"], name="train", workdir=str(root), **options).spec
    prepared = in_snapshot(spec, os.environ, checkpoint)
    return Path(prepared.record.code.snapshot.directory), prepared


def content_of(snapshot):
    """Return the copies, and the links with an arrow."""
    found = []
    for parent, directories, files in os.walk(snapshot):
        directories[:] = [name for name in directories if not name.startswith(".g")]
        for path in (Path(parent, name) for name in (*directories, *files)):
            name = str(path.relative_to(snapshot))
            if path.is_symlink():
                found.append(f"{name} ->")
            elif path.is_file() and not name.startswith((".g", "pyproject")):
                found.append(name)
    return sorted(found)


def test_a_link_wins_over_an_output_and_a_tracked_file_is_never_emptied(tmp_path):
    commit(tmp_path, {"checkpoints/README": "", "data/prepare.py": "", ".gitignore": "*.log\nwandb\n"})
    others = ("checkpoints/base/w", "checkpoints/mine/w", "env/pyvenv.cfg", "__pycache__/a.pyc", "a.log", "study.db")
    write(tmp_path, dict.fromkeys((*others, "wandb/x", "outline.txt", "a/out1/x", "a/runs/x", "runs/x", "b.pth"), ""))
    os.mkfifo(tmp_path / "pipe")
    settings = 'private = true\nlinks = ["data", "checkpoints/base", "cache/"]\n'
    snapshot, prepared = snapshot_of(tmp_path, settings + 'outputs = ["checkpoints", "out*", "/runs", "*.pth"]')
    copies = ["a.log", "a/runs/x", "checkpoints/README", "outline.txt", "study.db", "wandb/x"]
    assert content_of(snapshot) == sorted([*copies, "cache ->", "checkpoints/base ->", "data ->", "env ->"])
    assert prepared.notes[2].endswith("a table or a cache): a.log, wandb/")
    assert (tmp_path / "cache").is_dir()


def test_a_named_output_is_copied_whole_or_not_at_all(tmp_path, monkeypatch):
    monkeypatch.setattr(private_plan, "NAMED_BYTES_MAX", 10)
    write(
        tmp_path,
        {
            "out/a/1.pt": "123",
            "out/a/base/w": "",
            "out/b/2.pt": "123",
            "out/b/3.pt": "",
            "out/b/args.json": "",
            "saves/1": "",
        },
    )
    write(tmp_path, {"out/c/small": "1", "out/c/large": "x" * 10})
    (tmp_path / "out/b/last.pt").symlink_to(tmp_path / "out/b/2.pt")
    settings = 'private = true\noutputs = ["out"]\nlinks = ["out/a/base"]'
    words = ("--from=out/a/", f"{tmp_path}/out/b/last.pt", "out/c", "saves")
    snapshot, prepared = snapshot_of(tmp_path, settings, "true", *words, checkpoint="saves")
    assert content_of(snapshot) == ["out/a/1.pt", "out/a/base ->", "out/b/2.pt", "out/b/args.json", "out/b/last.pt"]
    assert any(note.startswith("warning: the job lacks out/c/") for note in prepared.notes)


def test_no_path_of_the_command_leads_to_a_private_file(tmp_path):
    root = tmp_path / "my project"
    write(root, {"data/x": "", "a": ""})
    (tmp_path / "alias").symlink_to(root)
    (root / "through").symlink_to(tmp_path / "alias/a")
    kept = (f"{root}/data/new", f"{root}/.gpulayer/runs/x/out", f"{root}-2/x")
    words = (f"--out={root}/new/", f"{tmp_path}/alias/a")
    snapshot, prepared = snapshot_of(root, 'private = true\nlinks = ["data"]', *kept, *words, env={"OUT": f"{root}/o"})
    assert prepared.spec.argv == (*kept, f"--out={snapshot}/new/", f"{snapshot}/a")
    assert (prepared.spec.env, (snapshot / "through").resolve()) == ((("OUT", f"{snapshot}/o"),), snapshot / "a")


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ('links = ["dat"]', "the link dat does not exist"),
        ('links = [".."]', "would share the whole project"),
        ('links = [".git"]', "cannot be a link"),
        ('links = [""]', "is not a path"),
        ('links = "data"', "must be a list of strings"),
    ],
)
def test_a_declaration_that_cannot_work_is_refused_with_its_cause(tmp_path, settings, said):
    commit(tmp_path, {"data/README": ""})
    write(tmp_path, {"data/train/1": "x" * 20})
    with pytest.raises(InvalidRequest) as refused:
        snapshot_of(tmp_path, f"private = true\n{settings}")
    assert said in refused.value.message
    assert not (tmp_path / ".gpulayer").exists()


@pytest.mark.parametrize(
    ("paths", "declaration"),
    [
        (["data/train/1"], 'links = ["data/train"]'),
        (["data/1.bin", "data/2.bin"], 'links = ["data/*.bin"]'),
        ([f"data/{number}/1" for number in range(30)], 'links = ["data"]'),
        (["runs/a/w.pt", "out-1/a", "data/train/1"], 'links = ["data/train"] and outputs = ["out*", "runs"]'),
        (["sets/index.db", "study.db"], 'links = ["*.db", "sets"]'),
    ],
)
def test_a_project_that_is_too_large_gets_a_declaration_that_works(tmp_path, monkeypatch, paths, declaration):
    monkeypatch.setattr(undeclared, "COPIED_BYTES_MAX", 500)
    commit(tmp_path, {"data/README": "", ".gitignore": "*.db\n"})
    write(tmp_path, dict.fromkeys(paths, "x" * 1000) | {"Thumbs.db": "", ".cache/index.db": ""})
    spec = gl.batch(["true"], name="train", workdir=str(tmp_path)).spec
    with pytest.raises(InvalidRequest) as refused:
        in_snapshot(spec, os.environ, None)
    assert f"add {declaration} to" in refused.value.hint
    declare_as_advised(refused.value.hint)
    in_snapshot(spec, os.environ, None)


@pytest.mark.parametrize("add", [write, commit])
def test_weights_under_an_unusual_name_are_proposed_neither_as_a_link_nor_as_an_output(tmp_path, monkeypatch, add):
    monkeypatch.setattr(undeclared, "COPIED_BYTES_MAX", 500)
    add(tmp_path, dict.fromkeys(("saves/a/w.pt", "runs/a"), "x" * 1000))
    with pytest.raises(InvalidRequest) as refused:
        snapshot_of(tmp_path, "outputs = []")
    proposed, _, choice = refused.value.hint.partition("; choose for ")
    assert ("saves" in proposed, 'outputs = ["/runs"]' in proposed) == (False, add is write)
    assert 'links = ["saves"] if jobs only read there, or outputs = ["/saves"] if they save there' in choice


def test_a_project_with_too_many_files_gets_a_declaration_that_works(tmp_path, monkeypatch):
    for module in (undeclared, private_plan):
        monkeypatch.setattr(module, "ENTRIES_MAX", 10)
    write(tmp_path, {f"images/{number}.jpg": "" for number in range(20)})
    with pytest.raises(InvalidRequest, match="over 10 files, mostly in images"):
        snapshot_of(tmp_path, "")
    snapshot_of(tmp_path, 'links = ["images"]')


def task_of(root, frozen, index, attempt="1"):
    directory = task_directory(str(frozen), index)
    return TaskDirectory(directory=directory, project=str(root), commit=None, attempt=attempt)


def test_only_unchanged_copies_are_removed_and_only_by_the_latest_attempt(tmp_path):
    write(tmp_path, dict.fromkeys(("a/same", "edited", "needed", "swapped/x", "deleted"), "old"))
    frozen, _ = snapshot_of(tmp_path, "private = true", completions=2)
    first = task_of(tmp_path, frozen, 0)
    fill(first)
    directory = Path(first.directory)
    write(directory, {"edited": "new"})
    (directory / "best").symlink_to("needed")
    (directory / "deleted").unlink()
    (directory / "swapped").rename(directory / "aside")
    (directory / "swapped").symlink_to(tmp_path / "swapped")
    everything = content_of(directory)

    second = task_of(tmp_path, frozen, 0, attempt="2")
    fill(second)
    remove_unchanged(first)
    assert content_of(directory) == everything
    remove_unchanged(second)
    assert content_of(directory) == ["aside/x", "best ->", "edited", "needed", "swapped ->"]
    assert (tmp_path / "swapped/x").read_text() == "old"
    fill(task_of(tmp_path, frozen, 0, attempt="3"))
    assert content_of(directory) == everything


def test_outputs_pass_through_a_sweep_and_only_different_files_collide(tmp_path):
    first, _ = snapshot_of(tmp_path, "private = true")
    write(first, {"out/base": "base"})
    frozen, _ = snapshot_of(tmp_path, "private = true", completions=2)
    for index in range(2):
        task = task_of(tmp_path, frozen, index)
        take_outputs(str(tmp_path), Snapshot(directory=task.directory, after=(str(first),), has_task_directories=True))
        fill(task)
        assert Path(task.directory, "out/base").read_text() == "base"
        write(Path(task.directory), {"out/vocabulary": "same", "out/model": str(index), f"out/{index}": ""})
        remove_unchanged(task)
        assert "out/base" not in content_of(task.directory)

    last, _ = snapshot_of(tmp_path, "private = true")
    taken = take_outputs(str(tmp_path), Snapshot(directory=str(last), after=(str(frozen),)))
    assert (taken.collided, content_of(last)) == (["out/model"], ["out/0", "out/1", "out/base", "out/vocabulary"])
    last, _ = snapshot_of(tmp_path, "private = true")
    take_outputs(str(tmp_path), Snapshot(directory=str(last), after=(task.directory,)))
    assert content_of(last) == ["out/1", "out/base", "out/model", "out/vocabulary"]


def test_a_relative_path_into_an_earlier_snapshot_means_that_snapshot(tmp_path):
    settings = "private = true"
    earlier, _ = snapshot_of(tmp_path, settings)
    write(earlier, {"out/ckpt.pt": ""})
    path = str((earlier / "out/ckpt.pt").relative_to(tmp_path))
    _, prepared = snapshot_of(tmp_path, settings, "train", path, f"--resume=./{path}", "./out/ckpt.pt")
    assert prepared.spec.argv == ("train", f"{tmp_path}/{path}", f"--resume={tmp_path}/{path}", "./out/ckpt.pt")


@pytest.mark.parametrize("completions", [None, 1])
def test_outputs_pass_through_a_rerun_that_never_started(tmp_path, completions):
    first, second, third = (str(snapshot_of(tmp_path, "private = true", completions=completions)[0]) for _ in range(3))
    record_continuation(second, first)
    record_continuation(third, second)

    def start(snapshot, *after):
        wanted = Snapshot(directory=snapshot, after=after, has_task_directories=bool(completions))
        take_outputs(str(tmp_path), wanted)
        if completions is None:
            return Path(snapshot)
        fill(task := task_of(tmp_path, snapshot, 0))
        return Path(task.directory)

    write(start(first), {"checkpoint": "step 900"})
    assert (start(third, second) / "checkpoint").read_text() == "step 900"


def test_a_directory_that_a_full_disk_has_cut_short_is_removed(tmp_path, monkeypatch):
    def copy_half(source, target):
        Path(target).write_text("half")
        raise OSError(errno.ENOSPC, "No space left on device")

    task = task_of(tmp_path, snapshot_of(tmp_path, "private = true", completions=2)[0], 0)
    monkeypatch.setattr(task_directories, "copy_file", copy_half)
    with pytest.raises(OSError, match="No space"):
        fill(task)
    assert not os.path.exists(task.directory)
