"""Run the `sh` and `python` blocks of a page as a reader would, and compare their output with the page.

A block without a language shows output of the block before it. A `console` block is not run.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from gpulayer.cli.connection import Connection
from tests.configs import clean_environment
from tests.integration.daemon import describe, end_process, wait_for
from tests.suite import IS_FULL

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
# Just below the limit of a test in .ci/run. Installing an engine can take nine minutes beside other tests.
SECONDS_MAX = 1780 if IS_FULL else 580
FREE_PORTS = {"GPULAYER_API_PORT": "0", "GPULAYER_PEER_PORT": "0", "GPULAYER_GATEWAY_PORT": "0"}
MARK = "=== block "
# Lines that depend on the machine's speed, on when a connection breaks, or on whether there are GPUs.
MAY_BE_ABSENT = re.compile(
    r"still waiting: |hint: follow its output|\S+ s \S+ failed: |\S+ s endpoints: \S+ \S+$|(myhost|gpu#) alive "
)


@dataclass
class Block:
    language: str
    code: str
    before: str
    """The paragraph that introduces it."""
    shown: list[str] = field(default_factory=list)


def blocks_of(page):
    found = []
    for before, language, content in re.findall(r"([^\n]*)\n\n?```(\w*)\n(.*?)^```", page.read_text(), re.M | re.S):
        if language in ("sh", "python"):
            found.append(Block(language, content, before))
        elif not language:
            found[-1].shown += content.splitlines()
    return found


def script_of(blocks, first=0):
    """Return a script that prints a marker before each block and stops at the first failure."""
    parts = ["set -eu"]
    for number, block in enumerate(blocks, first):
        # An interactive interpreter reads one statement at a time, as it does when a user pastes.
        pasted = f"python -i -q <<'PASTED'\n{block.code}PASTED\n" if block.language == "python" else block.code
        parts.append(f"printf '\\n{MARK}{number}\\n'\n{pasted}")
    return "\n".join(parts)


def environment_of(daemon, home, name="myhost"):
    """Return the environment of a reader whose commands and daemon use this daemon's data directory."""
    home.mkdir(exist_ok=True)
    return clean_environment() | {
        "HOME": str(home),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "GPULAYER_DATA_DIR": str(daemon.data_dir),
        "GPULAYER_CONFIG": str(daemon.config_path),
        "GPULAYER_NAME": name,
        "no_proxy": "127.0.0.1",  # a proxy cannot reach this host's loopback
    }


def in_general(line, home):
    """Mask the numbers, ids, durations and home directory in a line."""
    line = re.sub(r"(?<=ago\) by )\S+$", "you", line)
    line = re.sub(r"^(?:>>> )+", "", line.replace(str(home), "/home/you"))
    line = re.sub(r" leader=\S+(?= node=)", "", line)  # a new node answers a moment before it has elected itself
    line = re.sub(r"\b([cjt])-[0-9a-z]{8,16}\b", r"\1-ID", line)
    line = re.sub(r"(?:\d+(?:ms|s|m|h))+\b", "#", line)
    line = re.sub(r"-?\d+(?:\.\d+)?", "#", line)
    return " ".join(line.split())


def is_shown_truly(shown, printed):
    if shown.endswith("…"):
        return any(line.startswith(shown.rstrip("… ")) for line in printed)
    return shown in printed


def end_own_daemon(daemon):
    """Kill the daemon that `gpulayer run` has started in this data directory, and its gateway."""
    connection = Connection(data_dir=str(daemon.data_dir))
    if (pid := connection.starting_daemon()) is not None:
        end_process(pid)
        wait_for(lambda: connection.starting_daemon() is None)
    for pid in daemon.gateway_workers():
        end_process(pid)


class Walk:
    """The shells of one reader, and their output. Leaving the block ends them and all that `daemons` have started."""

    def __init__(self, place, *daemons):
        self.home, self._log, self._daemons, self._shells = place / "home", place / "output", daemons, []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for shell in self._shells:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
        for daemon in self._daemons:
            end_own_daemon(daemon)
            for pid in daemon.all_on_host():
                end_process(pid)
            wait_for(lambda each=daemon: not each.all_on_host(), what=lambda each=daemon: describe(each.all_on_host()))

    def run(self, script, environment, *, cwd=None, inside=lambda *command: command):
        with open(self._log, "ab") as log:
            shell = subprocess.Popen(
                inside("bash", "-c", script),
                cwd=cwd or self.home,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._shells.append(shell)
        with suppress(subprocess.TimeoutExpired):
            shell.wait(SECONDS_MAX)
        assert (shell.returncode, "Traceback" in self.output) == (0, False), self.output

    @property
    def output(self):
        return self._log.read_text()

    def check(self, blocks):
        """Assert that every line of output that the page shows has been printed by its block."""
        parts = re.split(rf"^{MARK}(\d+)\n", self.output, flags=re.MULTILINE)
        by_block = dict(zip(map(int, parts[1::2]), parts[2::2], strict=True))
        untrue = []
        for number, block in enumerate(blocks):
            printed = [in_general(line, self.home) for line in by_block[number].splitlines()]
            for line in block.shown:
                shown = in_general(line, self.home)
                if shown.strip("… ") and not MAY_BE_ABSENT.match(shown) and not is_shown_truly(shown, printed):
                    untrue.append(f"block {number}: {line}")
        assert not untrue, "\n".join([*untrue, "", self.output])
