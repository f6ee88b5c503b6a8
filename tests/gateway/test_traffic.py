"""The counts and latencies that a worker reports."""

import socket
import time
from bisect import bisect_left

import pytest

from gpulayer.core.gateway.traffic import SERVICES_MAX, TrafficTotals
from gpulayer.model.serving.traffic import LATENCY_BOUNDS_SECONDS, STATUS_CLASSES, Traffic
from tests.gateway.harness import route
from tests.gateway.sockets import head, read_all, read_until, send
from tests.integration.daemon import wait_for
from tests.own_ports import free_port

UPGRADE = "Connection: Upgrade", "Upgrade: websocket"


def traffic_after(gateway, requests, *routes):
    """Wait until the first route's service has this many requests. New routes make the worker report at once."""

    def reported():
        gateway.set_routes(*routes)
        traffic = gateway.totals().by_service.get(routes[0].service.job, Traffic())
        return traffic.requests >= requests and traffic

    return wait_for(reported)


def by_status(traffic):
    return {name: count for name, count in zip(STATUS_CLASSES, traffic.by_status, strict=True) if count}


def test_every_request_is_counted_once_by_status_and_by_the_cause_of_its_failure(gateway, make_replica):
    replica = make_replica("a")
    routes = route("mixed", replica.port)
    gateway.set_routes(routes)
    for status in (200, 500, 200, 302, 404, 999, 200):
        assert gateway.get(f"/s/mixed/status?n={status}").status == status
    assert gateway.request("POST", "/s/mixed/drop", b"{}").status == 502
    cut = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf"
    with send(gateway, head("POST", "/s/mixed/raw", f"Content-Length: {len(cut)}") + cut) as sock:
        assert read_all(sock).endswith(b"half")
    with send(gateway, head("GET", "/s/mixed/hang")):
        wait_for(lambda: "/hang" in replica.paths)
    with send(gateway, head("GET", "/s/mixed/gate")) as sock:  # a client that leaves a stream causes no error
        read_until(sock, b"a 0")
    with send(gateway, head("GET", "/s/mixed/ws", *UPGRADE)) as sock:
        read_until(sock, b"\r\n\r\n")
    traffic = traffic_after(gateway, 12, routes)
    assert by_status(traffic) == {"none": 1, "1xx": 1, "2xx": 5, "3xx": 1, "4xx": 1, "5xx": 3}
    assert (traffic.replica_errors, traffic.gateway_errors, traffic.cut_responses, traffic.errors) == (2, 1, 1, 4)
    assert (traffic.duration.count, traffic.first_byte.count) == (11, 9)


def test_the_first_byte_of_a_stream_is_timed_apart_from_its_end(gateway, make_replica):
    replica = make_replica("a")
    routes = route("stream", replica.port)
    gateway.set_routes(routes)
    with send(gateway, head("GET", "/s/stream/gate")) as sock:
        read_until(sock, b"a 0")
        time.sleep(0.05)
        replica.gate.set()
        read_until(sock, b"0\r\n\r\n")
    traffic = traffic_after(gateway, 1, routes)
    assert 0 < traffic.first_byte.sum_seconds <= traffic.duration.sum_seconds - 0.05
    assert traffic.duration.counts[bisect_left(LATENCY_BOUNDS_SECONDS, traffic.duration.sum_seconds)] == 1


def test_a_service_without_replicas_counts_gateway_errors_also_on_its_tcp_port(gateway):
    port = free_port()
    routes = route("parked", is_parked=True, tcp_port=port)
    gateway.set_routes(routes)
    assert gateway.get("/s/parked/").status == 503
    with pytest.raises(ConnectionResetError), socket.create_connection(("127.0.0.1", port)) as sock:
        sock.recv(1)
    traffic = traffic_after(gateway, 2, routes)
    assert (by_status(traffic), traffic.gateway_errors, traffic.first_byte.count) == ({"5xx": 1, "tcp": 1}, 2, 0)


def test_names_from_requests_create_no_counts_and_a_retiring_worker_reports_its_last_request(
    make_gateway, make_replica
):
    gateway, replica = make_gateway(), make_replica("a")
    gateway.set_routes(route("web", replica.port, models=("m",)))
    for number in range(50):
        assert gateway.get(f"/s/unknown-{number}/").status == 404
        assert gateway.request("POST", "/v1/completions", {"model": f"unknown-{number}"}).status == 404
    with send(gateway, head("GET", "/s/web/gate")) as sock:
        read_until(sock, b"a 0")
        gateway.worker.retire()
        wait_for(lambda: gateway.statuses[-1].is_retiring)
        replica.gate.set()
        read_all(sock)
    assert gateway.process.wait() == 0
    wait_for(lambda: gateway.totals().by_service)
    assert {job: each.requests for job, each in gateway.totals().by_service.items()} == {"j-web": 1}
    assert gateway.totals().rejected == {"not_found": 50, "model_not_found": 50}


def test_the_totals_keep_every_exposed_service_and_a_bounded_number_of_former_ones():
    totals, one = TrafficTotals(), Traffic(by_status=(0, 0, 1, 0, 0, 0, 0))
    for number in range(2 * SERVICES_MAX):
        totals.add({"j-old": one, f"j-{number}": one}, {})
        totals.forget_others(frozenset({"j-old", f"j-{number}"}))
    assert len(totals.by_service) == SERVICES_MAX
    assert totals.by_service["j-old"].requests == 2 * SERVICES_MAX
