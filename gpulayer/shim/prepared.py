"""Start a prepared process, and later let it become a run.

A *prepared process* is a model's command that has done its imports and waits (runtime/weights/vllm_start.py). Its
parent is a process that will be the shim of the model's next attempt (spawner.py), so the run is in that shim's tree.
It has its account and its mounts from the beginning, because a process with threads cannot enter a namespace later.
Only its cgroup, its output and LATE_VARIABLES change when it becomes the run.

The process is the job's own, so its messages are not trusted, and no wait for it is unbounded.
"""

import json
import os
import select
import socket
from contextlib import suppress
from typing import Any

from gpulayer.shim import background, launch, limits, requests, shared_memory, tree
from gpulayer.shim.launch import Command, Launched

type Json = dict[str, Any]

# They differ between two starts of a model. Each placeholder is long enough to be overwritten with the value.
LATE_VARIABLES = {
    **dict.fromkeys(("PORT", "GPULAYER_PORT", "GPULAYER_PORTS", "GPULAYER_REPLICA", "GPULAYER_REPLICAS"), "00000"),
    "GPULAYER_RUN_ID": "prepared".ljust(100, "-"),
}
# A waiting process responds within a millisecond, unless it hangs or has been swapped out.
RESPONSE_SECONDS_MAX = 2.0
MESSAGE_BYTES_MAX = 200
_READY = b"ready"


class Prepared:
    def __init__(self, request: Json) -> None:
        """Start the command of a request, which also has `private_shm` and `nofile`. Raises OSError."""
        self.seconds: float | None = None
        """The CPU time of its imports. Unlike their duration, it does not depend on the GPU's next user."""
        command = requests.command(request)
        self._likeness = _likeness(command)
        self._directory = command.env["GPULAYER_SANDBOX"]
        if request["private_shm"]:
            shared_memory.renew()
        self._socket, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with its, open(os.devnull, "wb") as null:
            env = command.env | LATE_VARIABLES | {"GPULAYER_PREPARE": "1"}
            command = command._replace(env=env, stdin_fd=its.fileno())
            self.pid, report_fd = launch.launch(
                command, stdout_fd=null.fileno(), stderr_fd=null.fileno(), cgroup=None, nofile=request["nofile"]
            )
        os.close(report_fd)  # a failed exec also closes the socket

    def wait(self, daemon_fd: int) -> str:
        """Tell the daemon how the imports have ended. Return the attempt's directory, or "" if there will be none."""
        while daemon_fd not in select.select([daemon_fd, self._socket.fileno()], [], [])[0]:
            message = self._socket.recv(MESSAGE_BYTES_MAX)
            if message != _READY or self.seconds is not None:
                refusal = tree.printable(message.decode(errors="replace"))
                os.write(daemon_fd, json.dumps({"refusal": refusal}).encode())
                return ""
            self.seconds = round(background.cpu_seconds(tree.descendants(os.getpid())), 1)
            os.write(daemon_fd, b"{}")
        message = os.read(daemon_fd, 65536)
        return str(json.loads(message)["dir"]) if message else ""

    def become(self, command: Command, *, stdout_fd: int, stderr_fd: int, cgroup: str | None) -> Launched | str:
        """Make it the run of a command. If it cannot be that run, end it and return why."""
        try:
            if _likeness(command) != self._likeness:
                return self.discard("the command, a variable, a secret or a directory has changed")
            if cgroup is not None:
                limits.move(self.pid, cgroup)
            late = {name: command.env[name] for name in (*LATE_VARIABLES, "GPULAYER_SANDBOX")}
            if command.account is not None:  # as in account.enter
                os.fchown(stdout_fd, command.account.uid, -1)
                os.fchown(stderr_fd, command.account.uid, -1)
            self._socket.settimeout(RESPONSE_SECONDS_MAX)
            socket.send_fds(self._socket, [json.dumps(late).encode()], [stdout_fd, stderr_fd])
            if self._socket.recv(MESSAGE_BYTES_MAX) != _READY:
                return self.discard("it has exited")
        except OSError as error:
            return self.discard(error.strerror or "it does not respond")
        self._socket.close()
        # An empty report means that the command was executed.
        report_read, report_write = os.pipe2(os.O_CLOEXEC)
        os.close(report_write)
        return Launched(self.pid, report_read)

    def discard(self, why: str = "") -> str:
        """End the process, and return `why`."""
        self._socket.close()
        tree.kill_all(lambda: tree.descendants(os.getpid()))
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        return why

    def remove_link(self) -> None:
        """Remove the path under which the imports saw the working directory. Call this after the run."""
        with suppress(OSError):
            os.unlink(f"{self._directory}/work")
            os.rmdir(self._directory)


def _likeness(command: Command) -> str:
    """Describe a command without what may differ between a prepared process and its run."""
    env = sorted((name, value) for name, value in command.env.items() if name not in LATE_VARIABLES)
    # An account's mounts would still show a cache that has been replaced.
    inodes = [os.stat(path).st_ino for path in command.shared if os.path.isdir(path)]
    described = json.dumps([command._replace(env={}), env, inodes])
    return described.replace(os.path.basename(command.env["GPULAYER_SANDBOX"]), "")
