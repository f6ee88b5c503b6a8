"""Record what this host's GPU drivers answer, for a bug report. Blocks.

A driver may hang or crash, so recorder_child.py asks it, and core/diagnosis/host_recording.py formats the answers.
"""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from gpulayer.core.diagnosis.host_recording import Answers
from gpulayer.runtime.accelerators.host_root import host_root
from gpulayer.runtime.accelerators.nvml import KILL_SECONDS_MAX
from gpulayer.runtime.process.child_env import without_users_modules

CHILD = Path(__file__).with_name("recorder_child.py")
OUTPUT_BYTES_MAX = 16 * 2**20


def ask_drivers(seconds_max: float) -> Answers:
    """Return all that the drivers have answered within the time. Raises OSError."""
    with tempfile.TemporaryFile() as output:
        child = subprocess.Popen(
            [sys.executable, "-P", str(CHILD), str(host_root())],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.DEVNULL,
            env=without_users_modules(os.environ),
        )
        try:
            status = child.wait(seconds_max)
        except subprocess.TimeoutExpired:
            status = None
        finally:
            child.kill()
            with suppress(subprocess.TimeoutExpired):  # a process that is stuck in the driver survives SIGKILL
                child.wait(KILL_SECONDS_MAX)
        output.seek(0)
        written = output.read(OUTPUT_BYTES_MAX)
    lines = []
    for line in written.splitlines():
        with suppress(ValueError):  # the last one may be cut off
            lines.append(json.loads(line))
    return Answers([each for each in lines if isinstance(each, dict) and "place" in each], status)
