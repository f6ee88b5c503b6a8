"""No command takes other results than its user means, or replaces newer ones, or repeats a run."""

import json
import os

import pytest

from tests.integration.daemon import wait_for
from tests.integration.run.repository import ended
from tests.integration.run.stages import ok

pytestmark = pytest.mark.shared_daemon


def test_a_name_that_a_newer_job_would_have_had_is_refused(project):
    (project.directory / "fit.sh").write_text("until [ -e go ]; do sleep 0.05; done")
    first = project.queue("--gpus", "0", "sh", "fit.sh")
    ok(project, "run", "--detach", "--gpus", "0", "--after", "fit", "true")
    project.queue("--gpus", "0", "sh", "fit.sh")
    code, _, errors = project.run("--detach", "--gpus", "0", "--after", "fit", "true")
    assert (code, f"write fit-2 or {first}" in errors) == (2, True), errors
    later = [
        project.queue("--gpus", "0", *after, "true") for after in (["--after", first], ["--after=fit", "--after=fit-2"])
    ]
    project.go()
    for job in later:
        ended(project, job)


def test_a_copy_replaces_a_different_file_only_when_told_to(project):
    job = ok(project, "submit", "--detach", "--", "sh", "-c", "echo trained > model.pt").strip()
    ended(project, job)
    copy = ("job", "cp", f"{job}:model.pt", ".")
    local = project.directory / "model.pt"
    from_mktemp = ("", 4e9, 0)
    for text, at_utc, code in (("trained\n", 4e9, 0), ("older\n", 1e9, 5), from_mktemp, ("newer\n", 4e9, 5)):
        local.write_text(text)
        os.utime(local, (at_utc, at_utc))
        assert (project.cli(*copy)[0], local.read_text()) == (code, text if code else "trained\n")
    ok(project, *copy, "--overwrite")
    assert local.read_text() == "trained\n"
    for at_utc, code in ((4e9, 5), (1e9, 0)):  # the destination names the file
        local.write_text("other\n")
        os.utime(local, (at_utc, at_utc))
        assert (project.cli(*copy[:-1], "model.pt")[0], local.read_text()) == (code, "other\n" if code else "trained\n")


def test_a_smaller_sweep_is_not_collected_into_the_directory_of_a_larger_one(project):
    def sweep(tasks):
        job = ok(project, "submit", "--detach", "--name=grid", f"--completions={tasks}", "--", "touch", "out").strip()
        ended(project, job)
        return "job", "cp", f"{job}.*:out", "results"

    ok(project, *sweep(3))
    collect = sweep(2)
    code, _, errors = project.cli(*collect)
    assert (code, "has tasks that grid lacks: 2" in errors) == (5, True), errors
    ok(project, *collect, "--overwrite")


@pytest.mark.parametrize("options", [(), pytest.param(("--completions=2", "--parallelism=2"), marks=pytest.mark.full)])
def test_a_drains_deadline_ends_a_run_that_may_not_start_again(project, options):
    job = project.queue("--gpus", "0", *options, "sh", "-c", "echo row >> rows; exec sleep 300")
    wait_for(lambda: project.wait_file("rows") == "row\n" * (2 if options else 1))
    try:
        ok(project, "node", "drain", "n1", "--deadline", "0s", "--wait")
    finally:
        ok(project, "node", "uncordon", "n1")
    code, output, errors = project.cli("job", "wait", "--json", job)
    assert (code != 0, json.loads(output)["state"]) == (True, "failed"), errors
    assert "drain deadline" in errors + output.decode()
