"""Joining with the join secret, and the roll call before a bootstrap, over real sockets."""

import socket
from random import Random

import pytest
import trio
from msgspec.structs import replace

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.nodes.address import Address
from gpulayer.node.membership import roll_call
from gpulayer.node.membership.join import join
from gpulayer.node.membership.roll_call import absent_nodes, answer_roll_calls
from gpulayer.runtime.net.handshake import ask_to_join
from gpulayer.wire.peer.join_secret import JoinSecret, parse_join_secret
from tests.node.membership.applicant import NODE, SECONDS_MAX, applicant, bound, port_of, serving
from tests.node.membership.gatehouse import gatehouse, request

SECRET, OTHER = JoinSecret(b"s" * 32), JoinSecret(b"o" * 32)


def test_a_short_secret_is_refused_without_being_shown():
    assert parse_join_secret(" " + "s" * 32 + "\n", "file") == SECRET
    with pytest.raises(InvalidRequest) as caught:
        parse_join_secret("hunter2", "file")
    assert "hunter2" not in caught.value.message + repr(JoinSecret(b"hunter2"))


async def test_a_proof_admits_only_its_own_request_to_its_own_cluster(tmp_path):
    async with gatehouse(tmp_path) as house:
        with bound() as own:
            plain, pin = request(house, port_of(own), token=""), house.token.pin
            proven = replace(plain, secret_proof=SECRET.join_proof("request", pin, plain))
            assert (await house.refused(proven)).code == "bad_token", "the leader has no secret"
            house.secret = SECRET
            for wrong in (
                replace(plain, secret_proof=OTHER.join_proof("request", pin, plain)),
                replace(plain, secret_proof=SECRET.join_proof("request", "sha256:" + "0" * 64, plain)),
                replace(plain, secret_proof="é"),
                replace(proven, name="n3"),
                replace(proven, public_key_pem="another key"),
            ):
                assert (await house.refused(wrong)).code == "bad_token"
            for _ in ("the join", "its retry after a lost response"):
                assert (await house.accepted(proven)).secret_proof == SECRET.join_proof("response", pin, plain)
            assert len(house.voter.state.value.nodes) == 2


async def test_an_acceptance_counts_only_if_it_proves_the_secret(tmp_path):
    requests = []

    async def ask(address, pin, sent):
        requests.append(sent)
        accepted = await ask_to_join(address, pin, sent)
        return replace(accepted, secret_proof=sent.secret_proof) if len(requests) == 1 else accepted

    async with serving(tmp_path / "n1") as cluster:
        cluster.house.secret = SECRET
        with bound() as own, trio.fail_after(SECONDS_MAX):
            joined = await join(applicant(port_of(own)), [cluster.seed], SECRET, rng=Random(1), ask=ask)
    assert (joined.accepted.node, len(requests)) == (NODE, 2)


async def test_a_roll_call_counts_each_name_that_is_confirmed_with_the_secret(monkeypatch):
    monkeypatch.setattr(roll_call, "RESPONSE_SECONDS", SECONDS_MAX)
    async with trio.open_nursery() as nursery:
        addresses = []

        async def wait(secret, name, task_status):
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                sock.bind(("127.0.0.1", 0))
                sock.sendto(b"not a challenge", sock.getsockname())
                task_status.started(Address(*sock.getsockname()))
                await answer_roll_calls(sock, secret, name, trio.Event())

        for secret, name in ((SECRET, "n2"), (SECRET, "n2"), (OTHER, "n3"), (SECRET, "n5")):
            addresses.append(await nursery.start(wait, secret, name))
        assert await absent_nodes(["n2", "n3", "n4"], addresses, SECRET) == ["n3", "n4"]
        nursery.cancel_scope.cancel()
