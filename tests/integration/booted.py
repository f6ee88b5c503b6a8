"""Run a Python script under a real systemd.

systemd-nspawn boots this host's root file system with a private network and an in-memory overlay, and starts only the
units that the script needs. Needs root and systemd-nspawn.
"""

import json
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.root import require_root

REPOSITORY = Path(__file__).parents[2]

# Runs in the container after boot, and writes `seen` as JSON. The container's timeout bounds it.
FRAME = r"""
import json, subprocess, time, traceback
seen = {}
def sh(*words, **options):
    return subprocess.run(words, capture_output=True, text=True, timeout=90, **options)
def active():
    return sh("systemctl", "is-active", "gpulayer").stdout.strip()
def wait_for(what, test):
    deadline = time.monotonic() + 90
    while not test():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited 90 s: {what}")
        time.sleep(0.1)
def pids():
    done = sh(G, "job", "status", "web", "--json")
    replicas = json.loads(done.stdout)["replicas"] if done.returncode == 0 else []
    return [each["pid"] for each in replicas if each["state"] == "ready"]
def alive(pid):
    return sh("test", "-d", f"/proc/{pid}").returncode == 0
try:
SCRIPT
except BaseException:
    seen["error"] = traceback.format_exc() + sh("journalctl", "--no-pager", "-n", "50").stdout
json.dump(seen, open("/opt/seen.json", "w"))
subprocess.run(["systemctl", "poweroff"])
"""
UNIT = f"""[Unit]
Wants=gpulayer.service
After=gpulayer.service
[Service]
Type=simple
ExecStart={sys.executable} /opt/drill.py
"""


def run_booted(place: Path, program: object, script: str, files: Mapping[str, bytes]) -> dict:
    """Boot with `files` added, run `script` with `program` as G, and return what it put into `seen`."""
    require_root()
    if not shutil.which("systemd-nspawn") or not Path("/lib/systemd/systemd").exists():
        pytest.skip("needs systemd and systemd-nspawn (packages systemd, systemd-container)")
    drill = f"G = {str(program)!r}" + FRAME.replace("SCRIPT", textwrap.indent(script, "    "))
    with _this_host_again(place) as root:
        # Hide any node that is installed on this host.
        for hidden in ("var/lib/gpulayer", "var/lib/gpulayer-runtime", "etc/gpulayer"):
            shutil.rmtree(root / hidden, ignore_errors=True)
        (root / "etc/systemd/system/gpulayer.service").unlink(missing_ok=True)
        own = {"etc/systemd/system/drill.service": UNIT.encode(), "opt/drill.py": drill.encode()}
        for name, content in {**own, **files}.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_bytes(content)
        places = {place for place in (str(REPOSITORY), sys.prefix, sys.base_prefix) if _is_hidden(place)}
        booted = _run(
            [
                *("systemd-nspawn", "--boot", "--directory", str(root), "--private-network"),
                *("--register=no", "--keep-unit", "--link-journal=no"),
                *(f"--bind-ro={place}" for place in sorted(places)),
                "systemd.unit=drill.service",
            ],
            300,
        )
        report = root / "opt/seen.json"
        assert report.exists(), f"the drill left no report: {booted.stdout[-2000:]}"
        seen = json.loads(report.read_text())
    assert "error" not in seen, json.dumps(seen, indent=1).replace("\\n", "\n")
    return seen


def _is_hidden(place: str) -> bool:
    """Return whether the path is on a file system other than the root, or under one that systemd-nspawn mounts."""
    return os.stat(place).st_dev != os.stat("/").st_dev or place.startswith("/tmp/")


@contextmanager
def _this_host_again(place: Path) -> Iterator[Path]:
    """Provide an overlay of the root file system whose changes are discarded afterwards."""
    changes, root = place / "changes", place / "root"
    for directory in (changes, root):
        directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "gpulayer-test", str(changes)], check=True)
    try:
        for name in ("upper", "work"):
            (changes / name).mkdir()
        layers = f"lowerdir=/,upperdir={changes}/upper,workdir={changes}/work"
        mounted = _run(["mount", "-t", "overlay", "gpulayer-test", "-o", layers, str(root)], 60)
        if mounted.returncode != 0:
            pytest.skip(f"the root of this host cannot be under an overlay: {mounted.stdout}")
        try:
            yield root
        finally:
            subprocess.run(["umount", "-l", str(root)], check=True)
    finally:
        subprocess.run(["umount", "-l", str(changes)], check=True)


def _run(words: list[str], seconds: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        words,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=seconds,
        check=False,
    )
