"""Run a release from git history, next to the current code."""

import compileall
import fcntl
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

import gpulayer
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.cache import CACHE
from tests.integration.daemon import GPULAYER, SECONDS_MAX, Daemon, read

ROOT = Path(__file__).parents[2]
COMMITS = {
    "0.1.0": "3b7764008737023c7c7d6842bc393e75ae6f28d6",
    "0.2.0": "2e4f6fda25133cea1e6f1628be522702129033f3",
    "0.3.0": "cfd84ce0dc8ba6945d03f25a9453aa22e9dd9d3e",
    "0.4.0": "f806a50f810acd8750caf1bf56bf57bf51df946d",
    "0.5.0": "6490c568dc68bed234439d33feea028e3e54eb6b",
    "0.6.0": "bfbc8985c2cf1d5602888f204420e3c379b7827e",
    "0.7.0": "e4a67dc4c69ab93a818cd2f958cd11d87b0f7af2",
    "0.8.0": "c621f80beb868d21b7972662c0185ef002112892",
    "0.9.0": "a3e6e0a1714a08eb6082471249ac7f04c18aadf0",
    "0.10.0": "20caaca5e47d33df67a591d910dfab8808378e76",
}
LEVELS = {version: level for level, version in enumerate(COMMITS)}
LATEST = "0.10.0"
"""The only release whose programs work beside this code. Of the earlier ones, the data and the running jobs do."""


class Release:
    """The released package, extracted into `directory`. It uses this interpreter and its dependencies."""

    def __init__(self, version: str, directory: Path) -> None:
        self.version, self.directory = version, directory
        self.has_current_level = LEVELS[version] == SUPPORTED_LEVEL
        # env replaces itself with Python, so the pid is the daemon's. Child processes inherit the path.
        self.python = ["env", f"PYTHONPATH={directory}", sys.executable]
        self.command = [*self.python, "-m", "gpulayer"]

    def cli(self, daemon: Daemon, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the released CLI against a daemon of any version."""
        return self._run(daemon, [*self.command, *arguments])

    def script(self, daemon: Daemon, source: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run Python source that imports the released package."""
        return self._run(daemon, [*self.python, "-c", source, *arguments])

    def _run(self, daemon: Daemon, command: list[str]) -> subprocess.CompletedProcess[str]:
        env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
        return subprocess.run(
            command, env=env, cwd=daemon.home, input="", capture_output=True, text=True, timeout=2 * SECONDS_MAX
        )

    def start(self, daemon: Daemon, *options: str, env: dict[str, str] | None = None) -> Daemon:
        """Start a daemon as this release, and check that the released code answers."""
        daemon.command = list(self.command)
        daemon.start(*options, env=env)
        assert daemon.call("GET", "/v1/status")["version"] == self.version
        return daemon

    def runs_shims_of(self, daemon: Daemon) -> bool:
        """Return whether the daemon has shims and all of them run the released code."""
        shims = daemon.shims_on_host()
        return bool(shims) and all(bytes(self.directory) in read(f"/proc/{pid}/cmdline") for pid in shims)


def extract(version: str, parent: Path = CACHE) -> Release:
    """Extract a release below `parent` unless another test process has, or skip the test if the history lacks it."""
    directory, commit = parent / f"release-{version}", COMMITS[version]
    parent.mkdir(parents=True, exist_ok=True)
    with open(parent / f"release-{version}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            if shutil.which("git") is None:
                pytest.skip(f"git is required to extract release {version}")
            archive = subprocess.run(["git", "archive", commit, "gpulayer"], cwd=ROOT, capture_output=True, timeout=60)
            if archive.returncode != 0:
                pytest.skip(f"release {version} ({commit[:7]}) is not in this clone; run git fetch --unshallow")
            partial = parent / f"release-{version}.partial"
            partial.mkdir(exist_ok=True)
            subprocess.run(["tar", "-x"], input=archive.stdout, cwd=partial, check=True, timeout=60)
            partial.rename(directory)
        assert compileall.compile_dir(directory, quiet=1)
    return Release(version, directory)


def upgrade(daemon: Daemon) -> Daemon:
    """Restart a daemon as the current version, the way systemd does."""
    if daemon.is_running:
        assert daemon.stop() == 0, daemon.log_tail()
    daemon.command = list(GPULAYER)
    daemon.start()
    assert daemon.call("GET", "/v1/status")["version"] == gpulayer.__version__
    return daemon


def upgrade_at_once(daemons: Sequence[Daemon]) -> None:
    """Stop every daemon before the first one starts as the current version."""
    for daemon in reversed(daemons):
        assert daemon.stop() == 0, daemon.log_tail()
    for daemon in daemons:
        upgrade(daemon)
