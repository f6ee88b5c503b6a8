"""The terminal of an interactive run."""

import json
import select
import socket
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from gpulayer.shim.terminal import Terminal


def attach(attempt, offset=0):
    ours, its = socket.socketpair()
    ours.settimeout(60)
    request = {"id": 0, "op": "attach", "offset": offset, "rows": 24, "columns": 80}
    with its:
        socket.send_fds(attempt.client.socket, [json.dumps(request).encode() + b"\n"], [its.fileno()])
    return ours, attempt.client.receive()


def test_a_run_is_stopped_only_after_its_time_without_a_client(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("gpulayer.shim.terminal.time", clock)
    ours, its = socket.socketpair()
    with ours, its, select.epoll() as epoll, closing(Terminal(epoll, None, 1, 10.0)) as terminal:

        def is_stopped_at(now):
            clock.now = now
            return terminal.poll(lambda: True)

        assert not is_stopped_at(9.0)
        terminal.attach(its.fileno(), 0)
        assert not is_stopped_at(100.0)
        ours.close()
        ((fd, events),) = epoll.poll(0)
        terminal.handle(fd, events)
        assert terminal.poll_at == 110.0
        assert [is_stopped_at(now) for now in (109.0, 110.0, 111.0)] == [False, True, False]


@pytest.mark.parametrize("work", ["sleep 0.5", "i=0; while [ $i -lt 200000 ]; do i=$((i + 1)); done"])
def test_the_shim_stops_an_unattended_shell_only_when_it_is_idle(attempt, work):
    attempt.shell(f"{work}; touch finished; read line", terminal=True, unattended_seconds_max=0.05)
    assert attempt.client.wait_for("exited")["ended_by"] == "stop:unattended"
    attempt.file("finished")


def test_an_idle_shell_is_kept_while_no_daemon_could_attach_a_client(attempt):
    attempt.shell("read line", terminal=True, unattended_seconds_max=0.3)
    attempt.client.close()
    time.sleep(1)
    attempt.client = type(attempt.client)(attempt.directory)
    assert attempt.client.ask("hello")["run"] is not None
    assert attempt.client.wait_for("exited")["ended_by"] == "stop:unattended"


def test_output_without_a_client_does_not_block_and_its_end_is_replayed(attempt):
    attempt.shell("seq 100000; touch printed; read line; echo got $line", terminal=True)
    attempt.file("printed")
    client, reply = attach(attempt)
    with client, client.makefile("rb") as output:
        client.sendall(b"it\n")
        shown = output.read()
    assert shown.endswith(b"\r\n100000\r\nit\r\ngot it\r\n")
    assert reply["offset"] > 0


def test_bad_terminal_requests_are_refused(attempt):
    assert attempt.client.ask("terminal")["error"]["code"] == "no_terminal"
    attempt.start("sleep", "300", terminal=True)
    for op, fields in (("attach", {"offset": 0}), ("terminal", {"rows": -1, "columns": 1}), ("terminal", {"rows": 1})):
        assert attempt.client.ask(op, **fields)["error"]["code"] == "bad_request"
