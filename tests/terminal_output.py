"""Run a command of the CLI with a terminal as its output."""

import os
import subprocess
import termios
from contextlib import suppress


def on_terminal(daemon, *arguments, lines, columns=120, command=None):
    """Return what a command that succeeds writes to stdout and stderr."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (lines, columns))
    environment = {key: value for key, value in daemon.env.items() if key not in ("LINES", "COLUMNS")}
    environment["GPULAYER_DATA_DIR"] = str(daemon.data_dir)
    command = [*(command or daemon.command), *arguments]
    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs) as process:
        os.close(theirs)
        chunks = []
        with suppress(OSError):  # EIO, once the command has closed its end
            while chunk := os.read(ours, 65536):
                chunks.append(chunk)
    os.close(ours)
    output = b"".join(chunks).decode()
    assert process.returncode == 0, output
    return output
