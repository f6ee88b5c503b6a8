"""A command in a coding agent's sandbox, whose seccomp filter answers as that of Codex does: with EPERM."""

import platform
import subprocess
import sys

import pytest

from tests.wording import pin

pytestmark = pytest.mark.shared_daemon

SYSTEM_CALLS = {"x86_64": {"socket": 41, "connect": 42}, "aarch64": {"socket": 198, "connect": 203}}
# Denies one system call, and executes Python with the other arguments.
SANDBOX = """
import ctypes, errno, os, struct, sys
LOAD_NUMBER, SKIP_UNLESS_EQUAL, RETURN, FAIL, ALLOW = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
NO_NEW_PRIVILEGES, SECCOMP, FILTER = 38, 22, 2
steps = [(LOAD_NUMBER, 0, 0, 0), (SKIP_UNLESS_EQUAL, 0, 1, int(sys.argv[1]))]
steps += [(RETURN, 0, 0, FAIL | errno.EPERM), (RETURN, 0, 0, ALLOW)]
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
assert prctl(NO_NEW_PRIVILEGES, word(1), word(0), word(0), word(0)) == 0
assert prctl(SECCOMP, word(FILTER), struct.pack("HP", len(steps), ctypes.addressof(program))) == 0
os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
"""
ASYNC_CLIENT = """
import anyio, gpulayer, sys
async def main():
    async with gpulayer.aio.connect(sys.argv[1]) as client:
        await client.whoami()
anyio.run(main)
"""
OF_CODEX = {"CODEX_SANDBOX_NETWORK_DISABLED": "1"}


def sandboxed(daemon, call, *arguments, env=None):
    if platform.machine() not in SYSTEM_CALLS:
        pytest.skip("the numbers of this machine's system calls are unknown")
    command = [sys.executable, "-c", SANDBOX, str(SYSTEM_CALLS[platform.machine()][call]), *arguments]
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)} | (env or {})
    return subprocess.run(command, env=env, cwd=daemon.home, capture_output=True, text=True, timeout=60)


def test_the_error_names_the_sandbox_and_not_another_user(daemon):
    done = sandboxed(daemon, "connect", "-m", "gpulayer", "job", "list", env=OF_CODEX)
    assert "Codex's sandbox" in done.stderr
    pin(done.stderr, str(daemon.socket))


@pytest.mark.full
@pytest.mark.parametrize("call", ["connect", "socket"])
def test_any_sandbox_is_named_for_each_way_to_connect(daemon, call):
    for arguments in (
        ["-m", "gpulayer", "run", "true"],
        ["-m", "gpulayer", "status"],
        ["-m", "gpulayer", "token", "create", "--role", "agent", "--for", "1h"],
        ["-m", "gpulayer", "job", "list", "--url", daemon.url, "--token", "gpl_x"],
        ["-c", ASYNC_CLIENT, f"unix://{daemon.socket}"],
        ["-c", ASYNC_CLIENT, daemon.url],
    ):
        errors = sandboxed(daemon, call, *arguments).stderr
        assert ("a sandbox" in errors, "sudo" in errors) == (True, False), (arguments, errors)
