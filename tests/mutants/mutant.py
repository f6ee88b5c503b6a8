"""Plant a one-line bug in a copy of the repository, and run the gate's test that must catch it there."""

import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple
from xml.etree import ElementTree

import pytest

from tests import bounds
from tests.configs import clean_environment
from tests.integration.daemon import WAIT_VARIABLE

ROOT = Path(__file__).parents[2]
# Long enough for the waits before the one that the mutant blocks, also on a busy machine.
SHORT_WAIT_SECONDS = 20
TRIAL_SECONDS_MAX = 300


@dataclass(frozen=True, kw_only=True)
class Mutant:
    name: str
    file: str
    """Relative to gpulayer/."""
    old: str
    """A part of one line, which occurs once in the file."""
    new: str
    test: str
    """The gate's test that catches it, relative to tests/."""
    fails_at: str
    """A part of the statement of that test which must fail. A failure elsewhere may have another cause."""
    times_out: bool = False
    """The statement waits for a state that never comes, so the test runs with shorter waits."""

    def source(self) -> str:
        """Return the mutated file."""
        text = (ROOT / "gpulayer" / self.file).read_text()
        assert text.count(self.old) == 1, f"{self.old!r} occurs {text.count(self.old)} times in {self.file}"
        return text.replace(self.old, self.new)


Result = Literal["caught", "survived", "skipped", "inconclusive"]


class Verdict(NamedTuple):
    result: Result
    output: str


def trial(mutant: Mutant) -> Verdict:
    """Run the mutant's test."""
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        arguments = ("-rs", f"--junitxml={report}", f"tests/{mutant.test}")
        done = run_in_copy({mutant.file: mutant.source()}, *arguments, has_short_waits=mutant.times_out)
        return Verdict(_result(mutant, report, done.returncode), done.stdout + done.stderr)


def run_in_copy(
    sources: dict[str, str], *arguments: str, has_short_waits: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run tests of the gate with these files replaced. The copy is on PYTHONPATH, so every process imports it."""
    with tempfile.TemporaryDirectory(prefix="m") as directory:
        copy = Path(directory, "r")
        copy.mkdir()
        copy.parent.chmod(0o755)  # for processes under other accounts
        # The cached bytecode is copied too, so only the mutated module is compiled again.
        subprocess.run(["cp", "-a", "gpulayer", "tests", "pyproject.toml", copy], cwd=ROOT, check=True)
        # Some tests read the manual, the history or the data beside the repository.
        for path in ROOT.iterdir():
            if not (copy / path.name).exists() and path.name != ".hypothesis":
                (copy / path.name).symlink_to(path)
        (copy.parent / "shared").symlink_to(ROOT.parent / "shared")
        for file, source in sources.items():
            (copy / "gpulayer" / file).write_text(source)
        env = {key: value for key, value in clean_environment().items() if not key.startswith("PYTEST_")}
        env["PYTHONPATH"] = str(copy)
        if has_short_waits:
            env[WAIT_VARIABLE] = str(SHORT_WAIT_SECONDS)
        # An interrupt lets the test end its daemons.
        limit = ("timeout", "--foreground", "-s", "INT", "-k", "60", str(TRIAL_SECONDS_MAX))
        options = ("-q", "-x", "--tb=short", "-m", "not full", f"--basetemp={directory}/tmp")
        command = [*bounds.COMMAND, *limit, sys.executable, "-m", "pytest", *options, *arguments]
        return subprocess.run(command, cwd=copy, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def assert_caught(mutant: Mutant) -> None:
    """Fail unless the mutant is caught. Skip if this machine cannot run its test."""
    verdict = trial(mutant)
    if verdict.result == "skipped":
        pytest.skip(f"{mutant.test} is skipped on this machine")
    assert verdict.result == "caught", verdict.output


def _result(mutant: Mutant, report: Path, exit_code: int) -> Result:
    if not report.exists():
        return "inconclusive"
    cases = ElementTree.parse(report)
    # Errors in collection, set-up and teardown are reported as `error`, not as `failure`.
    traceback = "\n".join(failure.text or "" for failure in cases.iter("failure"))
    if any(mutant.fails_at in line for line in traceback.splitlines() if not line.startswith("E ")):
        return "caught"
    if exit_code != 0:
        return "inconclusive"
    return "survived" if cases.find(".//skipped") is None else "skipped"
