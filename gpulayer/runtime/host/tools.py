"""Offer programs of gpulayer's own to jobs, such as the single executable's uv. Blocks briefly.

The executable unpacks itself into a private directory that changes with each version. So jobs get uv at a fixed path in
the data directory, which the shim also shows to accounts.
"""

import os
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

import structlog

from gpulayer.files.atomic import atomic_write
from gpulayer.shim.account import TOOLS

log = structlog.get_logger()


def with_tools(env: Mapping[str, str], data_dir: Path, default_path: str) -> Mapping[str, str]:
    """Return the daemon's environment with uv at the end of its PATH, so that the host's own uv wins."""
    if not getattr(sys, "frozen", False):
        return env
    directory = data_dir / TOOLS
    try:
        _publish(Path(sys.executable).with_name("uv"), directory)
    except OSError as error:
        log.warning("tools.unavailable", error=str(error), hint="install uv, or fix the cause and restart the daemon")
    return {**env, "PATH": f"{env.get('PATH') or default_path}:{directory}"}


def publish_tool(program: Path, directory: Path) -> None:
    """Copy a small file there, unless it is there already. Raises OSError."""
    target = directory / program.name
    if not target.exists() or target.read_bytes() != program.read_bytes():
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)
        atomic_write(target, program.read_bytes(), mode=0o644)


def _publish(program: Path, directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    # A job may be running the previous version.
    staged = directory / ".new"
    staged.unlink(missing_ok=True)
    try:
        try:
            os.link(program, staged)
        except OSError:  # another disk
            shutil.copyfile(program, staged)
        staged.chmod(0o755)
        staged.replace(directory / program.name)
    finally:
        staged.unlink(missing_ok=True)
