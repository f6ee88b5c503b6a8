"""Take the user's own daemon out of the systemd scope of the terminal in which it is started.

tmux and desktop terminals put each pane in a scope of the user's service manager. By default, systemd stops such a
scope as a whole when the kernel kills one of its processes for lack of memory, which would end the daemon and all jobs.

A login session's scope already has OOMPolicy=continue, and needs no lingering to outlast the logout. A daemon leaves it
only on a host that kills sessions (logout.py).
"""

import re
import subprocess
from collections.abc import Mapping, Sequence

PROBE_SECONDS_MAX = 5.0
# Delegate: the daemon creates one cgroup per replica. --collect: a scope that has failed does not stay listed.
_OPTIONS = ("--scope", "--quiet", "--collect", "--description=gpulayer", "--property=Delegate=yes")
# Scopes have this property from systemd 253. Earlier releases may refuse it.
_CONTINUE = "--property=OOMPolicy=continue"


def in_own_scope(
    command: Sequence[str], environment: Mapping[str, str], *, cgroup: str, uid: int, leaves_session: bool = False
) -> list[str]:
    """Wrap a command in systemd-run, which keeps its pid, if a trial succeeds. `cgroup` is /proc/self/cgroup."""
    manager = re.search(r"/user@(\d+)\.service/", cgroup)
    is_in_pane = manager is not None and uid in (0, int(manager[1]))
    would_be_expanded = any("$" in word for word in command)  # by some releases of systemd-run
    if not (is_in_pane or leaves_session) or would_be_expanded:
        return list(command)
    plain = ["systemd-run", *(["--user"] if uid else []), *_OPTIONS]
    for wrapper in ([*plain, _CONTINUE, "--"], [*plain, "--"]):
        if _succeeds([*wrapper, "true"], environment):
            return [*wrapper, *command]
    return list(command)


def _succeeds(command: Sequence[str], environment: Mapping[str, str]) -> bool:
    try:
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_SECONDS_MAX
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return done.returncode == 0
