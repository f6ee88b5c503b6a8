"""Tell a dropped ssh connection from a reader such as head. Without a terminal, both only close a pipe."""

import os
import select
import time

lazy from gpulayer.shim import tree
lazy from gpulayer.shim.tree import ProcessStat

# sshd closes the session's pipes a moment before it exits.
EXIT_SECONDS_MAX = 0.5
POLL_SECONDS = 0.02


class SshSession:
    """Create it while the connection is still up. Outside ssh, it never counts as dropped."""

    def __init__(self) -> None:
        self.is_remote = "SSH_CONNECTION" in os.environ and not any(map(os.isatty, (0, 1, 2)))
        # sshd starts its command as the leader of a new session.
        self._leader = _process_stat(os.getsid(0)) if self.is_remote else None

    def has_dropped(self) -> bool:
        """Call this when a pipe has lost its reader. It may block for a moment."""
        if not self.is_remote:
            return False
        deadline = time.monotonic() + EXIT_SECONDS_MAX
        while not (_has_lost_own_stderr() or self._has_lost_sshd()):
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_SECONDS)
        return True

    def _has_lost_sshd(self) -> bool:
        if self._leader is None:
            return False
        leader = _process_stat(self._leader.pid)
        return leader is None or leader.ppid != self._leader.ppid


def _process_stat(pid: int) -> ProcessStat | None:
    return tree.process_stat(pid)


def _has_lost_own_stderr() -> bool:
    """head closes only one pipe. This also shows the end of a session whose connection is shared, and stays up."""
    return not os.path.sameopenfile(1, 2) and has_lost_reader(2)


def has_lost_reader(fd: int) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLERR | select.POLLHUP)
    return bool(poll.poll(0))
