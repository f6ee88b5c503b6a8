"""A task of a private sweep that follows or continues another gets the outputs of that task, and of no other."""

import json
from pathlib import Path

import pytest

from tests.integration.run.repository import commit, ended, write

pytestmark = pytest.mark.shared_daemon


def test_each_task_gets_the_outputs_of_the_task_that_it_follows(project):
    commit(project.directory, {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n"})
    # Task 1 starts only when the evaluation of task 0 has.
    started = project.directory.parent / "started"
    script = f"[ $GPULAYER_INDEX = 0 ] || until [ -e {started} ]; do sleep 0.05; done; echo $GPULAYER_INDEX > model"
    grid = project.queue("--completions", "2", "sh", "-c", script)
    scores = project.queue("--completions", "2", "--after-each", grid, "sh", "-c", f"touch {started}; cp model score")
    assert ended(project, scores)[0]["warnings"] == []
    assert [project.cli("job", "cp", f"{scores}.{task}:score", "-")[1] for task in range(2)] == [b"0\n", b"1\n"]


def test_a_task_that_continues_with_new_code_gets_its_own_outputs_and_no_others(project):
    script = "echo -n $GPULAYER_INDEX >> saved; touch done-$GPULAYER_INDEX; grep -q $GPULAYER_INDEX works"
    commit(project.directory, {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n", "works": "0"})
    grid = project.queue("--completions", "2", "sh", "-c", script)
    assert project.cli("job", "wait", grid)[0] == 1
    write(project.directory, {"works": "01"})
    again = project.cli("job", "rerun", "--failed", "--current-code", "--detach", grid)[1].decode().strip()
    status = ended(project, again)[0]
    assert (project.cli("job", "cp", f"{again}.1:saved", "-")[1], status["warnings"]) == (b"11", [])
    assert not Path(status["workdir"]).with_name("task-1").joinpath("done-0").exists()
    code, output, errors = project.cli("job", "cp", f"{again}.0:saved", "-")
    assert (code, output, f"from the earlier run {grid}" in errors) == (0, b"0", True)
    assert "/task-1 for task 1\n" in project.cli("job", "status", f"{again}.1")[1].decode()
    assert json.loads(project.cli("job", "status", "--json", f"{again}.0")[1])["id"] == grid
    assert project.cli("job", "logs", f"{again}.0")[0] == 0

    code, output, errors = project.run("--after", again, "sh", "-c", "ls done-* saved")
    assert (code, output.split()) == (2, [b"done-0", b"done-1"])
    assert "several tasks of" in errors


def test_a_tasks_directory_has_the_modes_of_the_project_and_a_named_output_is_announced(project):
    commit(project.directory, {"pyproject.toml": '[tool.gpulayer]\nprivate = true\noutputs = ["out"]\n'})
    write(project.directory, {"out/model.pt": "old"})
    command = ["sh", "-c", 'stat -c %a . "$0" pyproject.toml | tee modes', "out"]
    code, of_job, errors = project.run(*command)
    assert code == 0
    assert "warning: the command names out/, so the job starts with its earlier files" in errors
    grid = project.queue("--completions", "1", *command)
    ended(project, grid)
    assert project.cli("job", "cp", f"{grid}.0:modes", "-")[1] == of_job
    assert "warning" not in project.run("cat", "out/model.pt")[2]


def rerun_warnings(project, job, *options):
    code, output, errors = project.cli("job", "rerun", "--detach", *options, job)
    assert code == 0, errors
    texts = [each["text"] for each in ended(project, output.decode().strip())[0]["warnings"]]
    assert all(text in errors for text in texts)
    return texts


def test_a_rerun_warns_if_the_job_before_it_was_repaired_with_other_code_or_has_been_pruned(project):
    commit(project.directory, {"pyproject.toml": "[tool.gpulayer]\nprivate = true\n", "model.sh": "exit 1"})
    training = project.queue("--name", "repaired", "sh", "-c", "sh model.sh && touch weights")
    evaluation = project.queue("--name", "its-score", "--after", training, "true")
    assert project.cli("job", "wait", evaluation)[0] == 1
    write(project.directory, {"model.sh": "exit 0"})
    assert rerun_warnings(project, training, "--current-code") == []
    (text,) = rerun_warnings(project, evaluation)
    assert "repaired" in text
    assert "--current-code" in text
    assert rerun_warnings(project, "its-score", "--current-code") == []
    assert rerun_warnings(project, "its-score") == []

    assert project.cli("job", "prune", "repaired")[0] == 0
    code, _, errors = project.cli("job", "rerun", "--detach", "its-score")
    assert (code, "has been pruned" in errors) == (5, True)


def test_a_rerun_that_gets_the_same_inputs_has_no_warning(project):
    commit(project.directory, {"evaluate.sh": ""})
    download = project.queue("--no-snapshot", "true")
    training = project.queue("--snapshot", "touch", "weights")
    write(project.directory, {"evaluate.sh": "test -e weights"})
    evaluation = project.queue("--snapshot", "--after", training, "--after", download, "sh", "evaluate.sh")
    assert project.cli("job", "wait", evaluation)[0] == 0
    assert project.cli("job", "prune", download)[0] == 0
    assert rerun_warnings(project, evaluation) == []
    assert rerun_warnings(project, training) == []
    assert rerun_warnings(project, evaluation) == []
