"""In an ordinary week, a user reads only what is new."""

import json

import pytest

from tests.integration.run.repository import PYTHON, blocker, commit, ended, write

pytestmark = pytest.mark.shared_daemon


def submit(project, *options):
    code, output, errors = project.run("--link", "data", "--outputs", "checkpoints", "--detach", *options, "true")
    assert code == 0, errors
    return output.decode().strip(), errors


def test_the_tenth_submit_of_an_unchanged_project_prints_only_its_job_its_directory_and_warnings(project):
    commit(project.directory, {".gitignore": "checkpoints/\nmodels/\ndata/\nmore/\n"})
    write(project.directory, {"checkpoints/w": "", "data/a.csv": ""})
    first = submit(project)[1]
    assert ("data/" in first, "--copy-output checkpoints" in first) == (True, True)
    job, tenth = [submit(project) for _ in range(9)][-1]
    assert len([job, *tenth.splitlines()]) <= 4, tenth
    assert "--copy-output checkpoints" in tenth
    status = project.cli("job", "status", job)[1].decode()
    assert all(line.strip() in status for line in first.splitlines() if line.startswith("  ")), status

    write(project.directory, {"models/m": ""})
    changed = submit(project)[1]
    assert ("shared with the project" in changed, "are now: models/" in changed) == (False, True), changed


@pytest.mark.parametrize(("script", "is_blamed"), [("undefined_name", False), ("open('../data/a')", True)])
def test_a_crash_is_blamed_on_the_snapshot_only_if_its_log_names_a_missing_file(project, script, is_blamed):
    commit(project.directory, {"train.py": script})
    job = project.queue("--snapshot", PYTHON, "train.py")
    assert project.cli("job", "wait", job)[0] == 1
    hint = json.loads(project.cli("job", "status", "--json", job)[1])["reason"]["hint"]
    assert ("`links` in [tool.gpulayer]" in hint) == is_blamed


def test_appending_to_a_declared_link_is_no_warning_but_rewriting_it_is(project):
    declaration = '[tool.gpulayer]\nsnapshot = true\nlinks = ["results.csv", "data"]\n'
    commit(project.directory, {"pyproject.toml": declaration, ".gitignore": "*.csv\ngo\n"})
    write(project.directory, {"results.csv": "score\n", "data/train.csv": "1\n"})
    after = blocker(project)
    jobs = [project.queue(*after, "sh", "-c", "echo 0.5 >> results.csv") for _ in range(3)]
    jobs.append(project.queue("--after", jobs[0], "--after", jobs[2], "sh", "-c", "echo 0.5 >> results.csv"))
    project.go()
    assert [ended(project, job)[0]["warnings"] for job in jobs] == [[]] * 4

    # More data is other data.
    growing = project.queue("sh", "-c", "echo 2 >> data/train.csv")
    assert ended(project, growing)[0]["warnings"] == []
    again = project.cli("job", "rerun", "--detach", jobs[0])[1].decode().strip()
    [warning] = ended(project, again)[0]["warnings"]
    assert (warning["code"], warning["text"].rpartition(": ")[2]) == ("input_changed", "data/train.csv")

    rewriting = project.queue("sh", "-c", "seq 100 > results.csv")
    assert ended(project, rewriting)[0]["warning_codes"] == ["project_changed"]
