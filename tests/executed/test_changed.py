"""`.ci/run changed` finds the changed files, and the tests that concern them."""

import subprocess

import pytest

from tests.executed import changed, changed_lines, choice, concerns
from tests.executed.probes import Statement
from tests.executed.record import ROOT, Record, Run

RECORD = Record(
    [Statement("core/queue.py", line, "push") for line in (2, 3, 4)],
    [
        Run("tests/test_anything.py::test_start", 9, 0b001),
        Run("tests/test_journey.py::test_a_limit", 9, 0b011),
        Run("tests/test_slow.py::test_an_outage", 900, 0b101),
    ],
    {},
)


def git(root, *arguments):
    subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@example.com", *arguments], cwd=root, check=True)


def commit(root, file):
    (root / file).touch()
    git(root, "add", file)
    git(root, "commit", "--no-gpg-sign", "-m", file)


def test_the_change_is_the_branch_with_its_uncommitted_files_or_else_the_last_commit(tmp_path):
    git(tmp_path, "init", "-b", "main")
    commit(tmp_path, "first")
    commit(tmp_path, "second")
    assert changed.changed_files(tmp_path) == ["second"]
    git(tmp_path, "switch", "-c", "topic")
    commit(tmp_path, "third")
    (tmp_path / "new file").touch()
    (tmp_path / "first").unlink()
    assert changed.changed_files(tmp_path) == ["first", "new file", "third"]
    assert changed.changed_files(tmp_path, "HEAD") == ["first", "new file"]
    with pytest.raises(SystemExit, match="no-such"):
        changed.changed_files(tmp_path, "no-such")


def test_a_module_gets_the_tests_that_mirror_execute_or_import_it_while_there_is_time(tmp_path):
    (tmp_path / "tests/core").mkdir(parents=True)
    for name in ("core/test_queue", "test_anything", "test_journey", "test_slow"):
        (tmp_path / f"tests/{name}.py").touch()
    (tmp_path / "tests/test_new.py").write_text("from gpulayer.core import plan, queue")
    concerns.write(RECORD, tmp_path / "concerns.txt")
    known = concerns.read(tmp_path / "concerns.txt")

    chosen, left = changed.choose(tmp_path, ["gpulayer/core/queue.py"], known)
    assert chosen == ["tests/core/test_queue.py", "tests/test_journey.py", "tests/test_new.py"]
    assert left == ["tests/test_slow.py"]
    assert changed.choose(tmp_path, [*left, "tests/test_deleted.py"], known) == (left, [])


def test_a_line_gets_the_tests_that_execute_it_and_first_one_with_a_rare_branch():
    assert choice.tests_of_line(RECORD, "core/queue.py", 4) == [RECORD.runs[2]]
    assert choice.tests_of_line(RECORD, "core/queue.py", 2)[0] == RECORD.runs[1]


def test_the_tables_name_tests_that_exist():
    named = [test for tests in [*changed.READERS.values(), *choice.PROGRAMS.values()] for test in tests]
    assert [test for test in named if not (ROOT / test).exists()] == []


BEFORE = """def push(queue, job):
    if job is None:
        return
    queue.append(
        job,
    )
"""
AFTER = BEFORE.replace("        return\n", "        return queue\n").replace("        job,", "        job or 0,")


def test_only_the_changed_statements_are_named_and_get_a_bug(tmp_path):
    git(tmp_path, "init", "-b", "main")
    (tmp_path / "gpulayer").mkdir()
    (tmp_path / "gpulayer/queue.py").write_text(BEFORE)
    commit(tmp_path, "gpulayer/queue.py")
    (tmp_path / "gpulayer/queue.py").write_text(AFTER)
    (tmp_path / "gpulayer/new.py").write_text("A = 1\nB = 2\n")
    (tmp_path / "notes.py").write_text("A = 1\n")
    assert changed.changed_lines(tmp_path) == {"gpulayer/queue.py": {3, 5}, "gpulayer/new.py": {1, 2}}

    sources, lines = {"queue.py": AFTER}, {"queue.py": {3, 5}}
    statements = [Statement("queue.py", line, "push") for line in (2, 3, 4)]
    assert changed_lines.unexecuted(Record(statements, [], {}), sources, lines) == statements[1:]
    assert changed_lines.unexecuted(Record(statements, [Run("t", 1, 0b101)], {}), sources, lines) == statements[1:2]
    [bug] = changed_lines.bugs_in(sources, lines, ())
    assert (bug.change.statement, bug.change.old.lineno) == (4, 5)
