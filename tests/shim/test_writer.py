"""The shim finds the program that writes a run's checkpoints."""

import signal
import subprocess
import sys

from gpulayer.shim import tree, writer


def test_a_process_that_ends_during_the_search_is_not_a_killed_writer():
    """Otherwise a `sleep` in a script's loop would make the script's last save doubtful."""
    program = [sys.executable, "-c", "import os; os.write(1, b'a'); os.write(1, b'b'); os.read(0, 1)"]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.read(2)  # by now, the kernel has counted the first write
        listed = tree.process_stat(child.pid)
        assert not writer.find(listed, signal.SIGTERM).survives
    assert writer.find(listed, signal.SIGTERM) is None
