"""Find a job's files as its user would (P17): with `job cp`, and with the commands that `job status` prints.

This module imports nothing from the product. It runs the command line, and compares the bytes that arrive.
"""

import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import trio

from tests.virtual.program import is_whole

COPY_COMMAND = re.compile(r"gpulayer (job cp [^`;\n]+)")
RESTORE_COMMAND = re.compile(r"gpulayer (job files \S+ --restore \d+)")
ANY_COMMAND = re.compile(r"gpulayer (job [^`;\n]+)")
LOAD_COMMAND = re.compile(r"gpulayer (job files \S+ --load j-\w+)")


async def gpulayer(host, *arguments, directory=None):
    """Return what a command prints. It runs in a thread, so that no time jumps meanwhile."""
    command = [sys.executable, "-m", "gpulayer", *arguments]
    env = os.environ | {"GPULAYER_DATA_DIR": str(host.data_dir)}

    def run():
        return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=120)

    done = await trio.to_thread.run_sync(run)
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout + done.stderr


async def restore_commands(host, job):
    return [shlex.split(each) for each in RESTORE_COMMAND.findall(await gpulayer(host, "job", "status", job))]


def load_commands(text):
    return [shlex.split(each) for each in LOAD_COMMAND.findall(text)]


def commands_in(text):
    return [shlex.split(each) for each in ANY_COMMAND.findall(text)]


async def out_of_reach(host, job, names, *, mib=1):
    """Return the files among `names` that no command fetches, and all that the commands have printed."""
    missing = set(names)
    if not missing:
        return missing, ""
    transcript = await gpulayer(host, "job", "status", job)
    printed = [shlex.split(each) for each in COPY_COMMAND.findall(transcript)]
    for arguments in (["job", "cp", f"{job}:.", "current"], *reversed(printed)):
        with tempfile.TemporaryDirectory(dir=host.data_dir.parent) as directory:
            transcript += f"$ gpulayer {shlex.join(arguments)}\n"
            transcript += await gpulayer(host, *arguments, directory=directory)
            missing -= _whole_files(directory, missing, mib)
        if not missing:
            break
    return missing, transcript


def _whole_files(directory, names, mib):
    return {path.name for path in Path(directory).rglob("*") if path.name in names and is_whole(path, mib)}
