"""Run the commands of docs/tutorial.md in one shell, and compare their output with the page.

Only the installation is skipped: the tests' own virtual environment replaces the one that the tutorial creates.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.configs import clean_environment
from tests.integration.daemon import Daemon, describe, end_process, wait_for
from tests.tutorial.needs import download_model

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[2]
DOCUMENT = ROOT / "docs" / "tutorial.md"
# Most of the time goes to installing and importing PyTorch.
WALK_SECONDS_MAX = 580
MARK = "=== block "

# Shell functions that replace the installation commands.
STAND_INS = """
set -eu
python3() { test "$*" = "-m venv .venv" && ln -s "$TEST_ENVIRONMENT" .venv; }
pip() { test "$*" = "install $ROOT[examples]"; }
"""
# Lines that depend on the machine's speed, on when a connection breaks, or on whether there are GPUs.
MAY_BE_ABSENT = re.compile(
    r"still waiting: |hint: follow its output|\S+ s \S+ failed: |\S+ s endpoints: \S+ \S+$|myhost alive "
)


@dataclass
class Block:
    """A code block, with the output that the page shows after it."""

    language: str
    code: str
    shown: list[str] = field(default_factory=list)


def blocks_of(text: str) -> list[Block]:
    found: list[Block] = []
    for language, content in re.findall(r"^```(\w*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        if language:
            found.append(Block(language, content))
        else:
            found[-1].shown += content.splitlines()
    return found


def script_of(blocks: list[Block]) -> str:
    """Return a script that prints a marker before each block and stops at the first failure."""
    parts = [STAND_INS]
    for number, block in enumerate(blocks):
        # An interactive interpreter reads one statement at a time, as it does when a user pastes.
        pasted = f"python -i -q <<'PASTED'\n{block.code}PASTED\n" if block.language == "python" else block.code
        parts.append(f"echo '{MARK}{number}'\n{pasted}")
    return "\n".join(parts)


def in_general(line: str, home: Path) -> str:
    """Mask the numbers, ids, durations and home directory in a line."""
    line = re.sub(r"(?<=ago\) by )\S+$", "you", line)
    line = re.sub(r"^(?:>>> )+", "", line.replace(str(home), "/home/you"))
    line = re.sub(r"\b([cj])-[0-9a-z]{10,16}\b", r"\1-ID", line)
    line = re.sub(r"(?:\d+(?:ms|s|m|h))+\b", "#", line)
    line = re.sub(r"-?\d+(?:\.\d+)?", "#", line)
    return " ".join(line.split())


def is_shown_truly(shown: str, said: list[str]) -> bool:
    if shown.endswith("…"):
        return any(line.startswith(shown.rstrip("… ")) for line in said)
    return shown in said


@dataclass
class Walk:
    """The output of one run of the tutorial, in total and by block."""

    home: Path
    output: str
    by_block: dict[int, str]
    exit_code: int


@pytest.fixture(scope="module")
def blocks() -> list[Block]:
    return blocks_of(DOCUMENT.read_text())


@pytest.fixture(scope="module")
def walk(blocks: list[Block], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Walk]:
    download_model(tmp_path_factory.mktemp("tried"))
    for program in ("bash", "curl"):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    if sys.prefix == sys.base_prefix:
        pytest.skip("the tests do not run in a virtual environment")
    place = tmp_path_factory.mktemp("walk")
    home = place / "home"
    home.mkdir()
    daemon = Daemon(place)
    # Inherited gpulayer variables would select another daemon, and a proxy cannot reach this host's loopback.
    environment = clean_environment() | {
        "HOME": str(home),
        "ROOT": str(ROOT),
        "TEST_ENVIRONMENT": sys.prefix,
        "GPULAYER_DATA_DIR": str(daemon.data_dir),
        "GPULAYER_API_PORT": "0",
        "GPULAYER_GATEWAY_PORT": "0",
        "GPULAYER_NAME": "myhost",
        "no_proxy": "127.0.0.1",
    }
    log = place / "output"
    try:
        with open(log, "wb") as file:
            shell = subprocess.Popen(
                ["bash", "-c", script_of(blocks)],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            exit_code = shell.wait(WALK_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            exit_code = -1
        output = log.read_text()
        parts = re.split(rf"^{MARK}(\d+)\n", output, flags=re.MULTILINE)
        yield Walk(
            home=home,
            output=output,
            by_block={int(number): said for number, said in zip(parts[1::2], parts[2::2], strict=True)},
            exit_code=exit_code,
        )
        daemon.wait_nothing_left()
    finally:
        # After a failure, end the shell with its daemon and clients, and then the replicas.
        try:
            os.killpg(shell.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        for pid in daemon.all_on_host():
            end_process(pid)
        wait_for(lambda: not daemon.all_on_host(), what=lambda: describe(daemon.all_on_host()))


def test_every_command_of_the_tutorial_succeeds(walk: Walk) -> None:
    assert walk.exit_code == 0, f"exit code {walk.exit_code} (-1: {WALK_SECONDS_MAX} s were over):\n{walk.output}"
    assert "Traceback" not in walk.output, walk.output


def test_what_the_tutorial_shows_is_what_comes(blocks: list[Block], walk: Walk) -> None:
    untrue = []
    for number, block in enumerate(blocks):
        said = [in_general(line, walk.home) for line in walk.by_block.get(number, "").splitlines()]
        for line in block.shown:
            shown = in_general(line, walk.home)
            if shown.strip("… ") and not MAY_BE_ABSENT.match(shown) and not is_shown_truly(shown, said):
                untrue.append(f"block {number}: {line}")
    assert not untrue, "\n".join([*untrue, "", walk.output])


def test_no_request_is_lost_while_a_replica_is_killed(walk: Walk) -> None:
    reports = re.findall(r"answered (\d+) \(replica 0: (\d+), replica 1: (\d+)\), .* lost (\d+)", walk.output)
    answered, by_first, by_second, lost = (int(number) for number in reports[-1])
    assert lost == 0
    assert answered == by_first + by_second > 0
    assert re.search(r"^task=0 state=ready .* restarts=1 .*\n  last exit: run 1: ended by signal 9", walk.output, re.M)


def test_the_model_finds_the_answer_that_shares_no_word_with_the_question(walk: Walk) -> None:
    similarity = re.search(r"\{'Refunds[^']*': ([\d.]+), '[^']*': ([-\d.]+)\}", walk.output)
    assert similarity, walk.output
    assert float(similarity[1]) > 0.3 > float(similarity[2])


def test_nothing_is_left_in_the_newcomers_home(walk: Walk) -> None:
    """Except for the interpreter's history and the cache of `hf`."""
    assert {path.name for path in walk.home.iterdir()} <= {".python_history", ".cache"}


def test_the_tutorial_can_be_pasted() -> None:
    """A pasted comment or prompt would be executed, and a browser cuts or wraps a long line."""
    wrong = [
        line
        for block in blocks_of(DOCUMENT.read_text())
        for line in block.code.splitlines()
        if line.startswith(("$ ", "> ", "#", ">>> ")) or len(line) > 120
    ]
    assert not wrong
