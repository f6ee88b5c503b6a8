"""The probes see every process of a test, however it starts and ends."""

import sys

from tests.executed.record import ROOT, load, measure

SOURCE = '''"""A package."""
from __future__ import annotations

def sign(number):
    """Its docstring stays."""
    if number > 0:
        return 1
    elif number < 0:
        return -1
    return 0
'''
TESTS = """
import subprocess, sys, shapes

def test_here():
    assert (shapes.sign(5), shapes.sign.__doc__, shapes.__doc__) == (1, "Its docstring stays.", "A package.")

def test_killed():
    program = "import os, sys; sys.path.append('.'); import shapes; shapes.sign(0); os.kill(os.getpid(), 9)"
    assert subprocess.call([sys.executable, "-I", "-S", "-c", program], env={}) == -9
"""


def test_each_test_gets_the_statements_of_its_own_processes(tmp_path, monkeypatch):
    package = tmp_path / "shapes"
    package.mkdir()
    (package / "__init__.py").write_text(SOURCE)
    (tmp_path / "test_it.py").write_text(TESTS)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    record, code = measure(package, [sys.executable, "-m", "pytest", "--disable-plugin-autoload"])
    assert code == 0
    record.save(tmp_path / "record.json")

    record = load(tmp_path / "record.json")
    assert [statement.line for statement in record.statements] == [6, 7, 8, 9, 10]
    executed = {run.name: run.statements for run in record.runs_in("__init__.py")}
    assert executed == {"test_it.py::test_here": 0b00011, "test_it.py::test_killed": 0b10101}
    assert record.unexecuted() == [("__init__.py", 9, "sign")]
    assert not list(package.rglob("*.pyc"))
