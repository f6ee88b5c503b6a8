"""A real gateway worker paces held requests, reports who waits, and ends what would delay another replica."""

import time
from concurrent.futures import ThreadPoolExecutor
from socket import create_server

import pytest
from msgspec.structs import replace

from gpulayer.core.gateway.websocket import CLOSE_FOR_RESTART
from tests.gateway.harness import route
from tests.gateway.sockets import head, read_all, read_until, send
from tests.integration.daemon import wait_for

WEBSOCKET = ("Connection: Upgrade", "Upgrade: websocket")
PING, MESSAGE = b"\x89\x04ping", b"\x81\x05hello"


def scaled(*ports, **options):
    return route("web", *ports, is_autoscaled=True, **options)


def test_held_requests_wait_for_a_slot_while_another_replica_starts(gateway, make_replica):
    first, second = make_replica("a"), make_replica("b")
    gateway.set_routes(scaled(slots=2))
    with ThreadPoolExecutor(5) as clients:
        results = [clients.submit(gateway.get, "/s/web/gate") for _ in range(5)]
        try:
            wait_for(lambda: gateway.load("web").held == 5)
            gateway.set_routes(replace(scaled(first.port, slots=2), expects_more=True))
            wait_for(lambda: gateway.load("web").held == 3)
            load = gateway.load("web")
            assert (len(first.paths), load.busy, load.held_seconds > 0) == (2, (0,), True)
            gateway.set_routes(replace(scaled(first.port, second.port, slots=2), expects_more=True))
            wait_for(lambda: len(second.paths) == 2)
            second.gate.set()
            wait_for(lambda: len(second.paths) == 3)
        finally:
            first.gate.set(), second.gate.set()
    assert ([each.result().status for each in results], len(first.paths)) == ([200] * 5, 2)


def test_slots_do_not_limit_a_service_that_gets_no_further_replica(gateway, make_replica):
    replica = make_replica("a")
    gateway.set_routes(scaled(slots=1))
    with ThreadPoolExecutor(5) as clients:
        try:
            for number in range(3):
                clients.submit(gateway.get, f"/s/web/gate?n={number}")
                wait_for(lambda number=number: gateway.load("web").held == number + 1)
            gateway.set_routes(scaled(replica.port, slots=1))
            wait_for(lambda: replica.paths)
            clients.submit(gateway.get, "/s/web/gate?n=3")
            wait_for(lambda: len(replica.paths) >= 2)
            assert replica.paths[:2] == ["/gate?n=0", "/gate?n=1"]
        finally:
            replica.gate.set()


def test_a_refusal_has_the_expected_wait_and_the_last_failure(gateway):
    gateway.set_routes(scaled(hold_seconds=0, start_seconds=90, failed_start="exit code 3"))
    refused = gateway.get("/s/web/")
    assert (refused.status, refused.headers["Retry-After"]) == (503, "25"), "the start time alone promises nothing"
    assert refused.json["message"].endswith("its last start failed: exit code 3")
    wait_for(lambda: any(load.refused for status in gateway.statuses for load in status.loads))
    gateway.set_routes(scaled(hold_seconds=0, start_seconds=90, ready_at_utc=int(time.time()) + 1000))
    refused = gateway.get("/s/web/")
    assert 900 < int(refused.headers["Retry-After"]) <= 1000
    assert "the expected wait is 1" in refused.json["message"]
    gateway.set_routes(scaled(hold_seconds=0, start_seconds=90, is_idle=True))
    refused = gateway.get("/s/web/")
    assert (refused.headers["Retry-After"], refused.json["message"].endswith("wait is unknown")) == ("5", True)


def test_the_checks_path_neither_wakes_nor_keeps_a_service(gateway, make_replica):
    gateway.set_routes(scaled(check_path="/health", is_idle=True))
    assert gateway.get("/s/web/health?x=1").json == {"state": "idle"}
    assert gateway.get("/s/web/health", headers={}).status == 401
    gateway.set_routes(scaled(check_path="/health", is_idle=True, failed_start="exit code 3"))
    assert gateway.get("/s/web/health").code == "start_failed"
    gateway.set_routes(scaled(make_replica("a").port, check_path="/health"))
    assert gateway.get("/s/web/health").json["replica"] == "a"
    assert gateway.load("web").idle_seconds is None
    gateway.request("POST", "/s/web/health")
    wait_for(lambda: gateway.load("web").idle_seconds is not None)


def test_a_socket_that_only_pings_stops_counting_and_is_closed_with_its_replica(gateway, make_replica):
    gateway.set_routes(scaled(make_replica("a").port, socket_idle_seconds=1))
    with send(gateway, head("GET", "/s/web/ws", *WEBSOCKET)) as sock:
        read_until(sock, b"\r\n\r\n")

        def is_idle():
            sock.sendall(PING)
            return read_until(sock, PING) and not gateway.load("web").in_flight

        wait_for(is_idle)
        count = len(gateway.statuses)
        sock.sendall(MESSAGE)
        read_until(sock, MESSAGE)
        wait_for(lambda: any(load.arrived for status in gateway.statuses[count:] for load in status.loads))
        gateway.set_routes(scaled(socket_idle_seconds=1))
        assert read_all(sock) == CLOSE_FOR_RESTART


def test_silent_calls_end_when_their_replica_is_lost_or_its_gpu_is_awaited(gateway, make_replica):
    lost, awaited, other = (make_replica(name) for name in "abc")
    gateway.set_routes(scaled(lost.port), route("chat", awaited.port))
    with (
        send(gateway, head("GET", "/s/chat/ws", *WEBSOCKET)) as socket,
        send(gateway, head("GET", "/s/web/gate")) as stream,
        ThreadPoolExecutor(2) as clients,
    ):
        read_until(socket, b"\r\n\r\n"), read_until(stream, b"data: a 0\n\n\r\n")
        safe = clients.submit(gateway.get, "/s/web/upload")
        unsafe = clients.submit(gateway.request, "POST", "/s/web/upload", b"x")
        wait_for(lambda: len(lost.paths) == 3)
        other.gate.set()
        moved = replace(scaled(other.port), lost=(f"127.0.0.1:{lost.port}",))
        gateway.set_routes(moved, route("chat", awaited=((0, 0),)))
        assert (read_all(socket), read_all(stream)) == (CLOSE_FOR_RESTART, b"")
        assert (safe.result().json["replica"], unsafe.result().status) == ("c", 502)
    assert other.paths == ["/upload"]


@pytest.mark.full
def test_slots_that_stay_taken_do_not_hold_requests_for_ever(gateway, make_replica):
    replica = make_replica("a")
    gateway.set_routes(scaled(slots=1))
    with send(gateway, head("GET", "/s/web/ws", *WEBSOCKET)), ThreadPoolExecutor(1) as clients:
        wait_for(lambda: gateway.load("web").held)
        behind = clients.submit(gateway.get, "/s/web/")
        wait_for(lambda: gateway.load("web").held == 2)
        gateway.set_routes(scaled(replica.port, slots=1))
        assert behind.result().status == 200


@pytest.mark.parametrize("awaited", [(), ((0, 0),)])
def test_an_answer_that_a_yield_cuts_names_the_yield(gateway, awaited):
    with create_server(("127.0.0.1", 0)) as engine, ThreadPoolExecutor(1) as clients:
        engine.settimeout(30)
        gateway.set_routes(route("chat", engine.getsockname()[1]))
        answer = clients.submit(gateway.request, "POST", "/s/chat/", b"x")
        with engine.accept()[0] as connection:
            connection.recv(4096)
            gateway.set_routes(route("chat", awaited=awaited))
        assert answer.result().status == 502
        assert ("yield" in str(answer.result().json)) == bool(awaited)
