"""Provide conda-forge environments, and run commands and test files in them."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.cache import CACHE

REPOSITORY = Path(__file__).parents[2]


def run(*command, check=True, env=None, **options):
    environment = os.environ | {name: str(value) for name, value in (env or {}).items()}
    done = subprocess.run(
        [*map(str, command)], capture_output=True, text=True, timeout=550, env=environment, check=False, **options
    )
    assert not check or done.returncode == 0, f"{command}:\n{done.stdout[-5000:]}\n{done.stderr[-5000:]}"
    return done


def conda_environment(package, *more):
    """Return the prefix of a cached environment with these conda-forge packages, named after the first."""
    prefix = CACHE / package.replace("=", "-")
    if not (prefix / ".created").exists():
        if not shutil.which("micromamba"):
            pytest.skip("needs micromamba")
        shutil.rmtree(prefix, ignore_errors=True)
        run("micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", package, *more)
        (prefix / ".created").touch()
    return prefix


def passed_in_pytest(*arguments, under="/tmp", python=sys.executable, env=None):
    """Run test files in another process, and return how many tests passed. Fails if any did not."""
    # pytest's own temporary paths would be too long for the daemons' sockets when nested.
    with tempfile.TemporaryDirectory(dir=under, prefix="") as temporary:
        env = {"PYTEST_DEBUG_TEMPROOT": temporary, **(env or {})}
        done = run(python, "-m", "pytest", "-q", "-x", "-m", "not full", *arguments, cwd=REPOSITORY, env=env)
    return int(re.findall(r"(\d+) passed", done.stdout)[-1])


def as_another_version(executable, path, digit="0"):
    """Copy the executable with another digest in its name, so that it unpacks as a different version."""
    content, count = re.subn(
        rb"(gpulayer-[0-9.]+-)[0-9a-f]{16}", lambda found: found[1] + digit.encode() * 16, executable.read_bytes()
    )
    assert count
    path.write_bytes(content)
    path.chmod(0o755)
    return path
