"""Replicas that fail, hang, disappear or are not there yet: retries, ejection, holding and the counts."""

import resource
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from gpulayer.core.gateway.ejection import FAILURES_MAX
from gpulayer.gateway.replicas.service import HELD_MAX
from tests.gateway.harness import route
from tests.gateway.sockets import head, read_all, read_response, read_until, send
from tests.integration.daemon import wait_for
from tests.own_ports import free_port

IP_MINTTL = 21
TTL_MAX = 255


def served_by(gateway, count=6):
    return {gateway.request("POST", "/s/web/", b"{}").json["replica"] for _ in range(count)}


def ports_in_time_wait(replica):
    """Include those on their way there, in FIN_WAIT1 and FIN_WAIT2."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return {row[1] for row in rows if row[2] == f"0100007F:{replica.port:04X}" and row[3] in ("04", "05", "06")}


def test_a_refused_connection_is_retried_elsewhere_and_the_replica_is_restored(gateway, web, make_replica):
    port = free_port()
    gateway.set_routes(route("web", port, web.port))
    assert served_by(gateway) == {"a"}
    make_replica("b", port)
    wait_for(lambda: served_by(gateway) == {"a", "b"})
    wait_for(
        lambda: (
            [n.event for n in gateway.notices if n.details.get("endpoint") == f"127.0.0.1:{port}"]
            == ["replica_ejected", "replica_restored"]
        )
    )


def test_a_streamed_upload_is_retried_whole(gateway, web):
    gateway.set_routes(route("web", free_port(), free_port(), web.port, policy="round-robin"))
    assert [gateway.request("PUT", "/s/web/", bytes(3 * 2**20)).json["size"] for _ in range(3)] == [3 * 2**20] * 3


@pytest.mark.parametrize(("method", "path"), [("GET", "/s/web/"), ("PUT", "/s/web/"), ("POST", "/v1/completions")])
def test_a_harmless_request_that_crosses_the_close_of_an_idle_connection_succeeds(gateway, web, method, path):
    web.drops_reused = True
    assert [gateway.request(method, path, {"model": "m"}).status for _ in range(6)] == [200] * 6
    assert len(web.paths) == 6
    assert web.dropped


def test_a_post_is_not_repeated_when_a_reused_connection_closes(gateway, web):
    assert gateway.get("/s/web/").status == 200
    assert gateway.request("POST", "/s/web/drop", b"{}").status == 502
    assert web.paths == ["/", "/drop"]


def test_a_post_avoids_a_connection_that_an_idle_timeout_may_close(gateway, web):
    web.drops_reused = True
    assert gateway.get("/s/web/").status == 200
    time.sleep(0.4)
    assert gateway.request("POST", "/s/web/", b"{}").status == 200
    assert not web.dropped


def test_a_post_avoids_the_connection_of_an_unhandled_exception(gateway, web):
    """uvicorn answers with 500, and then closes the connection without having said so."""
    web.drops_reused = True
    assert gateway.request("POST", "/s/web/status?n=500", b"{}").status == 500
    assert gateway.request("POST", "/s/web/", b"{}").status == 200


@pytest.mark.parametrize("is_idle", [False, True])
def test_posts_get_new_connections_once_a_replica_has_broken_a_reused_one(gateway, web, is_idle):
    """uvicorn closes a connection when a background task raises, whichever request has it by then."""

    def post():
        return gateway.request("POST", "/s/web/linger", b"{}").seen_headers.get("connection")

    def has_broken_one():
        # On a slow machine, the connection may be too old for a POST, so that its end means nothing.
        assert gateway.get("/s/web/close" if is_idle else "/s/web/").status == 200
        if is_idle:
            wait_for(lambda: not web.connections)
        else:
            assert gateway.request("POST", "/s/web/drop", b"{}").status == 502
        return post() == "close"

    assert post() is None
    wait_for(has_broken_one)
    web.drops_reused = True
    web.paths.clear()
    waiting = ports_in_time_wait(web)
    assert [post() for _ in range(5)] == ["close"] * 5
    assert (len(web.paths), web.dropped) == (5, 0)
    assert ports_in_time_wait(web) <= waiting

    web.drops_reused = False
    assert "connection" not in gateway.request("POST", "/v1/completions", {"model": "m"}).seen_headers


def test_an_idle_timeout_or_a_dropped_new_connection_does_not_end_the_reuse(gateway, web):
    assert gateway.request("POST", "/s/web/drop", b"{}").status == 502
    assert gateway.get("/s/web/").status == 200
    time.sleep(0.4)
    web.drops_reused = True
    assert gateway.get("/s/web/").status == 200
    web.drops_reused = False
    assert "connection" not in gateway.request("POST", "/s/web/", b"{}").seen_headers


def test_a_request_that_reached_a_replica_is_not_repeated(gateway, web, make_replica):
    other = make_replica("b")
    gateway.set_routes(route("web", web.port, other.port))
    response = gateway.request("POST", "/s/web/drop", b"{}")
    assert (response.status, response.code) == (502, "replica_failed")
    assert web.paths + other.paths == ["/drop"]


def power_off(replica):
    """Make the kernel drop all that arrives at a replica's sockets, without an acknowledgement."""
    for sock in (replica.socket, *replica.connections):
        sock.setsockopt(socket.IPPROTO_IP, IP_MINTTL, TTL_MAX)  # unlike a socket filter, this needs no privileges


def test_a_model_request_that_a_dead_host_never_acknowledged_goes_to_another_replica(gateway, make_replica):
    dead, other = make_replica("a"), make_replica("b")
    question = b'{"model": "m", "messages": []}'
    gateway.set_routes(
        route("llm", dead.port, models=("m",), is_autoscaled=True), route("web", dead.port, is_autoscaled=True)
    )
    requests = (("POST", "/v1/chat/completions"), ("PUT", "/s/web/pay"))  # both take an idle connection
    for each in requests:
        assert gateway.request(*each, question).json["replica"] == "a"
    wait_for(lambda: gateway.load("llm").in_flight + gateway.load("web").in_flight == 0)
    power_off(dead)
    with ThreadPoolExecutor(2) as clients:
        chat, payment = (clients.submit(gateway.request, *each, question) for each in requests)
        wait_for(lambda: gateway.load("llm").in_flight + gateway.load("web").in_flight == 2)
        moved = (route("llm", other.port, models=("m",)), route("web", other.port))
        gateway.set_routes(*(replace(each, lost=(f"127.0.0.1:{dead.port}",)) for each in moved))
        assert (chat.result().status, payment.result().status) == (200, 502)
    assert chat.result().json["size"] == len(question)
    assert other.paths == ["/v1/chat/completions"]


@pytest.mark.parametrize(
    "raw",
    [
        b"not http",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * 70_000,
    ],
    ids=["garbage", "two lengths", "bad chunk", "unasked upgrade", "huge head"],
)
def test_an_invalid_response_becomes_an_error(gateway, web, raw):
    assert gateway.request("POST", "/s/web/raw", raw).status == 502


def test_a_stream_that_breaks_is_not_passed_off_as_complete(gateway, web):
    with send(gateway, head("GET", "/s/web/gate")) as sock:
        read_until(sock, b"data: a 0\n\n\r\n")
        for connection in list(web.connections):
            connection.shutdown(socket.SHUT_RDWR)
        assert read_all(sock) == b""


def test_a_replica_that_keeps_returning_errors_is_ejected(gateway, web, make_replica):
    broken = make_replica("b")
    broken.status = 500
    gateway.set_routes(route("web", web.port, broken.port))
    statuses = [gateway.get("/s/web/").status for _ in range(4 * FAILURES_MAX)]
    # A stalled machine may let the pause run out, which costs one more error each time.
    assert FAILURES_MAX <= statuses.count(500) < 2 * FAILURES_MAX


def test_a_hanging_replica_does_not_hold_up_the_others(gateway, web, make_replica):
    gateway.set_routes(route("web", web.port, make_replica("b").port))
    with send(gateway, head("GET", "/s/web.0/hang")):
        wait_for(lambda: web.paths)
        assert served_by(gateway) == {"b"}


def test_a_stream_counts_as_load_until_its_last_byte(gateway, web, make_replica):
    gateway.set_routes(route("web", web.port, make_replica("b").port))
    with send(gateway, head("GET", "/s/web.0/gate")) as sock:
        read_until(sock, b"data: a 0")
        assert served_by(gateway) == {"b"}
        web.gate.set()
        read_until(sock, b"0\r\n\r\n")
        assert served_by(gateway) == {"a", "b"}


def test_every_way_to_end_releases_the_count_once(gateway, web):
    with send(gateway, head("GET", "/s/web/gate")) as lasting:
        read_until(lasting, b"data: a 0")
        for path, first in [
            ("hang", b""),
            ("gate", b"data"),
            ("drop", b"502"),
            ("echo", b"200"),
            ("bytes?n=99999999", b"x"),
        ]:
            for is_reset in (False, True):
                with send(gateway, head("GET", f"/s/web/{path}")) as sock:
                    read_until(sock, first)
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
        send(gateway, head("POST", "/s/web/", "Content-Length: 9999999") + b"unfinished").close()
        wait_for(lambda: len(web.connections) == 1)
        wait_for(lambda: gateway.load("web").in_flight == 1)
    wait_for(lambda: gateway.load("web").in_flight == 0)


def test_an_unlisted_replica_finishes_its_streams_and_keeps_no_idle_connection(gateway, web, make_replica):
    with send(gateway, head("GET", "/s/web/gate")) as sock:
        read_until(sock, b"data: a 0")
        assert served_by(gateway) == {"a"}
        gateway.set_routes(route("web", make_replica("b").port))
        assert served_by(gateway) == {"b"}
        wait_for(lambda: len(web.connections) == 1, seconds=2.5)
        web.gate.set()
        read_until(sock, b"data: a 1")
        wait_for(lambda: not web.connections, seconds=2.5)


def test_a_request_is_held_reported_and_served_when_a_replica_is_ready(gateway, make_replica):
    gateway.set_routes(route("web", is_autoscaled=True))
    with send(gateway, head("POST", "/s/web/", "Content-Length: 2") + b"{}") as sock:
        wait_for(lambda: any(load.held for status in gateway.statuses[-5:] for load in status.loads))
        gateway.set_routes(route("web", make_replica("a").port, is_autoscaled=True))
        assert read_response(sock).json["size"] == 2


@pytest.mark.parametrize(
    ("options", "code"), [({"hold_seconds": 0.1}, "no_ready_replica"), ({"is_parked": True}, "service_parked")]
)
def test_a_request_that_cannot_be_held_is_told_when_to_retry(gateway, options, code):
    gateway.set_routes(route("web", **options))
    response = gateway.get("/s/web/")
    assert (response.status, response.code, response.headers["Retry-After"]) == (503, code, "5")


def test_a_full_queue_refuses_and_a_removed_service_empties_it(gateway):
    gateway.set_routes(route("web", is_autoscaled=True))
    with ExitStack() as stack:
        # An ordinary account starts with 1,024 files, of which earlier tests in this process may hold some.
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        held = [stack.enter_context(send(gateway, head("GET", "/s/web/"))) for _ in range(HELD_MAX)]
        wait_for(lambda: gateway.load("web").held == HELD_MAX)
        response = gateway.get("/s/web/")
        assert (response.status, response.headers["Retry-After"]) == (429, "5")
        gateway.set_routes()
        assert {read_response(sock).code for sock in held} == {"service_stopped"}


@pytest.mark.parametrize(("is_private", "status"), [(False, 200), (True, 403)])
def test_a_waiting_request_follows_its_models_name_to_another_service(gateway, make_replica, is_private, status):
    gateway.set_routes(route("old", models=("chat",), is_autoscaled=True))
    body = b'{"model": "chat"}'
    with send(gateway, head("POST", "/v1/chat/completions", f"Content-Length: {len(body)}") + body) as held:
        wait_for(lambda: gateway.load("old").held == 1)
        gateway.set_routes(route("new", make_replica("b").port, models=("chat",), owner="bob", is_private=is_private))
        assert read_response(held).status == status


def test_a_new_gateway_without_replicas_and_leader_is_not_ready(make_gateway, make_replica):
    gateway = make_gateway()
    gateway.set_routes(route("web"), has_leader=False)
    assert (gateway.get("/readyz", {}).status, gateway.get("/s/web/").code) == (503, "no_leader")
    gateway.set_routes(route("web", is_starting=True), has_leader=False)
    with send(gateway, head("GET", "/s/web/")) as held:
        assert gateway.get("/readyz").status == 503
        gateway.set_routes(route("web", make_replica("a").port), has_leader=False)
        assert read_response(held).status == 200
    assert (gateway.get("/readyz", {}).status, gateway.get("/s/web/").status) == (200, 200)


def test_a_request_that_crashes_its_replica_is_not_passed_to_the_next(gateway, web, make_replica):
    other = make_replica("b")
    gateway.set_routes(route("web", web.port, other.port))
    assert served_by(gateway) == {"a", "b"}
    assert gateway.request("POST", "/s/web/crash", b"{}").status == 502
    assert (web.paths + other.paths).count("/crash") == 1


def test_a_replica_that_is_ejected_for_errors_can_still_be_addressed(gateway, web, make_replica):
    gateway.set_routes(route("web", web.port, make_replica("b").port, hold_seconds=0))
    assert {gateway.get("/s/web.1/status?n=500").status for _ in range(2 * FAILURES_MAX)} == {500}


@pytest.mark.full
def test_held_requests_do_not_overflow_a_short_listen_queue(gateway, make_replica):
    replica = make_replica("a")
    replica.socket.listen(5)
    gateway.set_routes(route("web", is_autoscaled=True))
    with ExitStack() as stack:
        post = head("POST", "/s/web/", "Content-Length: 2", "Connection: close") + b"{}"
        held = [stack.enter_context(send(gateway, post)) for _ in range(300)]
        wait_for(lambda: gateway.load("web").held == len(held))
        gateway.set_routes(route("web", replica.port, is_autoscaled=True))
        assert {read_response(sock).status for sock in held} == {200}


@pytest.mark.full
def test_without_its_daemon_a_worker_forgets_a_replica_whose_port_may_be_reused(make_gateway, make_replica):
    gateway, first = make_gateway(), make_replica("public", port := free_port())
    gateway.set_routes(route("web", port, is_public=True, hold_seconds=1))
    gateway.is_frozen = True
    first.kill()
    wait_for(lambda: any(notice.event == "replica_forgotten" for notice in gateway.notices))
    make_replica("private", port)
    assert gateway.get("/s/web/", {}).status == 503
