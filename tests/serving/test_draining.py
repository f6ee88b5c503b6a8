"""A withdrawn replica finishes its streams, and a streaming replica survives health checks that time out."""

import json
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import SECONDS_MAX, Daemon, is_alive, wait_for

# Serves one request at a time, and exits at once on SIGTERM. /stream lasts until the client leaves.
SERVER = """
import http.server, os, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        while self.path == "/stream":
            self.wfile.write(b"data: token\\n\\n")
            time.sleep(0.05)

server = http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler, bind_and_activate=False)
server.request_queue_size = 128
server.server_bind()
server.server_activate()
server.serve_forever()
"""
COMMAND = [sys.executable, "-c", SERVER]


@contextmanager
def stream_from(endpoint: str) -> Iterator[socket.socket]:
    host, port = endpoint.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=SECONDS_MAX) as connection:
        connection.sendall(b"GET /stream HTTP/1.0\r\n\r\n")
        assert connection.recv(100)
        yield connection


def wait_for_one_connection(daemon: Daemon, job: str) -> None:
    daemon.wait_replica(job, lambda replica: any("1 conn" in old["reason"]["text"] for old in replica["draining"]))


def test_a_scaled_down_replica_runs_until_its_client_leaves(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon().start()
    job = daemon.submit(COMMAND, drain_timeout_seconds=600)
    (endpoint,) = daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    with stream_from(endpoint):
        daemon.call("POST", f"/v1/jobs/{job}/scale", {"replicas": 0})
        wait_for(lambda: not is_alive(pid) or "1 connection open" in json.dumps(daemon.job(job)))
        assert is_alive(pid)
    wait_for(lambda: not is_alive(pid))


@pytest.mark.full
def test_a_replaced_replica_streams_through_a_daemon_restart_until_its_client_leaves(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon().start()
    job = daemon.submit(COMMAND, drain_timeout_seconds=600)
    (endpoint,) = daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    with stream_from(endpoint):
        daemon.cli("job", "update", job, "--env", "VERSION=2", "--detach")
        wait_for_one_connection(daemon, job)
        assert endpoint not in daemon.cli("job", "endpoints", job).stdout
        assert "draining: 1 connection open" in daemon.cli("job", "status", job).stdout
        daemon.restart9()
        wait_for_one_connection(daemon, job)
        assert is_alive(pid)
        daemon.wait_in_order()
    wait_for(lambda: not is_alive(pid))

    (endpoint,) = daemon.wait_ready(job)
    with stream_from(endpoint):
        daemon.cli("job", "stop", f"{job}.0", "--detach")
        wait_for_one_connection(daemon, job)
        daemon.cancel(job)
        assert daemon.wait_ended(job)["state"] == "cancelled"


@pytest.mark.full
def test_a_scaled_down_replica_is_stopped_at_the_timeout_that_began_under_the_previous_daemon(
    make_daemon: DaemonMaker,
) -> None:
    daemon = make_daemon().start()
    job = daemon.submit(COMMAND, drain_timeout_seconds=600)
    (endpoint,) = daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    with stream_from(endpoint):
        daemon.cli("job", "scale", job, "0", "--detach")
        daemon.wait_replica(job, lambda replica: "1 conn" in (replica["reason"] or {}).get("text", ""))
        daemon.restart9()
        daemon.wait_replica(job, lambda replica: "1 conn" in (replica["reason"] or {}).get("text", ""))
        daemon.wait_in_order()
        daemon.kill9()
        (saved,) = daemon.data_dir.glob("sandboxes/*/drain.json")
        record = json.loads(saved.read_text())
        # Backdate the drain, as if the daemon had been down for longer than its timeout.
        saved.write_text(json.dumps(record | {"since_boottime": record["since_boottime"] - 600}))
        daemon.start()
        wait_for(lambda: not is_alive(pid))
    daemon.wait_job(job, lambda status: not status["replicas"])


@pytest.mark.full
def test_a_health_check_does_not_restart_a_replica_that_is_busy_streaming(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon().start()
    check = {"path": "/health", "interval_seconds": 0.5, "timeout_seconds": 1.5, "unready_after": 1, "restart_after": 1}
    job = daemon.submit(COMMAND, check=check)
    (endpoint,) = daemon.wait_ready(job)
    with stream_from(endpoint):
        wait_for(lambda: daemon.log_tail(200).count("check.timeout_excused") >= 2)
        replica = daemon.replica(job)
        assert (replica["state"], replica["run"], replica["check"]["failures"]) == ("ready", 1, 0)
