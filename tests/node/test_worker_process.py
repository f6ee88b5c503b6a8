"""The daemon kills a gateway worker that has stopped reporting, and no other."""

import signal
import socket
import subprocess
import sys

import pytest
import trio

from gpulayer.node.gateway.worker_process import HUNG_SECONDS, START_SECONDS_MAX, WorkerProcess
from gpulayer.runtime.watch import Watch
from gpulayer.wire.gateway import WorkerStatus, frame

# It passes its input on to the daemon.
WORKER = """
import os, socket, sys
connection, _ = socket.socket(fileno=int(sys.argv[1])).accept()
while data := os.read(0, 4096):
    connection.sendall(data)
"""


@pytest.fixture
def process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    with socket.socket(socket.AF_UNIX) as control:
        control.bind("w.sock")
        control.listen()
        command = [sys.executable, "-S", "-c", WORKER, str(control.fileno())]
        started = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, pass_fds=[control.fileno()])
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
