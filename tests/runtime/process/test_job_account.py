"""Calling a function on a user's files, under the account of the user's job."""

import os

import trio
import trio.testing

from gpulayer.runtime.process import job_account


def test_the_time_limit_holds_for_a_child_that_cannot_be_killed(tmp_path, monkeypatch):
    """A process that waits for a hanging FUSE mount outlives SIGKILL. Its task's end must still be reported."""
    open_process = trio.lowlevel.open_process
    monkeypatch.setattr(trio.lowlevel, "open_process", lambda _, **options: open_process(["sleep", "10"], **options))
    children = []
    monkeypatch.setattr(trio.Process, "kill", lambda child: children.append(child))

    async def call():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: job_account.call_as_job(os.listdir, "/", tmp_path, has_account=True))
            await trio.testing.wait_all_tasks_blocked(cushion=0.2)
            nursery.cancel_scope.cancel()
        [child] = children
        assert child.poll() is None
        child.terminate()
        await child.wait()

    trio.run(call)
