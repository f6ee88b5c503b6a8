"""A plain `run` does not start with other code than was submitted, unless its owner has said so."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.integration.daemon import wait_for
from tests.integration.run.repository import PYTHON, blocker, commit, ended, git, write
from tests.integration.running import UNTIL_GO

pytestmark = pytest.mark.shared_daemon

TRAIN = "import conf\nopen('result', 'w').write(conf.LR)\nprint(conf.LR)\n"
FILES = {"train.py": TRAIN, "conf.py": "LR = 'first'"}


def wait_held(project, job, cause="code"):
    project.daemon.wait_job(job, lambda status: status["held_for"] == cause)


def follow_hint(project, errors, before):
    """Type the command that an error or a note has printed after these words."""
    line = errors.partition(before)[2].splitlines()[0]
    return project.cli(*shlex.split(line.strip(" `").partition("`")[0])[1:])


@pytest.mark.parametrize("in_git", [True, pytest.param(False, marks=pytest.mark.full)])
def test_three_rates_queued_by_editing_one_file_give_three_results(project, in_git):
    (commit if in_git else write)(project.directory, FILES)
    after = blocker(project)
    jobs = []
    for rate in ("first", "second", "third"):
        write(project.directory, {"conf.py": f"LR = '{rate}'"})
        _, output, errors = project.run("--detach", *after, "--name", rate, PYTHON, "-B", "train.py")
        jobs.append(output.decode().strip())
    assert "held, because the code has changed since their submit" in errors
    if in_git:
        commit(project.directory, {})
    assert "  held: its code has changed since the submit: conf.py" in project.cli("job", "list")[1].decode()
    project.go()
    ended(project, after[1])
    assert follow_hint(project, errors, "note: `")[0] == 0

    statuses = [ended(project, job)[0] for job in jobs]
    assert [Path(each["workdir"], "result").read_text() for each in statuses] == ["first", "second", "third"]
    assert [each["warnings"] for each in statuses] == [[], [], []]
    assert (project.directory / "conf.py").read_text() == "LR = 'third'"
    if in_git:
        assert git(statuses[0]["workdir"], "rev-parse", "HEAD") == statuses[0]["git"]["commit"]


def test_a_retry_is_held_at_its_start_and_goes_on_when_the_edit_is_undone(project):
    script = "test -e tried && exit; touch tried; cp job.sh saved; echo '# edit' >> job.sh; exit 1\n"
    write(project.directory, {"job.sh": script})
    job = project.queue("--retries", "1", "sh", "job.sh")
    wait_held(project, job)
    assert "would lose its progress" in project.cli("job", "release", "--as-submitted", job)[2]
    write(project.directory, {"job.sh": script})
    assert ended(project, job)[0]["warnings"] == []


def test_a_sweep_stops_at_an_edit_and_a_release_runs_todays_code(project):
    write(project.directory, {"a.sh": "echo >> a.sh\n"})
    job = project.queue("--completions", "3", "--parallelism", "1", "sh", "a.sh")
    wait_held(project, job)
    assert b"--as-submitted" not in project.cli("job", "status", job)[1] + project.cli("job", "events", job)[1]
    errors = project.run("true")[2]
    assert ("held, because" in errors, "--as-submitted" in errors) == (True, False)
    assert "have already run in the project" in project.cli("job", "release", "--as-submitted", job)[2]
    assert project.cli("job", "release", job)[0] == 0
    assert "the code has changed since the submit: a.sh (tasks 1-2)" in ended(project, job)[1]


def test_what_an_earlier_job_has_written_holds_nothing_and_is_never_put_back(project):
    prep = "import os\nfor name in ('vocab.json', 'a.txt'): open(os.path.join('data', name), 'w').write('new')"
    train = "import conf, sys\nprint(conf.LR, open('data/vocab.json').read(), open(sys.argv[1]).read())"
    commit(
        project.directory, FILES | {"prep.py": prep, "train.py": train, "data/vocab.json": "old", "data/a.txt": "old"}
    )
    first = project.queue(*blocker(project), PYTHON, "prep.py")
    between = project.queue("--after", first, "true")
    job = project.queue("--after", between, PYTHON, "-B", "train.py", "data/a.txt")
    write(project.directory, {"conf.py": "LR = 'second'"})
    wait_held(project, job)
    assert [project.cli("job", "release", each)[0] for each in (first, between)] == [0, 0]
    project.go()
    ended(project, between)
    code, _, errors = project.cli("job", "release", "--as-submitted", job)
    assert code == 0, errors
    ended(project, job)
    assert b"first new new\n" in project.cli("job", "logs", job)[1]


WRITER = """
import os, sys
for path in sys.argv[1:] or ["seen.json", os.path.join("exp", "args.yaml"), os.path.join("gen", "k.py")]:
    print(os.getpid(), file=open(path, "a"))
"""
WRITTEN = dict.fromkeys(("table.csv", "seen.json", "exp/args.yaml", "gen/k.py"), "1\n")


@pytest.mark.parametrize(
    ("in_git", "options", "arguments"),
    [
        (False, ("--completions", "2", "--parallelism", "1"), ()),
        pytest.param(True, ("--completions", "2", "--parallelism", "1"), ("table.csv",), marks=pytest.mark.full),
        pytest.param(True, ("--retries", "1"), (), marks=pytest.mark.full),
    ],
)
def test_a_job_is_not_held_by_its_own_files(project, in_git, options, arguments):
    fails_once = "if not os.path.exists('tried'): sys.exit(open('tried', 'w').write('1'))" * ("--retries" in options)
    (commit if in_git else write)(project.directory, {"t.py": WRITER + fails_once, ".gitignore": "exp/\ngen/\n"})
    write(project.directory, WRITTEN)
    job = project.queue(*options, PYTHON, "t.py", *arguments)
    status = project.daemon.wait_job(job, lambda status: status["held_for"] or status["ended_at_utc"])
    assert (status["held_for"], status["state"]) == (None, "succeeded")


@pytest.mark.full
def test_a_follower_starts_with_the_files_of_its_predecessor(project):
    write(project.directory, WRITTEN | {"t.py": WRITER, "a.txt": "1"})
    prep = project.queue(*blocker(project), PYTHON, "t.py", "seen.json", "a.txt")
    job = project.queue("--after", prep, "cat", "a.txt")
    project.go()
    status = project.daemon.wait_job(job, lambda status: status["held_for"] or status["ended_at_utc"])
    assert (status["held_for"], status["warning_codes"]) == (None, ["code_changed"])


def test_a_snapshot_is_held_for_a_script_outside_its_project(project, tmp_path):
    write(tmp_path, {"tool.sh": "true"})
    job = project.queue("--snapshot", *blocker(project), "sh", str(tmp_path / "tool.sh"))
    write(tmp_path, {"tool.sh": "echo new"})
    project.go()
    wait_held(project, job)
    refusal = project.cli("job", "release", "--as-submitted", job)[2]
    assert follow_hint(project, refusal, "run today's code with ")[0] == 0
    assert ended(project, job)[0]["warning_codes"] == ["code_changed"]


@pytest.mark.full
def test_a_snapshot_names_a_tracked_file_that_its_predecessor_has_rewritten(project):
    commit(project.directory, {"vocab.json": "old"})
    prep = project.queue(*blocker(project), "sh", "-c", "echo new > vocab.json")
    job = project.queue("--snapshot", "--after", prep, "true")
    project.go()
    assert "have changed in the project: vocab.json" in ended(project, job)[1]


def test_a_sweep_whose_tasks_write_the_same_weights_is_held(project):
    job = project.queue("--completions", "4", "--parallelism", "1", "sh", "-c", "echo $GPULAYER_INDEX > model.pt")
    wait_held(project, job, "weights")
    assert (project.directory / "model.pt").read_text() == "1\n"
    assert project.cli("job", "release", job)[0] == 0
    assert ended(project, job)[0]["warning_codes"] == ["tasks_overwrite"]


@pytest.mark.full
def test_a_pattern_lifts_no_hold_of_a_person_and_current_code_is_never_held(project):
    write(project.directory, FILES)
    after = blocker(project)
    held, other = (project.queue(*after, "--name", name, PYTHON, "-B", "train.py") for name in ("lr-a", "lr-b"))
    welcoming = project.queue(*after, "--current-code", PYTHON, "-B", "train.py")
    assert project.cli("job", "hold", held)[0] == 0
    write(project.directory, {"conf.py": "LR = 'second'"})
    wait_held(project, other)
    assert [each["id"] for each in json.loads(project.cli("job", "release", "--json", "lr-*")[1])] == [other]
    project.go()
    for job in (other, welcoming):
        assert ended(project, job)[0]["warning_codes"] == ["code_changed"]
    assert project.cli("job", "release", held)[0] == 0
    wait_held(project, held)
    project.cli("job", "cancel", held)


@pytest.mark.full
def test_a_waiting_run_reports_its_hold_and_its_follower_moves_with_it(project):
    commit(project.directory, FILES | {".gitignore": "result\n", "result": "old"})
    after = blocker(project)
    waiting = project.start("run", *after, "--name", "fit", PYTHON, "-B", "train.py")
    wait_for(lambda: project.cli("job", "status", "fit")[0] == 0)
    follower = project.queue("--after", "fit", "--current-code", "cp", "result", "seen")
    (project.directory / "conf.py").unlink()
    assert any(b"its code has changed" in line for line in waiting.stderr)
    assert re.search(b"lift the hold.*job release --as-submitted fit", next(waiting.stderr))
    project.go()
    ended(project, after[1])
    code, _, errors = project.cli("job", "release", "--as-submitted", "fit")
    assert code == 0, errors
    assert (waiting.stdout.read(), waiting.wait()) == (b"first\n", 0)
    assert Path(ended(project, follower)[0]["workdir"], "seen").read_text() == "first"
    assert (project.directory / "result").read_text() == "old"


def test_a_rerun_does_not_overwrite_the_model_of_a_kept_job(project):
    write(project.directory, FILES)
    job = project.queue(PYTHON, "-B", "train.py")
    ended(project, job)
    assert "are not protected" in project.cli("job", "keep", job)[2]
    assert b"are not protected" in project.cli("job", "status", job)[1]
    write(project.directory, {"conf.py": "LR = 'second'"})
    code, _, errors = project.cli("job", "rerun", job)
    assert code != 0
    assert follow_hint(project, errors, "in a private copy: ")[:2] == (0, b"second\n")
    assert (project.directory / "result").read_text() == "first"
    project.cli("job", "keep", job, "--release")


def test_the_failed_tasks_of_a_sweep_continue_in_its_place_with_another_command(project):
    write(project.directory, {"t.sh": 'test "$GPULAYER_INDEX$1" != 1big && echo $1 > out-$GPULAYER_INDEX.txt'})
    assert project.run("--name", "seeds", "--completions", "2", "sh", "t.sh", "big")[0] != 0
    code, _, errors = project.cli("job", "rerun", "seeds", "--failed", "--", "sh", "t.sh", "small")
    assert code == 0, errors
    assert [(project.directory / f"out-{index}.txt").read_text() for index in (0, 1)] == ["big\n", "small\n"]
    assert project.cli("job", "cp", "seeds.1:out-1.txt", "-")[1] == b"small\n"


def test_another_experiment_resumes_from_a_checkpoint_only_on_request(project):
    write(project.directory, {"t.sh": "echo $1 >> ck/steps; cat ck/steps"})
    command = ("--checkpoint", "ck", "--name", "steps", "sh", "t.sh")
    assert project.run(*command, "a")[:2] == (0, b"a\n")
    code, _, errors = project.run(*command, "b")
    assert (code, "add --resume" in errors) == (125, True)
    assert project.run("--resume", *command, "b")[:2] == (0, b"a\nb\n")
    assert project.cli("job", "rerun", "steps", "--resume", "--", "sh", "t.sh", "c")[:2] == (0, b"a\nb\nc\n")


@pytest.mark.full
def test_a_checkpoint_is_refused_for_other_code_but_not_for_the_same_or_once_it_is_empty(project):
    commit(project.directory, {".gitignore": "ck/"})
    write(project.directory, {"t.sh": ". ./conf.sh; echo $LR > ck/config.json", "conf.sh": "LR=1"})
    command = ("--checkpoint", "ck", "sh", "t.sh")
    assert project.run(*command)[0] == 0
    commit(project.directory, {"README.md": "new"})
    assert project.run(*command)[0] == 0
    commit(project.directory, {"conf.sh": "LR=2"})
    assert "which has other code" in project.run(*command)[2]
    (project.directory / "ck/config.json").unlink()
    assert project.run(*command)[0] == 0


@pytest.mark.full
def test_an_attached_run_that_is_held_at_its_very_start_keeps_its_input(project):
    write(project.directory, {"a.sh": "cat"})
    project.queue("--name", "editor", "sh", "-c", f"{UNTIL_GO}; sed -i s/cat/rev/ a.sh")
    waiting = project.start("run", "--after", "editor", "--name", "reader", "sh", "a.sh", stdin=subprocess.PIPE)
    waiting.stdin.write(b"abc\n")
    waiting.stdin.close()
    wait_for(lambda: project.cli("job", "status", "reader")[0] == 0)
    project.go()
    wait_held(project, "reader")
    write(project.directory, {"a.sh": "cat"})
    assert (waiting.stdout.read(), waiting.wait()) == (b"abc\n", 0), waiting.stderr.read()


RESUMING = """
import conf, glob, os
print(conf.LR, "from", [open(path).read() for path in sorted(glob.glob("out/**/*.pt", recursive=True))])
os.makedirs(f"out/{conf.LR}", exist_ok=True)
open(f"out/{conf.LR}/last.pt", "w").write(conf.LR)
"""


@pytest.mark.parametrize(
    "declaration", ["", pytest.param("[tool.gpulayer]\noutputs = ['out']", marks=pytest.mark.full)]
)
def test_a_release_waits_for_its_predecessor_and_gets_no_results_of_another_experiment(project, declaration):
    files = {"train.py": RESUMING, ".gitignore": "out/", "pyproject.toml": declaration, "vocab.json": "old"}
    commit(project.directory, FILES | files)
    script = f"{UNTIL_GO}; mkdir out; printf base > out/base.pt; printf new > vocab.json"
    prep = project.queue("--current-code", "sh", "-c", script)
    first = project.queue("--after", prep, PYTHON, "-B", "train.py")
    write(project.directory, {"conf.py": "LR = 'second'"})
    second = project.queue("--after", prep, PYTHON, "-B", "train.py")
    code, _, refusal = project.cli("job", "release", "--as-submitted", first)
    assert code != 0
    project.go()
    assert follow_hint(project, refusal, "repeat this after ")[0] == 0
    ended(project, second)

    code, _, errors = project.cli("job", "release", "--as-submitted", first)
    assert (code, "it starts without out/" in errors, "gpulayer run" in errors) == (0, True, False), errors
    status = ended(project, first)[0]
    assert b"first from ['base']\n" in project.cli("job", "logs", first)[1]
    assert Path(status["workdir"], "vocab.json").read_text() == "new"
    assert not Path(status["workdir"], "out/second").exists()
    assert status["warnings"] == []


@pytest.mark.full
def test_a_release_gets_no_results_from_while_its_predecessor_waited(project):
    commit(project.directory, FILES | {"train.py": RESUMING, ".gitignore": "out/"})
    prep = project.queue("--current-code", "--begin", "+1h", "true")
    first = project.queue("--after-any", prep, PYTHON, "-B", "train.py")
    write(project.directory, {"conf.py": "LR = 'second'"})
    assert project.run(PYTHON, "-B", "train.py")[0] == 0
    wait_held(project, first)
    project.cli("job", "cancel", prep)
    project.cli("job", "wait", prep)
    assert project.cli("job", "release", "--as-submitted", first)[0] == 0
    ended(project, first)
    assert b"first from []\n" in project.cli("job", "logs", first)[1]


@pytest.mark.full
def test_a_release_does_not_resume_from_the_weights_of_a_later_job(project):
    commit(project.directory, FILES | {"train.py": RESUMING, ".gitignore": "out/\n.env", "note.txt": ""})
    before = project.queue("--current-code", "sh", "-c", UNTIL_GO)
    first = project.queue("--after", before, PYTHON, "-B", "train.py")
    write(project.directory, {"conf.py": "LR = 'second'"})
    wait_held(project, first)
    project.go()
    ended(project, before)
    write(project.directory, {".env": "A=1", "note.txt": ""})
    assert project.run(PYTHON, "-B", "train.py")[0] == 0
    assert project.cli("job", "release", "--as-submitted", first)[0] == 0
    workdir = Path(ended(project, first)[0]["workdir"])
    assert b"first from []\n" in project.cli("job", "logs", first)[1]
    assert [(workdir / name).exists() for name in (".env", "note.txt")] == [True, True]


@pytest.mark.full
def test_a_preempted_job_is_not_restarted_from_zero(project):
    script = f"test -e out/last.pt && exit; mkdir out; touch out/last.pt; {UNTIL_GO}; exit 1\n"
    write(project.directory, {"pyproject.toml": "[tool.gpulayer]\noutputs = ['out']", "c.sh": script})
    job = project.queue("--gpus", "2", "--preemptible", "sh", "c.sh")
    wait_for((project.directory / "out/last.pt").exists)
    write(project.directory, {"c.sh": f"{script}# edit"})
    assert project.run("--gpus", "2", "--priority", "90", "true")[0] == 0
    wait_held(project, job)
    assert b"--as-submitted" not in project.cli("job", "status", job)[1]
    refusal = project.cli("job", "release", "--as-submitted", job)[2]
    assert follow_hint(project, refusal, "run today's code with ")[0] == 0
    ended(project, job)


@pytest.mark.full
def test_a_job_that_has_run_takes_its_checkpoint_to_the_snapshot(project):
    write(project.directory, {"job.sh": "test -e ck/step && exit; echo 1 > ck/step; echo '# edit' >> job.sh; exit 1\n"})
    job = project.queue("--retries", "1", "--checkpoint", "ck", "sh", "job.sh")
    wait_held(project, job)
    assert follow_hint(project, project.cli("job", "status", job)[1].decode(), "today's code; or ")[0] == 0
    ended(project, job)


@pytest.mark.full
def test_a_job_that_is_held_at_its_very_start_can_run_as_submitted(project):
    write(project.directory, {"a.sh": "echo old"})
    editor = project.queue("sh", "-c", f"{UNTIL_GO}; sed -i s/old/new/ a.sh")
    job = project.queue("--after", editor, "sh", "a.sh")
    project.go()
    wait_held(project, job)
    assert b"--as-submitted" in project.cli("job", "events", job)[1]
    assert follow_hint(project, project.cli("job", "status", job)[1].decode(), "today's code; or ")[0] == 0
    ended(project, job)
    assert b"old\n" in project.cli("job", "logs", job)[1]


def test_a_tracked_env_file_holds_a_job_and_is_not_stored(project):
    commit(project.directory, {".env": "TOKEN=committed"})
    write(project.directory, {".env": "TOKEN=private"})
    after = blocker(project)
    job = project.queue(*after, "true")
    write(project.directory, {".env": "TOKEN=other"})
    project.go()
    assert project.daemon.wait_job(job, lambda status: status["held_for"] or status["ended_at_utc"])["held_for"]
    ended(project, after[1])
    assert "submitted version of .env" in project.cli("job", "release", "--as-submitted", job)[2]
    write(project.directory, {".env": "TOKEN=private"})
    ended(project, job)


def test_ignored_settings_that_a_sweep_or_an_earlier_job_rewrites_hold_nothing(project):
    save = "import os, sys\nprint(sys.argv[1], file=open(os.path.join('exp', sys.argv[2], 'config.json'), 'w'))"
    commit(project.directory, {".gitignore": "exp/\n", "save.py": save})
    write(project.directory, {f"exp/{index}/config.json": "0.1" for index in range(2)})
    sweep = ("--completions", "2", "--parallelism", "1", "sh", "-c", f"{PYTHON} save.py 0.2 $GPULAYER_INDEX")
    first = project.queue(*blocker(project), *sweep)
    job = project.queue("--after", first, "sh", "-c", "cat exp/*/*")
    project.go()
    for each in (first, job):
        project.daemon.wait_job(each, lambda status: status["held_for"] or status["state"] == "succeeded")
        assert not json.loads(project.cli("job", "status", "--json", each)[1])["held_for"]
    assert b"0.2\n0.2\n" in project.cli("job", "logs", job)[1]

    # While no job runs, only a person can have edited it.
    waiting = project.queue("--begin", "+1h", "true")
    write(project.directory, {"exp/0/config.json": "edited"})
    wait_held(project, waiting)
    assert project.cli("job", "cancel", waiting)[0] == 0
