"""A project declares what its jobs share, and each task of its sweeps works in a directory of its own."""

import json
import os
from pathlib import Path

import pytest

from tests.integration.run.repository import PYTHON, commit, declare_as_advised, ended, write

pytestmark = pytest.mark.shared_daemon

SETTINGS = '[tool.gpulayer]\nprivate = true\nlinks = ["data"]\noutputs = ["out*"]\n'
TRAIN = """\
import os, sys
task = os.environ["GPULAYER_INDEX"]
earlier = open("best.bin").read()
for path in ("best.bin", "out/model.pt", f"out/{task}.json", sys.argv[1], os.environ["LOG"]):
    with open(path, "w") as file:
        file.write(f"{earlier} {open('data/rows').read()} {task}")
"""


def files_in(directory):
    found = (path for path in Path(directory).rglob("*") if path.is_file() and not path.is_symlink())
    return sorted(name for path in found if not (name := str(path.relative_to(directory))).startswith(".g"))


def test_each_task_of_a_private_sweep_has_its_own_files(project):
    root = project.directory
    commit(root, {"pyproject.toml": SETTINGS, "train.py": TRAIN, ".gitignore": "*.bin\ndata/\nout/\n"})
    write(root, {"data/rows": "rows", "best.bin": "old", "out/model.pt": "old"})
    before = files_in(root)
    command = ("--name", "grid", "--completions", "3", PYTHON, "train.py", f"{root}/scores")
    code, output, errors = project.run("--detach", *command, env={"LOG": f"{root}/log"})
    assert code == 0, errors
    assert "also for writing: data/\n  copied, so" in errors
    assert "a cache): best.bin\n" in errors
    assert "give gpulayer run: --copy-output out\n" in errors
    grid = output.decode().strip()
    status, said = ended(project, grid)
    assert (status["warnings"], said) == ([], "")
    assert (files_in(root), (root / "best.bin").read_text()) == (before, "old")

    assert project.cli("job", "cp", "grid.1:out/model.pt", "-")[1] == b"old rows 1"
    collected = root.parent / "collected"
    assert project.cli("job", "cp", "grid.*:best.bin", str(collected))[0] == 0
    assert [(collected / f"{task}/best.bin").read_text()[-1] for task in range(3)] == ["0", "1", "2"]
    task = Path(status["workdir"]).with_name("task-2")
    assert files_in(task) == ["best.bin", "log", "out/2.json", "out/model.pt", "scores"]
    assert (
        "task-0 for task 0, and so on\nleft out of its snapshot: out/\n"
        in project.cli("job", "status", grid)[1].decode()
    )

    code, output, errors = project.run("--after", "grid", "ls", "out")
    assert (code != 0, output) == (True, b"")
    assert "several tasks of grid have written out/model.pt" in errors
    assert "with --after grid:out," in errors
    assert "job rerun" not in errors
    code, output, errors = project.run("--after", "grid:out", "sh", "-c", "cat $GPULAYER_INPUTS/grid/1/out/model.pt")
    assert (code, output, "warning" in errors) == (0, b"old rows 1", False)


def test_options_declare_the_same_and_hold_for_followers_and_reruns(project):
    root = project.directory / "repository"
    commit(root, {".gitignore": "saves/\n"})
    write(root, {"saves/adapter": "old", "../sets/a": "A"})
    script = "cat ../sets/a saves/adapter; echo -n new > saves/adapter"
    options = ("--workdir", str(root), "--private-copy", "--link", "../sets", "--outputs", "logs")
    first = project.queue(*options, "sh", "-c", script)
    snapshot = ended(project, first)[0]["workdir"]
    assert project.run("--workdir", str(root), "--after", first, "sh", "-c", script)[:2] == (0, b"Anew")
    assert project.cli("job", "rerun", first)[:2] == (0, b"Aold")
    assert project.cli("job", "rerun", "--current-code", first)[:2] == (0, b"Aold")
    assert (root / "saves/adapter").read_text() == "old"

    listed = json.loads(project.cli("job", "list", "--all", "--json")[1])
    assert len(list(root.glob(".gpulayer/runs/[!.]*"))) == 4
    own = [job["id"] for job in listed if str(root) in project.cli("job", "status", job["id"])[1].decode()]
    assert project.cli("job", "prune", "--free", *own)[0] == 0
    left = [path.name for path in root.glob(".gpulayer/runs/*/*")]
    assert left == ["sets"] * 4  # the declared link of each
    assert (os.path.exists(snapshot), (root / "../sets/a").read_text()) == (False, "A")


def test_a_refusal_has_a_declaration_that_works_also_for_a_rerun(project):
    root = project.directory
    commit(root, {".gitignore": "*.db\ndata/\nmodels/\n"})
    write(root, {"models/best.pt": "old"})
    job = project.queue("--snapshot", "sh", "-c", "echo new > models/best.pt; echo -n trial >> study.db")
    ended(project, job)
    write(root, {"study.db": "", "data/tokens.bin": ""})
    os.truncate(root / "data/tokens.bin", 2**31)
    code, _, errors = project.cli("job", "rerun", "--current-code", job)
    assert (code != 0, 'add links = ["data", "study.db"] to' in errors) == (True, True), errors
    declare_as_advised(errors)
    assert project.cli("job", "rerun", "--current-code", job)[0] == 0
    assert [(root / path).read_text() for path in ("models/best.pt", "study.db")] == ["old", "trial"]
    code, _, errors = project.run("--no-snapshot", "--link", "models", "true")
    assert (code, "the job is to have none" in errors) == (125, True)


def test_a_retry_of_a_task_finds_its_code_and_what_it_has_written(project):
    commit(project.directory, {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n", "src/code": "frozen "})
    script = "echo -n x >> tries; cat src/code tries; git status --short src; [ $(cat tries) = xx ]"
    job = project.queue("--completions", "1", "sh", "-c", script)
    assert project.cli("job", "wait", job)[0] == 1
    again = project.cli("job", "rerun", "--failed", "--detach", job)[1].decode().strip()
    assert ended(project, again)[0]["warnings"] == []
    assert project.cli("job", "logs", f"{again}.0")[1].splitlines()[1:-1] == [b"frozen xx"]


def test_a_path_of_an_ended_task_is_whole_although_its_unchanged_copies_are_removed(project, tmp_path):
    root = project.directory
    unchanged = {"model/config.json": "config", "model/vae/a/weights": "vae", "model/skipped/x": "", "src/a.py": "a"}
    commit(root, {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n", "model/gone": "", **unchanged})
    job = project.queue("--completions", "2", "sh", "-c", "echo $GPULAYER_INDEX > model/weights; rm model/gone")
    assert files_in(Path(ended(project, job)[0]["workdir"]).with_name("task-1")) == ["model/weights"]

    code, _, errors = project.cli("job", "cp", f"{job}.1:model", "--exclude", "skipped", str(tmp_path / "copy"))
    assert (code, "warning" in errors) == (0, False)
    assert files_in(tmp_path / "copy") == ["config.json", "vae/a/weights", "weights"]
    assert project.cli("job", "cp", f"{job}.1:src/a.py", "-")[:2] == (0, b"a")
    script = "cd $GPULAYER_INPUTS/*/1; cat src/a.py model/vae/a/weights model/weights"
    inputs = ("--after", f"{job}:src", "--after", f"{job}:model")
    assert project.run(*inputs, "sh", "-c", script)[:2] == (0, b"avae1\n")


def test_the_user_chooses_whether_large_weights_are_read_or_written(project):
    root = project.directory
    commit(root, {".gitignore": "data/\n"})
    write(root, {"data/a.pt": ""})
    os.truncate(root / "data/a.pt", 2**31)
    code, _, errors = project.run("--snapshot", "ls", "data")
    assert (code, "add outputs" in errors, "add links" in errors) == (125, False, False), errors
    assert 'links = ["data"] if jobs only read there, or outputs = ["/data"] if they save there' in errors
    assert project.run("--link", "data", "sh", "-c", "ls dat?")[:2] == (0, b"a.pt\n")
    assert project.run("--outputs", "/data", "sh", "-c", "cd dat?; echo new > a.pt")[0] == 0
    assert (root / "data/a.pt").stat().st_size == 2**31


@pytest.mark.parametrize("by_file", [False, True])
def test_an_absolute_path_to_a_result_is_redirected_only_if_the_job_is_called_private(project, by_file):
    root = project.directory
    commit(root, {"src/save.sh": 'echo -n new > "$1"', "models/README": ""})
    (root.parent / "alias").symlink_to(root)

    def run(*words, key="snapshot"):
        if by_file:
            write(root, {"pyproject.toml": f"[tool.gpulayer]\n{key} = true\n"})
        return project.run(*([] if by_file else ["--snapshot" if key == "snapshot" else "--private-copy"]), *words)

    save = ("sh", f"{root}/src/save.sh")
    for spelling in (root.parent / "alias", root):
        code, _, errors = run(*save, f"{spelling}/models/best.pt")
        assert (code, "--link" in errors, (root / ".gpulayer").exists()) == (125, True, False), errors
    assert run(*save, "models/best.pt", str(root), f"{root}/src", f"{root}-2/a")[0] == 0
    assert run(*save, f"{root}/models/best.pt", key="private")[0] == 0
    assert not (root / "models/best.pt").exists()
    assert run("--link", "models", *save, f"{root}/models/best.pt")[0] == 0
    assert (root / "models/best.pt").read_text() == "new"
