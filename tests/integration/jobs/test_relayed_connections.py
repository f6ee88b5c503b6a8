"""What a job's connection to a used service does when that service is missing or is updated, with a real daemon."""

import os
import shutil
import socket
import sys
import time

import pytest

from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import SECONDS_MAX, standing_still, wait_for
from tests.integration.programs import sh

ECHO = """
import os, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(99):
            print(data.decode(), end="", flush=True)
            self.request.sendall(data)
socketserver.TCPServer.request_queue_size = 100
socketserver.ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Echo).serve_forever()
"""


def port_of_caller(daemon):
    daemon.submit(sh("echo $DB_PORT; exec sleep 300"), name="app", port=False, uses=["db"])
    return int(wait_for(lambda: daemon.output("app"))[0])


def ask(port):
    sock = socket.create_connection(("127.0.0.1", port), timeout=SECONDS_MAX)
    sock.sendall(b"ping\n")
    assert sock.recv(99) == b"ping\n"
    return sock


@pytest.mark.parametrize("options", [{}, pytest.param({"stateful": True}, marks=pytest.mark.full)], ids=str)
def test_an_idle_pool_does_not_delay_an_update_without_a_spare_gpu(make_daemon, options):
    """It would otherwise take the whole drain timeout, which is longer than this test waits."""
    daemon = make_daemon(config=ONE_GPU).start()
    daemon.wait_ready(daemon.submit([sys.executable, "-c", ECHO], name="db", private=True, gpus=1, **options))
    port = port_of_caller(daemon)
    with ask(port) as pooled:
        began = time.monotonic()
        assert daemon.cli("job", "update", "db", "--env", "A=1", "--detach").returncode == 0
        with pytest.raises(ConnectionResetError):
            pooled.recv(1)
    ask(port).close()
    print(f"down for at most {time.monotonic() - began:.1f} s")
    assert daemon.replica("db")["revision"] == 2


def test_a_job_that_has_ended_is_told_that_its_write_was_dropped(daemon):
    daemon.submit(sh("exec sleep 300"), name="db", private=True, hold_timeout_seconds=2)
    done = daemon.cli(
        "submit", "--name", "app", "--uses", "db", "--", "bash", "-c", "echo a > /dev/tcp/$DB_HOST/$DB_PORT"
    )
    assert done.returncode == 0, done.stderr
    daemon.wait_job("app", lambda status: status["warning_codes"] == ["connections_dropped"])
    assert "a write to db was dropped: " in daemon.cli("job", "status", "app").stdout


def test_every_write_arrives_on_a_node_without_a_filter(make_daemon, tmp_path):
    (programs := tmp_path / "programs").mkdir()
    (programs / "nft").write_text("#!/bin/sh\nexit 1\n")
    (programs / "nft").chmod(0o755)
    daemon = make_daemon(env={"PATH": f"{programs}:{os.environ['PATH']}"}).start()
    daemon.wait_ready(daemon.submit([sys.executable, "-c", ECHO], name="db", private=True))
    port = port_of_caller(daemon)
    ask(port).close()
    lines = [f"hits:{number}" for number in range(20)]
    with standing_still(daemon.gateway_workers()):  # so that each socket is closed before the gateway sees it
        for line in lines:
            with socket.create_connection(("127.0.0.1", port)) as sock:
                sock.sendall(f"{line}\n".encode())
    wait_for(lambda: set(lines) < set(daemon.output("db")), what=lambda: daemon.output("db"))
    assert daemon.job("app")["warning_codes"] == []


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("ncat"), reason="needs ncat")
def test_the_client_of_the_manual_fails_if_its_line_is_not_delivered(daemon):
    daemon.submit(sh("exec sleep 300"), name="db", private=True, hold_timeout_seconds=1)
    send = ("submit", "--uses", "db", "--", *sh("echo a | ncat $DB_HOST $DB_PORT"))
    assert daemon.cli(*send).returncode != 0
    daemon.cancel("db")
    daemon.wait_ended("db")
    daemon.wait_ready(daemon.submit([sys.executable, "-c", ECHO], name="db", private=True))
    assert (daemon.cli(*send).returncode, daemon.output("db")) == (0, ["a"])
