"""Whatever reads JOB:PATH from a shared directory notices the files that are no longer that job's."""

import json

import pytest

from tests.integration.run.repository import ended

pytestmark = pytest.mark.shared_daemon


def writes(project, text, *options):
    job = project.queue(*options, "sh", "-c", f"mkdir -p out; echo {text} > out/w")
    assert project.daemon.wait_ended(job)["state"] == "succeeded"
    return job


def test_an_edited_result_warns_and_that_of_another_job_is_refused(project):
    first = writes(project, "a")
    (project.directory / "out/w").write_text("edited\n")
    code, output, errors = project.run("--after", f"{first}:out", "sh", "-c", "cat $GPULAYER_INPUTS/*/out/w")
    assert (code, output) == (0, b"edited\n")
    assert "has ended: out/w" in errors  # the client reads it from the status

    writes(project, "b", "--name", "other")
    code, output, errors = project.cli("job", "cp", f"{first}:out/w", "-")
    assert (code != 0, output) == (True, b"")
    assert "while the job other ran in the same directory" in errors
    assert f"{project.directory}/out/w" in errors
    assert project.cli("job", "cp", f"{first}:out", "rest", "--exclude", errors.split("--exclude ")[1][0])[0] == 0


@pytest.mark.full
def test_every_reader_warns_and_refuses(project, tmp_path):
    first = writes(project, "a", "--name", "first")
    assert "warning" not in project.cli("job", "cp", "first:out", str(tmp_path / "unchanged"))[2]
    writes(project, "tuned", "--after", "first")
    warning = "changed since the job first has ended: out/w"
    assert warning in project.cli("job", "cp", "first:out/w", "-")[2]
    assert warning in project.cli("job", "cp", "first:out/.", str(tmp_path / "one"))[2]
    collected = json.loads(project.cli("job", "cp", "first.*:out", str(tmp_path / "all"), "--json")[1])
    assert warning in collected["warnings"][0]
    status = ended(project, project.queue("--weights", "first:out", "true"))[0]
    assert (status["state"], status["warnings"][0]["code"]) == ("succeeded", "input_changed")
    service = "--service", "--wait", "10s", "--weights", "first:out", "--", "sleep", "1000"
    assert warning in project.cli("submit", *service)[2]

    writes(project, "b", "--name", "second")
    refusal = "while the job second ran"
    for option in ("--after", "--after-any", "--weights"):
        status = project.daemon.wait_ended(project.queue(option, f"{first}:out", "true"))
        assert status["state"] == "failed"
        assert refusal in json.dumps(status)
    for source in ("first:out", "first.*:out"):
        code, _, errors = project.cli("job", "cp", source, str(tmp_path / "refused"))
        assert code != 0
        assert refusal in errors
    assert not list(tmp_path.glob("refused/**/w"))
    assert project.cli("job", "cp", "first:out", str(tmp_path / "rest"), "--exclude", "w")[0] == 0


def test_sweeps_with_other_variables_are_not_mixed(project, tmp_path):
    sweep = "--name", "s", "--completions", "2", "sh", "-c", 'test "$GPULAYER_INDEX" != "$BROKEN" && mkdir -p out'
    project.daemon.wait_ended(project.queue(*sweep, env={"BROKEN": "none"}))
    second = project.queue(*sweep, env={"BROKEN": "1"})
    project.daemon.wait_ended(second)
    collected = json.loads(project.cli("job", "cp", "s.*:out", str(tmp_path / "results"), "--json")[1])
    assert collected["jobs"] == {second: "0"}

    rerun = project.cli("job", "rerun", "s", "--failed", "--detach")[1].decode().strip()
    project.daemon.wait_ended(rerun)
    collected = json.loads(project.cli("job", "cp", "s.*:out", str(tmp_path / "again"), "--json")[1])
    assert (collected["jobs"], collected["missing"]) == ({second: "0", rerun: "1"}, [])
