"""The shim's socket never blocks on a client, and loses no reply to one that reads slowly."""

import json
import os
import select
import socket
from contextlib import ExitStack, closing

import pytest

from gpulayer.shim import channel as module
from gpulayer.shim.channel import Channel

LARGE = "x" * 2**20


class Served:
    """A channel that keeps the connection of each request, and leaves the reply to the test."""

    def __init__(self, directory, stack):
        self._stack = stack
        self._directory_fd = os.open(directory, os.O_RDONLY)
        stack.callback(os.close, self._directory_fd)
        self._epoll = stack.enter_context(select.epoll())
        self.asked = []
        self.channel = Channel(
            module.listen(self._directory_fd), self._epoll, lambda asker, _: self.asked.append(asker)
        )
        stack.callback(self.channel.close)

    def client(self):
        client = self._stack.enter_context(closing(socket.socket(socket.AF_UNIX)))
        client.settimeout(60)
        client.connect(f"/proc/self/fd/{self._directory_fd}/{module.SOCKET_NAME}")
        client.sendall(b"{}\n")
        self.settle()
        return client

    def settle(self):
        while events := self._epoll.poll(0):
            self.channel.handle(*events[0])

    def lines(self, client, count):
        received = b""
        while received.count(b"\n") < count:
            received += client.recv(2**20)
            self.settle()
        return [json.loads(line) for line in received.splitlines()]


@pytest.fixture
def served(tmp_path):
    with ExitStack() as stack:
        yield Served(tmp_path, stack)


def test_a_slow_reader_gets_the_whole_reply_and_descriptors_only_after_it(served):
    client = served.client()
    [asker] = served.asked
    served.channel.reply(asker, 1, {"text": LARGE})
    served.channel.reply_with_fds(asker, 2, {"ok": True}, [1])
    served.channel.reply_with_fds(asker, 3, {"ok": True}, [])
    first, second, third = served.lines(client, 3)
    assert (first, third) == ({"id": 1, "text": LARGE}, {"id": 3, "ok": True})
    assert (second["id"], second["error"]["code"]) == (2, "busy")

    served.channel.reply_with_fds(asker, 4, {"ok": True}, [1])
    message, [fd], _, _ = socket.recv_fds(client, 100, 1)
    os.close(fd)
    assert json.loads(message) == {"id": 4, "ok": True}


def test_a_client_that_has_gone_is_forgotten_at_the_next_reply(served):
    served.client().close()
    served.channel.reply_with_fds(served.asked[0], 1, {}, [1])
    assert not served.channel.has_connection


def test_descriptors_that_no_request_has_claimed_are_closed_with_their_connection(served):
    client = served.client()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        socket.send_fds(client, [b"{}\n"], [theirs.fileno()])
        theirs.close()
        served.settle()
        assert select.select([ours], [], [], 0)[0] == []
        client.close()
        served.settle()
        ours.settimeout(60)
        assert ours.recv(1) == b""


def test_a_client_beyond_the_limit_is_not_served(served, monkeypatch):
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 2)
    for _ in range(3):
        served.client()
    assert len(served.asked) == 2
