"""The short waits that Windows needs. They use nothing of Windows itself, so they run here too."""

import socket
import threading

import pytest

from gpulayer.system import waiting


@pytest.fixture(autouse=True)
def as_on_windows(monkeypatch):
    monkeypatch.setattr(waiting, "IS_WINDOWS", True)
    monkeypatch.setattr(waiting, "_SLICE_SECONDS", 0.005)


def test_a_generators_items_arrive_before_its_end_or_its_error():
    assert list(waiting.items_of(item for item in (1, None, []))) == [1, None, []]
    items = waiting.items_of(1 / number for number in (2, 0))
    assert next(items) == 0.5
    with pytest.raises(ZeroDivisionError):
        next(items)


def test_an_abandoned_generator_is_closed():
    closed = threading.Event()

    def endless():
        try:
            while True:
                yield 1
        finally:
            closed.set()

    source = endless()
    items = waiting.items_of(source)
    next(items)
    items.close()
    assert closed.wait(30)


def test_a_read_outlasts_its_slices_and_keeps_the_sockets_timeout():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(0.02)
        with pytest.raises(TimeoutError):
            waiting.on_socket(ours, lambda: ours.recv(1))
        ours.settimeout(30)
        threading.Timer(0.05, theirs.send, [b"x"]).start()
        assert waiting.on_socket(ours, lambda: ours.recv(1)) == b"x"
        assert ours.gettimeout() == 30
