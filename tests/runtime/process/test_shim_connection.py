"""The states of an attempt's connection, in orders of events that a real shim shows only by chance."""

import json
import socket
from types import SimpleNamespace

import pytest
import structlog
import trio
import trio.testing

from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import ShimLink, ShimProcess

SHIM = ShimProcess(pid=1234, start_time=1)


class Played:
    """A shim that the test plays, with the daemon's connection to it."""

    def __init__(self, nursery):
        self.is_alive = True
        self.ends = []
        self.heard = []
        self.tasks = nursery
        host = SimpleNamespace(devices=SimpleNamespace(await_locks=lambda attempt: None))
        context = SimpleNamespace(
            id="a", directory="", host=host, log=structlog.get_logger(), start_soon=nursery.start_soon
        )
        self.connection = ShimConnection(context, self.heard.append, self.heard.append, self.on_death)
        self.connection.locks = SimpleNamespace(recover=self.recover_locks)

    async def recover_locks(self, link, hello):
        await trio.lowlevel.checkpoint()

    async def on_death(self, shim):
        self.heard.append("death")

    def connect(self, directory, shim, on_event):
        own, daemons = socket.socketpair()
        daemons.setblocking(False)
        self.ends.append(own)
        self.tasks.start_soon(self.answer, own)
        return ShimLink(daemons, shim, on_event)

    async def answer(self, end):
        await trio.lowlevel.wait_readable(end)
        self.send({"id": json.loads(end.recv(4096))["id"], "ok": True})

    def send(self, message):
        self.ends[-1].sendall(json.dumps(message).encode() + b"\n")

    async def drop_link(self):
        link = self.connection.link
        self.ends[-1].close()
        await link.ended.wait()


@pytest.fixture
async def shim(nursery, monkeypatch):
    played = Played(nursery)
    monkeypatch.setattr(ShimLink, "connect", played.connect)
    monkeypatch.setattr(ShimProcess, "is_alive", lambda _: played.is_alive)
    monkeypatch.setattr(ShimConnection, "kill", lambda *_: pytest.fail("the shim was killed"))
    yield played
    for end in played.ends:
        end.close()


async def test_a_shim_that_dies_right_after_its_hello_leaves_no_link_to_wait_for(shim, monkeypatch, autojump_clock):
    real_hello = ShimLink.hello

    async def hello_that_resumes_after_the_reader(link, **options):
        reply = await real_hello(link, **options)
        shim.is_alive = False
        shim.ends[-1].close()
        await link.ended.wait()
        return reply

    monkeypatch.setattr(ShimLink, "hello", hello_that_resumes_after_the_reader)
    await shim.connection.attach(SHIM, is_certain=True)
    with trio.fail_after(60):
        assert await shim.connection.living_link() is None
    assert (shim.connection.shim, shim.heard) == (None, ["death"])


async def test_a_link_that_closes_again_and_again_is_replaced_each_time(shim, autojump_clock):
    await shim.connection.attach(SHIM, is_certain=True)
    shim.connection.flush_events()
    for _ in range(3):
        await shim.drop_link()
        await trio.testing.wait_all_tasks_blocked()
        assert (shim.connection.link, shim.connection.shim) == (None, SHIM)
        assert not (await shim.connection.living_link()).ended.is_set()
    assert shim.heard == [{"id": 1, "ok": True}] * 3


async def test_events_wait_until_the_run_is_adopted(shim):
    await shim.connection.attach(SHIM, is_certain=True)
    events = [{"event": "exited"}, {"event": "gone"}]
    for event in events:
        shim.send(event)
    await trio.testing.wait_all_tasks_blocked()
    assert shim.heard == []
    shim.connection.flush_events()
    assert shim.heard == events


async def test_a_shim_of_an_earlier_daemon_is_not_kept_as_a_spare(shim, monkeypatch):
    """It may have another version."""
    await shim.connection.attach(SHIM, is_certain=True)
    monkeypatch.setattr(ShimLink, "quit_as_spare", lambda link: pytest.fail("it was asked to stay"))
    shim.tasks.start_soon(shim.answer, shim.ends[-1])
    shim.is_alive = False
    await shim.connection.quit(shim.connection.link, keep_spare=True)
    await trio.testing.wait_all_tasks_blocked()
    assert (shim.connection.shim, shim.connection.spare, shim.heard) == (None, None, [])
