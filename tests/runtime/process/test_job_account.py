"""Calling a function on a user's files, in a child that one server forks."""

import os
import signal

import pytest
import trio

from gpulayer.files.snapshots.environments import redirected_environments
from gpulayer.runtime.process import children, job_account
from gpulayer.shim import tree

pytestmark = pytest.mark.real_start


def processes():
    return [each for each in tree.descendants(os.getpid()) if not each.is_zombie and "child_server" in command_of(each)]


def command_of(process):
    return tree.read(f"/proc/{process.pid}/cmdline").decode()


async def until(count):
    with trio.fail_after(30):
        while len(processes()) != count:  # noqa: ASYNC110
            await trio.sleep(0.02)


async def call(sandbox):
    await job_account.call_as_job(redirected_environments, "/", sandbox, has_account=True)


async def test_a_cancelled_call_kills_its_child(tmp_path):
    os.mkfifo(tmp_path / "attempt.json")  # the child hangs, as on a dead file system
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, tmp_path)
        await until(2)
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    await until(1)


async def test_an_idle_server_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(children, "IDLE_SECONDS", 0.1)
    with pytest.raises(OSError, match="a helper process has failed"):
        await call(tmp_path)
    await until(0)


async def test_a_call_without_a_response_fails_and_a_dead_server_is_replaced(tmp_path):
    (tmp_path / "attempt.json").write_text("{}")
    for _ in range(2):
        with pytest.raises(OSError, match="a helper process has failed"):
            await call(tmp_path)
        await until(1)
        os.kill(processes()[0].pid, signal.SIGKILL)
        await until(0)
        await trio.sleep(0.1)
