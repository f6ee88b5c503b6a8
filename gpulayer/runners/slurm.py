"""Unpack the package slurm_job into a private directory, and have it run the job's script.

This file is the job's command, as `run SCRIPT ARG…`. It travels in a variable (optional/slurm/cli/payload.py).
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import sys
import tempfile
import zlib
from contextlib import suppress


def private_directory() -> str:
    """Create a directory whose programs can run. On a noexec mount, a shell would go on to the host's own Slurm."""
    for parent in (os.environ["GPULAYER_SANDBOX"], os.environ.get("TMPDIR", "/tmp"), os.getcwd()):
        with suppress(OSError):
            if not os.statvfs(parent).f_flag & os.ST_NOEXEC:
                return tempfile.mkdtemp(prefix=".slurm-", dir=parent)
    sys.exit("sbatch: error: the sandbox, $TMPDIR and the working directory are all read-only or mounted noexec")


def unpack(library: str) -> None:
    package = os.environ.pop("GL_SBATCH_PACKAGE", None)
    if package is None:
        with open(f"{os.path.dirname(os.environ['GPULAYER_JOB_SOCKET'])}/runner") as provided:
            package = provided.read()
    sources = json.loads(zlib.decompress(base64.b85decode(package)))
    os.makedirs(f"{library}/gpulayer/runners/slurm_job")
    for name, source in sources.items():
        with open(f"{library}/gpulayer/{name}", "w", encoding="utf-8") as file:
            file.write(source)
    sys.path.insert(0, library)


def main(arguments: list[str]) -> int:
    home = private_directory()
    try:
        unpack(f"{home}/lib")
        from gpulayer.runners.slurm_job.batch import run

        status = run(arguments, home)
    finally:
        shutil.rmtree(home, ignore_errors=True)
    if status < 0:  # let the shim see the signal that ended the script
        with suppress(OSError):
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(sys.argv[2:]))
