"""The code of a snapshot comes back to the project, and nothing else of the project changes."""

import json
import os
import re
import shutil
import subprocess

import pytest

import gpulayer as gl
from tests.integration.run.repository import PYTHON, blocker, commit, declare_as_advised, ended, git, write

pytestmark = pytest.mark.shared_daemon


@pytest.fixture
def trial(project):
    """Run an edit of model.py in a snapshot, and undo the edit. Return the job's status."""
    write(project.directory, {"data/train.bin": "tokens"})
    commit(project.directory, {"model.py": "WIDTH = 1\n", ".gitignore": "data/\nout/\n"})
    write(project.directory, {"model.py": "WIDTH = 2\n"})
    job = project.queue("--link", "data", "sh", "-c", "mkdir -p out; cp model.py out/weights")
    git(project.directory, "checkout", "model.py")
    return ended(project, job)[0]


def test_a_copied_directory_does_not_replace_an_older_local_file(project, trial):
    write(project.directory, {"out/weights": "baseline"})
    os.utime(project.directory / "out/weights", (1, 1))
    code, _, errors = project.cli("job", "cp", f"{trial['id']}:out", ".")
    assert (code, (project.directory / "out/weights").read_text()) == (5, "baseline")
    assert f"files that differ: '{project.directory}/out/weights'\n" in errors


def test_a_commit_in_a_snapshot_is_merged_without_its_links(project, trial):
    git(project.directory, "merge", commit(project.directory / trial["workdir"], {}))
    assert (project.directory / "model.py").read_text() == "WIDTH = 2\n"
    assert (project.directory / "data/train.bin").read_text() == "tokens"


def test_a_copy_of_a_whole_snapshot_leaves_the_repository_and_the_data(project, trial):
    code, _, errors = project.cli("job", "cp", "--overwrite", f"{trial['id']}:.", ".")
    assert code == 0, errors
    assert git(project.directory, "status", "--short", "--branch") == "## main\n M model.py"
    assert not (project.directory / ".gpulayer/snapshot.json").exists()
    assert (project.directory / "data/train.bin").read_text() == "tokens"


def test_the_patch_of_a_trial_is_applied_and_warns_where_git_would_skip_it(project, trial):
    code, patch, errors = project.cli("job", "diff", trial["name"])
    assert (code, errors) == (0, "")
    subprocess.run(["git", "apply"], input=patch, cwd=project.directory, check=True)
    assert (project.directory / "model.py").read_text() == "WIDTH = 2\n"
    with project.daemon.client() as client:
        assert client.job(trial["id"]).diff()["patch"] == patch.decode()

    write(project.directory, {"tools/new.py": ""})
    later = project.queue("--snapshot", "true")
    project.directory /= "tools"
    assert "warning: git apply skips the files outside this directory" in project.cli("job", "diff", later)[2]
    assert json.loads(project.cli("job", "diff", "--json", trial["id"], later)[1])["deleted"] == ["tools/new.py"]
    assert "has no snapshot" in project.cli("job", "diff", project.queue("true"))[2]


@pytest.mark.full
def test_the_code_of_a_commit_that_git_has_deleted_comes_back_as_a_copy(project, trial):
    git(project.directory, "commit", "--amend", "--message", "squashed")
    git(project.directory, "reflog", "expire", "--expire=now", "--all")
    git(project.directory, "gc", "--prune=now")
    later = project.queue("--snapshot", "true")
    for pair in ((trial["id"], "."), (later, trial["id"])):
        code, patch, errors = project.cli("job", "diff", *pair)
        assert (code, patch) == (5, b"")
        assert "the repository no longer has the commit" in errors
        assert f"gpulayer job cp {trial['id']}:. NEW_DIRECTORY" in errors
    assert project.cli("job", "cp", f"{trial['id']}:.", "old-code")[0] == 0
    assert (project.directory / "old-code/model.py").read_text() == "WIDTH = 2\n"


def test_an_evaluation_is_warned_of_other_code_and_can_ask_for_the_trials(project, trial):
    write(project.directory, {"evaluate.sh": "cat model.py out/weights"})
    code, output, errors = project.run("--after", trial["name"], "sh", "evaluate.sh")
    assert (code, output) == (0, b"WIDTH = 1\nWIDTH = 2\n")
    assert f"warning: its code differs from that of {trial['name']}: model.py\n  add --same-code" in errors

    code, output, errors = project.run("--after", trial["name"], "--same-code", "sh", "evaluate.sh")
    assert (code, output) == (0, b"WIDTH = 2\nWIDTH = 2\n")
    assert "warning" not in errors
    write(project.directory, {"model.py": "WIDTH = 2\n"})
    assert "warning" not in project.run("--after", trial["name"], "true")[2]


def test_one_task_of_a_sweep_is_evaluated_and_repeated_with_another_seed(project):
    train = "test $GPULAYER_INDEX = 1 || exit 1; mkdir -p out; echo $(cat width) $GPULAYER_INDEX $LR $1 > out/w"
    commit(project.directory, {"train.sh": train, "width": "2", ".gitignore": "out/\n"})
    sweep = ("--name", "grid", "--private-copy", "--completions", "2")
    project.queue(*sweep, "sh", "train.sh", "seed0", env={"LR": "0.1"})
    write(project.directory, {"width": "3"})

    assert project.run("--after", "grid.1", "--same-code", "cat", "width", "out/w")[:2] == (0, b"22 1 0.1 seed0\n")
    assert "task 0 did not succeed" in project.run("--after", "grid.0", "true")[2]
    code, _, errors = project.cli("job", "rerun", "grid.1", "--", "sh", "train.sh", "seed1")
    assert code == 0, errors
    assert "rerunning grid.1 as grid-task1\n" in errors
    assert project.cli("job", "rerun", "grid.1")[0] == 0
    weights = [project.cli("job", "cp", f"{job}.1:out/w", "-")[1] for job in ("grid", "grid-task1", "grid-task1-2")]
    assert weights == [b"2 1 0.1 seed0\n", b"2 1 0.1 seed1\n", b"2 1 0.1 seed0\n"]


@pytest.mark.full
def test_a_job_in_the_project_is_repeated_with_another_command_in_a_snapshot(project):
    commit(project.directory, {"train.sh": "mkdir -p out; echo $1 > out/w", ".gitignore": "out/\n"})
    write(project.directory, {"notes.txt": ""})
    assert project.run("--name", "plain", "sh", "train.sh", "first")[0] == 0
    rerun = ("job", "rerun", "plain", "--", "sh", f"{project.directory}/train.sh", "second")
    code, _, errors = project.cli(*rerun)
    assert (code != 0, "a program may resume: out/" in errors) == (True, True), errors
    declare_as_advised(errors)
    assert project.cli(*rerun)[0] == 0
    assert [project.cli("job", "cp", f"{job}:out/w", "-")[1] for job in ("plain", "plain-rerun")] == [
        b"first\n",
        b"second\n",
    ]
    code, _, errors = project.cli("job", "rerun", "plain", "--", "sh", "-c", "test ! -e ou?/w")
    assert (code, "may resume" in errors) == (0, False), errors


def test_a_new_command_gets_the_files_that_it_names_and_the_frozen_code_lacks(project, trial):
    write(project.directory, {"tools/show": '#!/bin/sh\ncat "$@"'})
    (project.directory / "tools/show").chmod(0o755)
    earlier_weights = f"{trial['workdir']}/out/weights"
    code, output, errors = project.cli("job", "rerun", trial["id"], "--", "tools/show", "model.py", earlier_weights)
    assert (code, output) == (0, b"WIDTH = 2\nWIDTH = 2\n"), errors
    assert "note: it has the earlier job's version of model.py" in errors
    current = project.cli("job", "rerun", trial["id"], "--current-code", "--", "cat", "model.py")
    assert current[:2] == (0, b"WIDTH = 1\n")


def test_python_is_warned_of_other_code_and_can_ask_for_the_trials(project, trial, monkeypatch):
    monkeypatch.chdir(project.directory)
    monkeypatch.setenv("XDG_CONFIG_HOME", project.env["XDG_CONFIG_HOME"])
    request = gl.batch(["cmp", "model.py", "out/weights"], after=trial["id"])
    with project.daemon.client() as client:
        with pytest.warns(UserWarning, match="model.py .same_code=True"):
            assert client.run(request).wait()["state"] == "failed"
        assert client.run(request, same_code=True).wait()["state"] == "succeeded"
        with pytest.raises(gl.InvalidRequest, match="takes the code of an earlier job"):
            client.run(gl.batch(["true"]), same_code=True)


def test_a_task_keeps_its_code_when_the_failed_tasks_are_rerun_with_other_code(project):
    commit(project.directory, {"train.sh": ""})
    write(project.directory, {"train.sh": "exit $GPULAYER_INDEX\n"})
    assert project.run("--name", "mixed", "--private-copy", "--completions", "2", "sh", "train.sh")[0] == 1
    write(project.directory, {"train.sh": "echo fixed\n"})
    assert project.cli("job", "rerun", "mixed", "--failed", "--current-code")[0] == 0

    assert [b"fixed" in project.cli("job", "diff", f"mixed.{task}")[1] for task in (0, 1)] == [False, True]
    assert "no task 2" in project.cli("job", "diff", "mixed.2")[2]
    assert project.run("--after", "mixed.0", "--same-code", "cat", "train.sh")[1] == b"exit $GPULAYER_INDEX\n"
    assert project.cli("job", "rerun", "mixed.0", "--", "grep", "-q", "exit", "train.sh")[0] == 0


def as_printed(project, line):
    """Run a line in the user's shell, and return its exit code and its standard error."""
    script = f'set -o pipefail; gpulayer() {{ {PYTHON} -m gpulayer "$@"; }}; {line}'
    identity = {f"GIT_{who}_{what}": "test" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}
    env = project.env | identity
    done = subprocess.run(["bash", "-c", script], cwd=project.directory, env=env, capture_output=True, text=True)
    return done.returncode, done.stderr


def test_the_code_of_a_trial_comes_back_after_a_commit_and_over_later_edits(project):
    root = project.directory
    commit(root, {"model.py": "WIDTH = 1\n", "train.py": "LR = 1\n", "kept.py": ""})
    code = {"model.py": "WIDTH = 2\n", "train.py": "LR = 1\n", "kept.py": "", "new.py": "new\n", "same.py": "same\n"}
    write(root, code)
    best = project.queue("--snapshot", "true")
    write(root, {"train.py": "LR = 9\n", "later.py": "later\n"})
    git(root, "add", "train.py", "later.py")
    git(root, "commit", "-m", "Later")
    write(root, {"model.py": "WIDTH = 3\n", "new.py": "newer\n", "a [1].py": "mine\n", "notes.txt": "mine\n"})

    [advice] = re.findall(r"gpulayer job diff .*", project.cli("job", "diff", best)[2])
    exit_code, errors = as_printed(project, advice)
    assert (exit_code != 0, (root / "train.py").read_text()) == (True, "LR = 9\n")
    [stash] = re.findall(r"git stash push -u -- .*", errors)
    assert as_printed(project, stash)[0] == 0
    stashed = git(root, "stash", "show", "--include-untracked", "--name-only")
    assert stashed.splitlines() == ["a [1].py", "model.py", "new.py"]

    assert as_printed(project, advice) == (0, "")
    assert {path.name: path.read_text() for path in root.glob("*.*") if path.is_file()} == code | {
        "notes.txt": "mine\n"
    }
    assert project.cli("job", "diff", best, ".")[:2] == (0, b"")


@pytest.mark.parametrize(
    "kind", ["safecrlf", *(pytest.param(each, marks=pytest.mark.full) for each in ("reftable", "git-crypt"))]
)
def test_the_code_comes_back_in_an_unusual_repository(project, kind, monkeypatch):
    root = project.directory
    if kind == "reftable":
        if not os.path.exists(newer := os.environ.get("GPULAYER_TEST_GIT", "")):
            pytest.skip("needs Git 2.45")
        project.env["PATH"] = f"{os.path.dirname(newer)}:{project.env['PATH']}"
        monkeypatch.setenv("PATH", project.env["PATH"])
        git(root, "init", "--ref-format=reftable")
    if kind == "git-crypt":
        if not shutil.which("git-crypt"):
            pytest.skip("needs git-crypt")
        commit(root, {".gitattributes": "model.py filter=git-crypt diff=git-crypt\n"})
        git(root, "crypt", "init")
    head = commit(root, {"model.py": "WIDTH = 1\n"})
    if kind == "safecrlf":
        git(root, "config", "core.autocrlf", "input")
        git(root, "config", "core.safecrlf", "true")
    (root / "model.py").write_bytes(b"WIDTH = 2\r\n")
    name = f"in-{kind}"
    assert project.run("--snapshot", "--name", name, "git", "rev-parse", "HEAD")[:2] == (0, f"{head}\n".encode())

    for base in ("", "."):
        write(root, {"model.py": "WIDTH = 1\n"})
        exit_code, errors = as_printed(project, f"gpulayer job diff {name} {base} | git apply")
        assert (exit_code, (root / "model.py").read_text()) == (0, "WIDTH = 2\n"), errors


def test_several_queued_jobs_are_held_and_released_at_once(project):
    after = blocker(project)
    jobs = [project.queue(*after, "true") for _ in range(2)]
    held = json.loads(project.cli("job", "hold", "--json", *jobs)[1])
    assert [each["id"] for each in held] == jobs
    project.go()
    assert project.cli("job", "release", jobs[0], "no-such-job", jobs[1])[0] == 4
    assert [ended(project, job)[0]["state"] for job in jobs] == ["succeeded"] * 2
