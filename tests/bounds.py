"""Protect the machine from a test that may run wild: `python -m tests.bounds COMMAND…`, or the decorator `bounded`.

The command gets a pid namespace, so it can signal only its own processes, and all of them end with it. Its limits share
no code with gpulayer's, which may be the ones that fail. Root ignores the limit on processes, so it gets cgroups too.
"""

import ctypes
import functools
import os
import resource
import signal
import subprocess
import sys
from contextlib import suppress
from inspect import Parameter, Signature
from pathlib import Path

ROOT = Path(__file__).parents[1]
COMMAND = (sys.executable, "-I", __file__)
PROCESSES_MAX = 2000
MEMORY_BYTES_MAX = 4 * 2**30
UNAVAILABLE = 77
"""The exit code if this account can create no namespace."""
_INSIDE = "GPULAYER_TEST_BOUNDED"
_CGROUPS = Path("/sys/fs/cgroup")
_LIMITS = {"pids.max": PROCESSES_MAX, "memory.max": MEMORY_BYTES_MAX, "memory.limit_in_bytes": MEMORY_BYTES_MAX}
_LIBC = ctypes.CDLL(None, use_errno=True)
_PRIVATE_TREE = 1 << 14 | 1 << 18  # MS_REC | MS_PRIVATE
_PR_SET_PDEATHSIG = 1


def bounded(test):
    """Run each case of a test in a pytest of its own, within the bounds. Put it above the test's markers."""
    if os.environ.get(_INSIDE):
        return test
    import pytest  # the program needs none

    @functools.wraps(test)
    def outside(request, tmp_path, **_):
        options = ("-q", "--tb=short", "--real-starts", f"--basetemp={tmp_path}/t")
        command = [*COMMAND, sys.executable, "-m", "pytest", *options, request.node.nodeid]
        done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if done.returncode == UNAVAILABLE:
            pytest.skip(done.stderr)
        if done.returncode or "1 passed" not in done.stdout:
            pytest.fail(done.stdout + done.stderr, pytrace=False)

    # Without the test's fixtures, which are set up inside.
    varied = [mark.args[0] for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
    names = ("request", "tmp_path", *varied)
    outside.__signature__ = Signature([Parameter(name, Parameter.KEYWORD_ONLY) for name in names])
    return outside


def _new_cgroups():
    """Return cgroups with the limits. Version 2 has one tree, in which a cgroup with processes has no children."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    parents = [_CGROUPS / name / own[name].lstrip("/") for name in ("memory", "pids") if name in own]
    made = []
    for parent in parents or [_CGROUPS / os.path.dirname(own[""]).lstrip("/")]:
        with suppress(OSError):  # only root may, and in a container not even root
            (group := parent / f"bounded-{os.urandom(4).hex()}").mkdir()
            made.append(group)
            for name, value in _LIMITS.items():
                if (group / name).exists():
                    (group / name).write_text(str(value))
    return made


def _enter_namespaces():
    """The next child is the first process of a pid namespace."""
    uid, gid = os.geteuid(), os.getegid()
    if uid:
        os.unshare(os.CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    os.unshare(os.CLONE_NEWPID)


def _be_first_process(command, cgroups):
    """Run the command, reap the orphans, and return the exit code."""
    _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    os.unshare(os.CLONE_NEWNS)
    if _LIBC.mount(None, b"/", None, _PRIVATE_TREE, None) or _LIBC.mount(b"proc", b"/proc", b"proc", 0, None):
        print(f"cannot mount /proc for a pid namespace: {os.strerror(ctypes.get_errno())}", file=sys.stderr)
        return UNAVAILABLE
    for group in cgroups:
        (group / "cgroup.procs").write_text("0")
    for kind, most in ((resource.RLIMIT_NPROC, PROCESSES_MAX), (resource.RLIMIT_DATA, MEMORY_BYTES_MAX)):
        resource.prlimit(0, kind, (most, resource.getrlimit(kind)[1]))
    child = os.posix_spawnp(command[0], command, os.environ | {_INSIDE: "1"}, setsigdef=[signal.SIGPIPE])
    while True:
        pid, status = os.wait()
        if pid == child:
            return os.waitstatus_to_exitcode(status)


def main(command):
    try:
        _enter_namespaces()
    except OSError as error:
        print(f"cannot create a pid namespace: {error.strerror}", file=sys.stderr)
        return UNAVAILABLE
    cgroups = _new_cgroups()
    if not (first := os.fork()):
        os._exit(_be_first_process(command, cgroups))
    try:
        return os.waitstatus_to_exitcode(os.waitpid(first, 0)[1])
    finally:
        for group in cgroups:
            for directory, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):  # after an interrupt, its processes are still ending
                    os.rmdir(directory)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
