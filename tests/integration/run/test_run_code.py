"""A job from `gpulayer run` names its code, says when that has changed, and can run in a snapshot."""

import json
import os
from pathlib import Path

import pytest

import gpulayer as gl
from tests.integration.run.repository import PYTHON, blocker, commit, ended, git, write

pytestmark = pytest.mark.shared_daemon

TRAIN = """\
import os, subprocess, sys
import model
os.makedirs("out", exist_ok=True)
head = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
with open("out/result", "w") as file:
    print(model.NAME, sys.argv[1], os.environ.get("LR"), open("data/train.bin").read(), head, file=file)
"""


@pytest.fixture
def first_commit(project):
    write(project.directory, {"data/train.bin": "tokens", "out/result": "old"})
    files = {"train.py": TRAIN, "model.py": "NAME = 'first'", ".gitignore": "*.bin\nout/\n__pycache__/\ngo\n"}
    return commit(project.directory, files | {"pyproject.toml": "[tool.gpulayer]\noutputs = []\n"})


def result_of(status):
    return Path(status["workdir"], "out/result").read_text().split()


def test_an_edit_while_queued_is_named_everywhere_and_does_not_reach_a_snapshot(project, first_commit):
    after = blocker(project)
    code, output, errors = project.run("--detach", "--current-code", *after, PYTHON, "train.py", "plain")
    assert code == 0
    plain = output.decode().strip()
    after = ("--after", plain)
    code, output, errors = project.run(
        "--detach", "--link", "data/*", *after, PYTHON, f"{project.directory}/train.py", "a"
    )
    assert "also for writing: data/train.bin\n" in errors
    assert "a cache): out/\n" in errors
    frozen = output.decode().strip()
    reader = project.queue("--snapshot", "--after", plain, "grep", "plain", "out/result")
    second_commit = commit(project.directory, {"model.py": "NAME = 'second'"})
    project.go()

    status, said = ended(project, plain)
    warning = "warning: the code has changed since the submit: model.py"
    assert warning in said
    assert warning in project.cli("job", "logs", plain)[1].decode().splitlines()[0]
    assert warning in project.cli("job", "status", plain)[1].decode()
    assert (status["git"], status["origin"]["code"]["program"]) == ({"commit": first_commit, "dirty": False}, PYTHON)
    assert result_of(status) == ["second", "plain", "None", "tokens", second_commit]

    assert result_of(ended(project, reader)[0]) == result_of(status)

    status, said = ended(project, frozen)
    assert (status["warnings"], said) == ([], "")
    assert result_of(status) == ["first", "a", "None", "tokens", first_commit]
    assert project.cli("job", "cp", f"{frozen}:out/result", "-")[1].split()[:2] == [b"first", b"a"]
    listed = {line.split()[1]: line for line in project.cli("job", "list", "--all")[1].decode().splitlines()}
    assert ["[code changed]" in listed[job] for job in (plain, frozen)] == [True, False]
    assert git(project.directory, "status", "--porcelain") == ""


def test_a_snapshot_is_repeated_followed_and_pruned(project, first_commit):
    secrets = {"HF_TOKEN": "s3cret", "DB": "postgres://me:s3cret@db/x"}
    train = project.queue("--snapshot", PYTHON, "train.py", "a", env={"LR": "0.01", **secrets})
    script = "cat out/result > seen; echo overwritten > out/result"
    code, output, errors = project.run("--after", train, "sh", "-c", f"{script}; cat seen")
    assert (code, output.split()[:3]) == (0, [b"first", b"a", b"0.01"])
    assert "the job gets a snapshot, because it runs after" in errors
    assert project.run("--after", train, "cat", f"{project.directory}/out/result")[1].startswith(b"first")
    first = ended(project, train)[0]
    recorded = Path(project.env["XDG_CONFIG_HOME"], "gpulayer/runs")
    assert (recorded / f"{train}.json").stat().st_mode & 0o777 == 0o600
    assert "s3cret" not in (recorded / f"{train}.json").read_text()

    second_commit = commit(project.directory, {"model.py": "NAME = 'second'"})
    _, output, errors = project.cli("job", "rerun", "--detach", train)
    assert f"gpulayer job rerun {train} --current-code" in errors
    assert "this shell lacks DB, HF_TOKEN" in errors
    again = ended(project, output.decode().strip())[0]
    today = ended(project, project.cli("job", "rerun", "--detach", "--current-code", train)[1].decode().strip())[0]
    assert result_of(first) == result_of(again) == ["first", "a", "0.01", "tokens", first_commit]
    assert result_of(today) == ["second", "a", "0.01", "tokens", second_commit]
    assert len({each["workdir"] for each in (first, again, today)}) == 3

    assert "without --free, this keeps 1 snapshot" in project.cli("job", "prune", today["id"])[2]
    assert project.cli("job", "prune", "--free", again["id"])[0] == 0
    assert [os.path.exists(each["workdir"]) for each in (first, again, today)] == [True, False, True]
    assert not (recorded / f"{again['id']}.json").exists()
    assert (project.directory / "data/train.bin").read_text() == "tokens"
    assert (project.directory / "out/result").read_text() == "old"


def test_a_rerun_names_what_differs_and_prints_the_command_that_repeats_the_job(project):
    write(project.directory, {"bin/show": "#!/bin/sh\necho $LR $API_KEY\n"})
    (project.directory / "bin/show").chmod(0o755)
    path = {"PATH": f"{project.directory}/bin:{project.env['PATH']}"}
    job = project.queue("show", env={"LR": "0.01", "API_KEY": "old", "SSH_AUTH_SOCK": "/a", **path})
    ended(project, job)
    repeat = f"gpulayer job rerun {job} --recorded-variables"
    assert repeat in project.cli("job", "rerun", job)[2]
    code, output, errors = project.cli("job", "rerun", job, env={"API_KEY": "new", "SEED": "1", **path})
    assert (code, output) == (0, b"new\n")
    assert "which differ: LR (now unset), SEED (new)\n" in errors
    assert "where they differ: API_KEY\n" in errors
    assert repeat in errors
    code, output, errors = project.cli(*repeat.split()[1:], env={"API_KEY": "new", "LR": "5"})
    assert (code, output) == (0, b"0.01 new\n")
    assert "and not this shell's, which differ: LR (changed)" in errors


@pytest.mark.full
def test_a_project_makes_snapshots_its_default_also_in_a_subdirectory_and_from_python(project, monkeypatch):
    settings = '[tool.gpulayer]\nsnapshot = true\noutputs = ["results"]\n'
    write(project.directory, {"tools/results/old": "", "out/kept": "", "../outside": "beside"})
    commit(project.directory, {"pyproject.toml": settings, ".gitignore": "out\nresults\n", "tools/a.sh": ""})
    project.directory /= "tools"
    code, output, _ = project.run("sh", "-c", "pwd; ls result?; ls ../out; cat ../../outside")
    assert (code, output.split()[1:]) == (0, [b"kept", b"beside"])
    assert Path(output.split()[0].decode()).match(".gpulayer/runs/*/tools")
    assert project.run("--no-snapshot", "pwd")[1] == bytes(project.directory) + b"\n"
    monkeypatch.chdir(project.directory)
    monkeypatch.setenv("XDG_CONFIG_HOME", project.env["XDG_CONFIG_HOME"])
    with project.daemon.client() as client:
        job = client.run(gl.batch(["true"]))
        snapshot = job.wait()["origin"]["code"]["snapshot"]
        assert os.path.isdir(snapshot)
        client.prune(job.id, free=True)
    assert not os.path.exists(snapshot)


@pytest.mark.full
def test_a_sweep_outside_git_names_the_tasks_that_ran_other_code(project):
    write(project.directory, {"a.sh": 'test "$GPULAYER_INDEX" != 1 || echo >> a.sh\n'})
    status, said = ended(
        project, project.queue("--completions", "4", "--parallelism", "1", "--current-code", "sh", "a.sh")
    )
    assert "the code has changed since the submit: a.sh (tasks 2-3)" in said
    assert status["origin"]["code"]["basis"] == "files"


@pytest.mark.full
def test_a_slow_repository_is_recorded_as_unknown_and_the_job_runs(project, first_commit):
    write(project.directory, {"slow/git": "#!/bin/sh\nexec sleep 60\n"})
    (project.directory / "slow/git").chmod(0o755)
    path = {"PATH": f"{project.directory}/slow:{project.env['PATH']}"}
    code, output, errors = project.run("--detach", "--json", "true", env=path)
    assert code == 0
    assert "recorded as unknown" in errors
    assert ended(project, json.loads(output)["id"])[0]["origin"]["code"]["basis"] == "unknown"


@pytest.mark.full
def test_a_snapshot_stays_while_a_job_that_it_has_started_is_listed(project, first_commit):
    inner = [PYTHON, "-m", "gpulayer", "run", "--gpus", "0", "--snapshot", "--name", "inner", "true"]
    assert project.run("--snapshot", "--name", "outer", *inner)[0] == 0
    assert project.cli("job", "prune", "--free", "outer")[0] == 0
    assert os.path.isdir(ended(project, "inner")[0]["workdir"])


@pytest.mark.full
def test_a_rerun_says_that_it_follows_a_later_training(project, first_commit):
    train = project.queue("--snapshot", "true")  # both jobs get the same name
    score = project.queue("--after", train, "true")
    ended(project, score)
    assert "later runs" not in project.cli("job", "rerun", score)[2]
    later = project.cli("job", "rerun", "--detach", train)[1].decode().strip()
    assert f"the earlier job followed: {later}\n" in project.cli("job", "rerun", score)[2]


def test_a_refused_submit_leaves_no_snapshot(project, first_commit):
    assert project.run("--snapshot", "--after", "nothing", "true")[0] == 125
    assert [each for each in (project.directory / ".gpulayer/runs").iterdir() if each.is_dir()] == []


def test_a_snapshot_does_not_overwrite_the_projects_weights(project):
    files = {".gitignore": "*.pt\nmodels", "model.pt": "mine", "models/best.pt": "mine"}
    write(
        project.directory, files | {"train.sh": "printf $1 | tee model.pt models/best.pt", "score.sh": "cat model.pt"}
    )
    for name in ("one", "two"):
        code = project.run("--snapshot", "--name", name, "sh", "train.sh", name)[0]
        assert (code, (project.directory / "model.pt").read_text()) == (0, "mine")
        assert (project.directory / "models/best.pt").read_text() == "mine"
    assert project.run("--after", "one", "sh", "score.sh")[:2] == (0, b"one")


def test_a_snapshot_gets_the_weights_of_a_training_that_it_follows_and_is_warned_about_any_other(project):
    files = {".gitignore": "model.pt", "model.pt": "old", "small.pt": "old", "go": ""}
    write(project.directory, files | {"tune.sh": "cat *.pt; echo; printf tuned > model.pt"})
    train = "until test -s go; do sleep 0.05; done; mkdir new; echo > new/tokens; "
    train += "printf newer | tee first.pt model.pt small.pt"
    project.queue("--name", "train", "sh", "-c", train)
    following = project.queue("--snapshot", "--after", "train", "sh", "tune.sh")
    project.daemon.batch(
        ["sh", "-c", f"until grep -q newer {project.directory}/small.pt; do sleep 0.05; done"], name="b"
    )
    queued = project.queue("--snapshot", "--after", "b", "sh", "tune.sh")
    (project.directory / "go").write_text("now")

    assert project.daemon.wait_ended(following)["warnings"] == []
    assert Path(project.daemon.wait_ended(following)["workdir"], "new/tokens").exists()
    assert project.daemon.output(following) == ["newer" * 3]
    [warning] = project.daemon.wait_ended(queued)["warnings"]
    assert warning["code"] == "input_changed"
    assert "model.pt, small.pt" in warning["text"]
    assert project.daemon.output(queued)[-1] == "oldold"
    assert (project.directory / "model.pt").read_text() == "newer"

    assert project.cli("job", "rerun", following)[:2] == (0, b"newer" * 3 + b"\n")
    (project.directory / "model.pt").write_text("of another job")
    assert "after the earlier job had ended: model.pt\n" in project.cli("job", "rerun", following)[2]


def test_weights_that_a_job_has_saved_are_neither_changed_code_nor_the_start_of_its_rerun(project):
    write(project.directory, {"model.pt": "base", "train.sh": "cat model.pt; echo; printf +step >> model.pt"})
    sweep = project.queue("--snapshot", "--completions", "2", "--parallelism", "1", "sh", "train.sh")
    codes = [warning["code"] for warning in project.daemon.wait_ended(sweep)["warnings"]]
    assert codes == []

    assert project.run("--snapshot", "--name", "once", "sh", "train.sh")[:2] == (0, b"base\n")
    (project.directory / "model.pt").write_text("newer")
    code, output, errors = project.cli("job", "rerun", "once")
    assert (code, output) == (0, b"newer\n")
    assert "not as they were at the first submit: model.pt" in errors
    assert "older copies" not in errors
