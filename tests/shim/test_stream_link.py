"""How long the output of `gpulayer run` waits for a client whose connection has ended."""

import select
import socket
from types import SimpleNamespace

import pytest

from gpulayer.shim.stream_link import StreamLink
from gpulayer.shim.stream_messages import CONFIRM, PAYLOAD_BYTES_MAX, STDOUT, Message

MINUTE, DAY = 60, 24 * 3600


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("gpulayer.shim.stream_link.time", clock)
    return clock


@pytest.fixture
def epoll():
    with select.epoll() as made:
        yield made


def visit(link, *, is_relayed=False, meanwhile=lambda client: None):
    """Attach a client, end its connection, and fill the window."""
    ours, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, its:
        link.attach(its.fileno(), is_relayed=is_relayed)
        meanwhile(ours)
    list(link.receive())
    while not link.is_full:
        link.send(STDOUT, bytes(PAYLOAD_BYTES_MAX))


def blocks_at(seconds, link, clock, *, has_daemon=True):
    clock.now = seconds
    link.poll(has_daemon=has_daemon)
    return link.is_full


@pytest.mark.parametrize(
    ("is_exact", "is_relayed", "has_left", "has_daemon", "seconds"),
    [
        pytest.param(True, False, False, False, 16 * MINUTE, id="the only daemon is down"),
        pytest.param(True, True, False, True, 16 * MINUTE, id="the client's daemon is down"),
        pytest.param(True, True, False, False, DAY, id="the command's daemon is down"),
        pytest.param(True, False, True, True, MINUTE, id="the client was killed"),
        pytest.param(True, True, True, False, MINUTE, id="the client was killed before an outage"),
        pytest.param(False, True, False, False, MINUTE, id="a terminal"),
    ],
)
def test_output_waits_for_as_long_as_its_client(clock, epoll, is_exact, is_relayed, has_left, has_daemon, seconds):
    link = StreamLink(epoll, is_exact=is_exact)
    visit(link, is_relayed=is_relayed)
    if has_left:
        link.note_left()
    assert [blocks_at(at, link, clock, has_daemon=has_daemon) for at in (seconds - 1, seconds)] == [True, False]


def test_a_client_on_another_node_gets_its_time_after_this_nodes_daemon_has_returned(clock, epoll):
    link = StreamLink(epoll, is_exact=True)
    visit(link, is_relayed=True)
    assert blocks_at(60 * MINUTE, link, clock, has_daemon=False)
    assert [blocks_at(minutes * MINUTE, link, clock) for minutes in (60, 75, 76)] == [True, True, False]


@pytest.mark.parametrize("is_reported_late", [False, True])
def test_a_client_that_has_connected_again_no_longer_counts_as_having_left(clock, epoll, is_reported_late):
    link = StreamLink(epoll, is_exact=True)
    link.note_left()

    def meanwhile(client):
        if is_reported_late:
            link.note_left()
            client.send(Message(CONFIRM, 0).encode())

    visit(link, meanwhile=meanwhile)
    assert blocks_at(2 * MINUTE, link, clock)
