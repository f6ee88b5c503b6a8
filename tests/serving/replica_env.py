"""Read a running replica's environment from /proc."""

from tests.integration.daemon import Daemon, environment


def variables(daemon: Daemon, job: str, index: int = 0) -> dict[str, str]:
    """Wait until the replica has a process, and return that process's environment."""
    pid = daemon.wait_replica(job, lambda replica: replica["pid"] is not None, index)["pid"]
    return dict(line.decode().split("=", 1) for line in environment(pid) if b"=" in line)


def without_user(daemon: Daemon) -> Daemon:
    """Remove the variables that systemd does not set for a system unit. Call before the daemon starts."""
    for name in ("HOME", "USER", "LOGNAME"):
        daemon.env.pop(name, None)
    return daemon
