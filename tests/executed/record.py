"""Record which statements each test executes. A set of statements is an integer, with one bit for each."""

import base64
import json
import os
import subprocess
import tempfile
import zlib
from collections import defaultdict
from functools import reduce
from operator import or_
from pathlib import Path
from typing import NamedTuple

from tests.executed.probes import Statement, add_probes, remove_probes

ROOT = Path(__file__).parents[2]
PATH = ROOT / "build" / "executed.json"
DIRECTORY_VARIABLE = "EXECUTED_DIRECTORY"


class Run(NamedTuple):
    """A test with all its parameters, or a file of tests."""

    name: str
    seconds: float
    statements: int


class Record:
    def __init__(self, statements, runs, checksums):
        self.statements = statements
        self.runs = runs
        self.checksums = checksums
        self.executed = reduce(or_, (run.statements for run in runs), 0)
        self.numbers_by_file = defaultdict(list)
        for number, statement in enumerate(statements):
            self.numbers_by_file[statement.file].append(number)

    def unexecuted(self):
        if not self.statements:
            return []
        digits = f"{self.executed:0{len(self.statements)}b}"[::-1]
        return [statement for statement, digit in zip(self.statements, digits, strict=True) if digit == "0"]

    def runs_in(self, file):
        """Return the runs that execute any of the file. Bit 0 of their statements is the first one of that file."""
        numbers = self.numbers_by_file[file]
        if not numbers:
            return []
        whole_file = (1 << len(numbers)) - 1
        narrowed = (run._replace(statements=run.statements >> numbers[0] & whole_file) for run in self.runs)
        return [run for run in narrowed if run.statements]

    def statements_in(self, file):
        return [self.statements[number] for number in self.numbers_by_file[file]]

    def save(self, path=PATH):
        path.parent.mkdir(exist_ok=True)
        runs = [(run.name, round(run.seconds, 3), packed(run.statements)) for run in self.runs]
        path.write_text(json.dumps({"statements": self.statements, "runs": runs, "checksums": self.checksums}))


def load(path=PATH):
    if not path.exists():
        raise SystemExit(f"{path} does not exist; write it with .ci/run coverage")
    saved = json.loads(path.read_text())
    statements = [Statement(*fields) for fields in saved["statements"]]
    return Record(statements, [_run(*fields) for fields in saved["runs"]], saved["checksums"])


def measure(package, pytest_command, only=None):
    """Return the record of a run of pytest, and its exit code. `only` limits the record to these files."""
    paths = sorted(package.rglob("*.py") if only is None else (package / file for file in only))
    checksums = checksums_of(package)
    with tempfile.TemporaryDirectory(prefix="executed") as name:
        directory = Path(name)
        directory.chmod(0o755)  # for processes under other accounts
        try:
            statements = add_probes(package, paths, directory)
            (directory / "blank").write_bytes(bytes(len(statements) or 1))
            command = [*pytest_command, "-p", "tests.executed.plugin"]
            code = subprocess.call(command, cwd=package.parent, env=os.environ | {DIRECTORY_VARIABLE: name})
        finally:
            remove_probes(paths)
        notes = (line for path in directory.glob("*.jsonl") for line in path.read_text().splitlines())
        runs = merged((_run(*json.loads(line)) for line in notes), at="[")
    return Record(statements, runs, checksums), code


def layer_of(file):
    return file.partition("/")[0] if "/" in file else "top"


def checksums_of(package):
    return {str(path.relative_to(package)): zlib.crc32(path.read_bytes()) for path in package.rglob("*.py")}


def merged(runs, at):
    """Merge the runs whose names are equal up to a separator."""
    seconds = defaultdict(float)
    statements = defaultdict(int)
    for run in runs:
        name = run.name.partition(at)[0]
        seconds[name] += run.seconds
        statements[name] |= run.statements
    return [Run(name, seconds[name], statements[name]) for name in sorted(seconds)]


def packed(statements):
    return base64.b64encode(zlib.compress(statements.to_bytes(statements.bit_length() // 8 + 1))).decode()


def _run(name, seconds, text):
    return Run(name, seconds, int.from_bytes(zlib.decompress(base64.b64decode(text))))
