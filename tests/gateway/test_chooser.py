"""One gateway chooses replicas for the others, which go on without it."""

import signal
import socket
import ssl
from contextlib import suppress

import pytest

from gpulayer.wire import gateway as wire
from tests.gateway.harness import make_trust, route
from tests.gateway.sockets import head, read_until, send
from tests.integration.daemon import wait_for


@pytest.fixture
def three(make_gateway, make_replica, tmp_path):
    """Provide three gateways, of which the first chooses, and two replicas."""
    trust, replicas = make_trust(tmp_path), [make_replica("a"), make_replica("b")]
    gateways = [make_gateway(trust=trust) for _ in range(3)]
    ports, chooser = [replica.port for replica in replicas], gateways[0].address
    for gateway in gateways:
        llm = route("llm", *ports, chooser=chooser, policy="prefix", models=("m",))
        gateway.set_routes(route("web", *ports, chooser=chooser), llm)
    return gateways


def served_by(gateway):
    return {gateway.get("/s/web/").json["replica"] for _ in range(6)}


def test_load_at_one_gateway_is_seen_by_the_others_until_that_gateway_dies(three):
    _, second, third = three
    with send(second, head("GET", "/s/web/gate")) as sock:
        idle = {"b"} if b"data: a" in read_until(sock, b"data: ") else {"a"}
        wait_for(lambda: served_by(third) == idle)
        second.process.kill()
        wait_for(lambda: served_by(third) == {"a", "b"})


@pytest.mark.full
def test_a_conversation_stays_on_its_replica_through_every_gateway(three):
    homes = []
    for topic in range(8):
        prompt, replicas = f"topic {topic} " * 1000, set()
        for gateway in three * 2:
            prompt += "and one more question " * 20
            replicas.add(gateway.request("POST", "/v1/completions", {"model": "m", "prompt": prompt}).json["replica"])
        homes.append(replicas)
    # A choice that takes over 50 ms is made without the chooser.
    assert sum(len(replicas) == 1 for replicas in homes) >= 6
    assert set().union(*homes) == {"a", "b"}


@pytest.mark.parametrize("number", [signal.SIGSTOP, pytest.param(signal.SIGKILL, marks=pytest.mark.full)])
def test_requests_are_served_without_the_chooser(three, number):
    first, second, _ = three
    assert served_by(second)
    first.process.send_signal(number)
    assert served_by(second) == {"a", "b"}


@pytest.mark.full
def test_the_chooser_does_not_talk_to_a_peer_without_a_certificate(three):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    answer = b""
    plain = socket.create_connection(("127.0.0.1", three[0].address.port), timeout=60)
    with plain, suppress(ssl.SSLError, ConnectionError), context.wrap_socket(plain) as sock:
        sock.sendall(wire.frame(wire.Open("j-web")) + wire.frame(wire.Ping()))
        answer = sock.recv(99)
    assert answer == b""
