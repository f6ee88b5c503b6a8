"""The terminal of an interactive run."""

import json
import socket
import time


def attach(attempt, offset=0):
    ours, its = socket.socketpair()
    ours.settimeout(60)
    request = {"id": 0, "op": "attach", "offset": offset, "rows": 24, "columns": 80}
    with its:
        socket.send_fds(attempt.client.socket, [json.dumps(request).encode() + b"\n"], [its.fileno()])
    return ours, attempt.client.receive()


def test_a_run_is_stopped_only_after_its_time_without_a_client(attempt):
    attempt.start("sleep", "300", terminal=True, unattended_seconds_max=1.0)
    client, reply = attach(attempt)
    with client:
        time.sleep(1.2)
        left_at = time.time()
    exit = attempt.client.wait_for("exited")
    assert exit["ended_by"] == "stop:unattended"
    assert not reply.get("ok") or exit["ended_at_utc"] >= left_at + 0.9  # a stalled test attaches too late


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
