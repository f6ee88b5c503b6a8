"""A root daemon's worker. As root, the other tests here use certificates and CAs that only root can read."""

import os
import signal
from pathlib import Path

import pytest

from tests.gateway.harness import private_python, request, route
from tests.integration.daemon import SECONDS_MAX, Daemon, get, is_alive, refuses, wait_for
from tests.integration.programs import sh
from tests.own_ports import free_port

pytestmark = pytest.mark.root


def monitor_of(gateway):
    return next(int(each.name) for each in Path("/proc").glob("[0-9]*") if is_child(each.name, gateway.process.pid))


def status_of(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.split() for name, _, value in (line.partition(":") for line in lines)}


def is_child(pid, parent):
    try:
        return status_of(pid)["PPid"] == [str(parent)]
    except OSError:
        return False


def test_requests_are_parsed_without_any_privilege(make_gateway, make_replica):
    gateway = make_gateway()
    gateway.set_routes(route("web", make_replica("a").port))
    assert request(gateway.port, "GET", "/s/web/").status == 200
    status = status_of(gateway.process.pid)
    assert "0" not in status["Uid"] + status["Gid"] + status["Groups"]
    assert (int(status["CapPrm"][0], 16), status["NoNewPrivs"]) == (0, ["1"])

    monitor = monitor_of(gateway)
    assert sum("socket" in str(each.readlink()) for each in Path(f"/proc/{monitor}/fd").iterdir()) == 1
    gateway.process.kill()
    wait_for(lambda: not is_alive(monitor))


def test_a_worker_without_its_monitor_retires(make_gateway):
    gateway = make_gateway()
    gateway.set_routes()
    os.kill(monitor_of(gateway), signal.SIGKILL)
    assert gateway.process.wait(SECONDS_MAX) == 0


def test_a_daemon_whose_python_is_in_roots_home_relays_a_tcp_port(tmp_path):
    daemon = Daemon(tmp_path, env={"PYTHONHOME": str(private_python(tmp_path))})
    try:
        daemon.start()
        server = "echo hello > index.html; exec python3 -E -m http.server --bind $HOST $PORT"
        daemon.wait_ready(daemon.submit(sh(server), name="web", expose=True))
        workers = wait_for(daemon.gateway_workers)
        endpoint = f"127.0.0.1:{(port := free_port())}"
        daemon.cli_json("job", "update", "web", "--expose-port", str(port))
        wait_for(lambda: not refuses(endpoint), what=daemon.log_tail)
        assert get(endpoint) == "hello\n"
        assert daemon.gateway_workers() == workers
    finally:
        daemon.end()
