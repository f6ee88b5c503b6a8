"""The requests with which a client reaches a run's terminal or its streams."""

import os

import pytest
import trio

from gpulayer.model.errors import Refused, Unreachable
from gpulayer.runtime.process.run_terminal import RunTerminal, read_rest


class Link:
    """A shim that greets on each socket that it gets."""

    def __init__(self, *, ok=True):
        self.requests = []
        self._reply = {"ok": ok, "offset": 5, "error": {"message": "it has ended"}}

    async def request(self, op, *, timeout_seconds, fds=(), **fields):
        await trio.lowlevel.checkpoint()
        self.requests.append((op, fields))
        for fd in fds:
            os.write(fd, b"hello")
        return self._reply


async def test_a_visit_never_replaces_an_attached_client(autojump_clock):
    link = Link()
    terminal = RunTerminal(lambda: link)
    stream, offset = await terminal.attach(3, 24, 80)
    async with stream:
        assert (await stream.receive_some(), offset) == (b"hello", 5)
        with trio.move_on_after(15):
            await terminal.attend()
    for seconds in (1, 25):  # the first is too soon after the last visit
        with trio.move_on_after(seconds):
            await terminal.attend()
    visit = ("attach", {"offset": 2**53})
    assert link.requests == [("attach", {"offset": 3, "rows": 24, "columns": 80}), visit, visit]


async def test_the_shim_learns_of_a_resize_and_of_a_cancelled_client():
    link = Link()
    terminal = RunTerminal(lambda: link)
    await terminal.resize(30, 100)
    with await terminal.connect_streams(is_relayed=True) as streams:
        assert await streams.recv(10) == b"hello"
    with trio.CancelScope() as scope:
        scope.cancel()
        await terminal.note_client_left()
    assert link.requests == [
        ("terminal", {"rows": 30, "columns": 100}),
        ("streams", {"is_relayed": True}),
        ("streams_left", {}),
    ]
    assert await terminal.is_open()


async def test_an_ended_run_refuses_clients():
    terminal = RunTerminal(lambda: Link(ok=False))
    with pytest.raises(Refused, match="cannot attach: it has ended") as attaching:
        await terminal.attach(0, 24, 80)
    with pytest.raises(Refused, match="the command is not running") as connecting:
        await terminal.connect_streams(is_relayed=False)
    for caught in (attaching, connecting):
        assert (caught.value.code, caught.value.hint) == ("replica_ended", "see gpulayer job status")
    assert not await terminal.is_open()


async def test_a_terminal_without_a_shim_is_unreachable(tmp_path):
    terminal = RunTerminal(lambda: None)
    await terminal.note_client_left()
    with pytest.raises(Unreachable, match="cannot reach the terminal: the shim is not connected") as caught:
        await terminal.resize(1, 1)
    assert (caught.value.hint, read_rest(tmp_path)) == ("see gpulayer job status", [])
