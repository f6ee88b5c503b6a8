"""In an ordinary week, each submit says what matters, and little else."""

import json

import pytest

from tests.integration.run.repository import PYTHON, blocker, commit, declare_as_advised, ended, write

pytestmark = pytest.mark.shared_daemon


@pytest.mark.parametrize("options", [("--snapshot",), ("--private-copy",), ("--snapshot", "--outputs", "other")])
@pytest.mark.parametrize("name", ["last.pt", "state.json"])
def test_earlier_outputs_are_refused_until_the_user_chooses_to_keep_or_drop_them(project, options, name):
    commit(project.directory, {".gitignore": "out/\n", "train.sh": f"cat out/{name} || echo -n fresh"})
    write(project.directory, {f"out/{name}": "old"})
    command = (*options, "sh", "train.sh")
    code, output, errors = project.run(*command)
    assert (code, output, (project.directory / ".gpulayer").exists()) == (125, b"", False)
    assert ("--copy-output" in errors, "outputs = []" in errors) == (True, True)
    assert project.run("--copy-output", "out", *command)[:2] == (0, b"old")
    assert project.run("--outputs", "out*", *command)[:2] == (0, b"fresh")
    declare_as_advised(errors)
    assert project.run(*command)[:2] == (0, b"fresh")
    write(project.directory, {"pyproject.toml": "[tool.gpulayer]\noutputs = []\n"})
    assert project.run(*command)[:2] == (0, b"old")


def test_each_submit_names_undeclared_copies_and_its_advice_works(project):
    script = "cat out/last.pt; echo 1 >> results.csv"
    commit(project.directory, {".gitignore": "out/\n*.csv\n", "train.sh": script, "results/table.txt": ""})
    write(project.directory, {"out/last.pt": "old", "results.csv": ""})
    for _ in range(2):
        _, output, errors = project.run("--copy-output", "out", "sh", "train.sh")
        assert (output, (project.directory / "results.csv").read_text()) == (b"old", "")
        assert "(--link shares a table or a cache): out/, results.csv\n" in errors

    _, output, errors = project.run("--outputs", "out", "--link", "results.csv", "sh", "train.sh")
    assert (output, (project.directory / "results.csv").read_text()) == (b"", "1\n")
    assert ("warning" in errors, "copied" in errors, "--copy-output out\n" in errors) == (False, False, True)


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
