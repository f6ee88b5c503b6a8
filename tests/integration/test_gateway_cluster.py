"""Under load through every node's gateway, no request fails while the service or the cluster changes."""

import os
import signal
import socket

import pytest

from tests.gateway.harness import request
from tests.gateway.sockets import read_all, read_until
from tests.integration.daemon import is_alive, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import SERVER, Traffic, gateway_port


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 3)
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture(scope="module")
def headers(hosts):
    return {"Authorization": "Bearer " + hosts[1].call("POST", "/v1/tokens", {"role": "invoke"})["token"]}


@pytest.fixture
def web(hosts, headers):
    """Provide the job of a service with two replicas, which every gateway serves."""
    job = hosts[1].submit(SERVER, name="web", expose=True, replicas=2)
    hosts[1].wait_ready(job)
    for node in hosts.all:
        wait_for(lambda node=node: request(gateway_port(node), "GET", "/s/web/", None, headers).status == 200)
    yield job
    hosts[1].cancel(job)
    hosts[1].wait_ended(job)


@pytest.fixture
def traffic(hosts, web, headers):
    with Traffic(map(gateway_port, hosts.all), "/s/web/", headers, clients=1) as traffic:
        traffic.wait_for_more()
        yield traffic


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr


def pids(hosts, job):
    return [replica["pid"] for replica in hosts[1].job(job)["replicas"]]


def assert_nothing_failed(traffic, stopped_pids=()):
    wait_for(lambda: not any(map(is_alive, stopped_pids)))
    traffic.wait_for_more()
    assert traffic.failures == []


@pytest.mark.full
def test_no_request_fails_during_an_update(hosts, web, traffic):
    old = pids(hosts, web)
    run(hosts[2], "job", "update", "web", "--env", "LABEL=new", "--min-healthy", "0s")
    assert_nothing_failed(traffic, old)
    assert set(traffic.served) == {"0", "1", "new0", "new1"}


def test_no_request_fails_during_a_scale_down_and_a_drain(hosts, web, traffic):
    old = pids(hosts, web)
    run(hosts[2], "job", "scale", "web", "1")
    assert_nothing_failed(traffic, old[1:])
    node = hosts[1].replica(web)["node"]
    run(hosts[2], "node", "drain", node)
    assert_nothing_failed(traffic, old)
    run(hosts[2], "node", "uncordon", node)


@pytest.mark.full
def test_a_killed_replica_fails_only_the_requests_that_it_had(hosts, web, traffic):
    os.kill(pids(hosts, web)[0], signal.SIGKILL)
    hosts[1].wait_replica(web, lambda replica: replica["restarts"] == 1 and replica["state"] == "ready")
    traffic.wait_for_more()
    assert len(traffic.failures) <= len(hosts.all)


@pytest.mark.full
def test_a_long_stream_ends_before_its_replica_is_stopped(hosts, web, headers):
    old = pids(hosts, web)[1]
    with socket.create_connection(("127.0.0.1", gateway_port(hosts[3])), timeout=60) as sock:
        fields = f"Host: x\r\nConnection: close\r\nAuthorization: {headers['Authorization']}"
        sock.sendall(f"GET /s/web.1/stream?n=12&pause=1 HTTP/1.1\r\n{fields}\r\n\r\n".encode())
        read_until(sock, b"data: 1 0")
        hosts[1].call("POST", "/v1/jobs/web/scale", {"replicas": 1})
        assert read_all(sock).endswith(b"data: 1 11\n\n\r\n0\r\n\r\n")
    wait_for(lambda: not is_alive(old))
