"""Observe the inputs and checkpoints that are on their way to a daemon."""

import os
import signal
import time
from contextlib import suppress


def arrived_bytes(daemon):
    total = 0
    for directory, _, names in os.walk(daemon.data_dir / "sandboxes/.arriving"):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(f"{directory}/{name}").st_size
    return total


def freeze_at(sender, receiver, size):
    """Let the sender run in short steps, and leave it stopped once that much has arrived."""
    deadline = time.monotonic() + 60
    while arrived_bytes(receiver) < size:
        os.kill(sender.pid, signal.SIGCONT)
        assert time.monotonic() < deadline, receiver.log_tail()
        time.sleep(0.004)
        os.kill(sender.pid, signal.SIGSTOP)


def written_bytes(daemon):
    with open(f"/proc/{daemon.pid}/io") as counts:
        return int(dict(line.split(":") for line in counts)["wchar"])
