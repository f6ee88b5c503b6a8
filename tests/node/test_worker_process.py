"""The daemon kills a gateway worker that cannot serve, and no other."""

import signal
import socket
import subprocess
import sys

import pytest
import trio

from gpulayer.node.gateway.worker_process import HUNG_SECONDS, START_SECONDS_MAX, WorkerProcess
from gpulayer.runtime.watch import Watch
from gpulayer.wire.gateway import Notice, WorkerStatus, frame
from tests.integration.daemon import wait_for

# It passes its input on to the daemon. On "drop", it closes the link and accepts the next one.
WORKER = """
import os, socket, sys
control = socket.socket(fileno=int(sys.argv[1]))
connection, _ = control.accept()
while data := os.read(0, 4096):
    if data == b"drop":
        connection.close()
        connection, _ = control.accept()
    else:
        connection.sendall(data)
"""


@pytest.fixture
def process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    with socket.socket(socket.AF_UNIX) as control, open("w.stderr", "wb") as stderr:
        control.bind("w.sock")
        control.listen()
        command = [sys.executable, "-S", "-c", WORKER, str(control.fileno())]
        started = subprocess.Popen(
            command, stdin=subprocess.PIPE, stderr=stderr, bufsize=0, pass_fds=[control.fileno()]
        )
    with started:
        yield started
        started.kill()


async def pass_seconds(clock, count):
    for _ in range(count):
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(1)
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize("is_adopted", [False, True])
async def test_a_worker_is_killed_only_after_an_unbroken_silence(tmp_path, process, mock_clock, is_adopted):
    worker = WorkerProcess(tmp_path / "w.sock", None if is_adopted else process)
    sender, reports = trio.open_memory_channel(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, Watch(None), sender.send_nowait)
        await pass_seconds(mock_clock, START_SECONDS_MAX - 1)
        for _ in range(2):
            assert not worker.was_hung
            process.stdin.write(frame(WorkerStatus(pid=process.pid, index=0, settings=b"", port=1)))
            await reports.receive()
            await pass_seconds(mock_clock, HUNG_SECONDS)
        assert not worker.was_hung
        await pass_seconds(mock_clock, 1)
        assert worker.was_hung
        assert process.wait(60) == -signal.SIGKILL
    assert list(tmp_path.iterdir()) == []


def status_of(process, **more):
    return WorkerStatus(pid=process.pid, index=0, settings=b"", port=1, **more)


async def test_a_worker_that_hung_before_the_daemon_began_is_killed(tmp_path, process, mock_clock):
    worker = WorkerProcess(tmp_path / "w.sock")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, Watch(None), print)
        await pass_seconds(mock_clock, START_SECONDS_MAX)
        assert process.wait(60) == -signal.SIGKILL


@pytest.mark.parametrize("fault", ["reports only errors", "does not retire"])
async def test_a_broken_worker_is_killed_although_it_is_not_silent(tmp_path, process, mock_clock, fault):
    worker = WorkerProcess(tmp_path / "w.sock", process)
    sender, reports = trio.open_memory_channel(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, Watch(None), sender.send_nowait)
        message = status_of(process)
        process.stdin.write(frame(message))
        await reports.receive()
        await pass_seconds(mock_clock, 1)
        if fault == "does not retire":
            worker.retire()
        else:
            message = Notice(event="internal_error", details={})
        for _ in range(HUNG_SECONDS):
            process.stdin.write(frame(message))
            await reports.receive()
            await pass_seconds(mock_clock, 1)
        assert process.wait(60) == -signal.SIGKILL


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_worker_whose_link_fails_finishes_its_requests_unless_it_hangs(tmp_path, process, mock_clock, hangs):
    worker = WorkerProcess(tmp_path / "w.sock", process)
    sender, reports = trio.open_memory_channel(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, Watch(None), sender.send_nowait)
        process.stdin.write(frame(status_of(process)))
        await reports.receive()
        process.stdin.write(b"drop")
        await trio.to_thread.run_sync(wait_for, lambda: not worker.path.exists())
        if hangs:
            await pass_seconds(mock_clock, HUNG_SECONDS + 1)
            assert process.wait(60) == -signal.SIGKILL
        else:
            process.stdin.write(frame(status_of(process, is_retiring=True)))
    assert (worker.was_hung, process.poll() is not None) == (hangs, hangs)
