"""Whether somebody still listens on a node that is away: one try a second for everybody, and a refusal is final."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

from gpulayer.api.services import endpoint_probe as reach_module
from gpulayer.api.services.endpoint_probe import Claim, EndpointProber
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Endpoint
from tests.own_ports import free_port

AWAY = NodeId("n-1")


@contextmanager
def listening(port: int = 0) -> Iterator[tuple[socket.socket, Endpoint]]:
    with socket.create_server(("127.0.0.1", port), backlog=16) as listener:
        yield listener, Endpoint(address="127.0.0.1", port=listener.getsockname()[1])


def connections(listener: socket.socket) -> int:
    listener.setblocking(False)
    count = 0
    while True:
        try:
            listener.accept()[0].close()
        except BlockingIOError:
            return count
        count += 1


async def is_reached(reach: EndpointProber, endpoint: Endpoint, *, ready_since_utc: float = 1.0) -> bool:
    with trio.fail_after(60):
        return bool(await reach.reached([Claim(node=AWAY, endpoint=endpoint, ready_since_utc=ready_since_utc)]))


def test_who_listens_is_reached_and_everybody_is_answered_from_one_try(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reach_module, "KEPT_SECONDS", 60.0)

    async def check() -> None:
        reach = EndpointProber()
        with listening() as (listener, endpoint):
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(is_reached, reach, endpoint)
            assert await is_reached(reach, endpoint)
            assert connections(listener) == 1

    trio.run(check)


def test_one_that_refused_is_not_tried_again_before_its_node_has_been_back() -> None:
    async def check() -> None:
        reach = EndpointProber()
        endpoint = Endpoint(address="127.0.0.1", port=free_port())
        assert not await is_reached(reach, endpoint)
        with listening(endpoint.port) as (listener, _):
            reach.forget_but(frozenset({AWAY}))
            await trio.sleep(1.1)
            assert not await is_reached(reach, endpoint)
            assert connections(listener) == 0
            reach.forget_but(frozenset())
            assert await is_reached(reach, endpoint)

    trio.run(check)


def test_one_who_asks_and_goes_away_leaves_nobody_waiting() -> None:
    async def check() -> None:
        reach = EndpointProber()
        with listening() as (listener, endpoint):
            # A full queue: the kernel answers no further connection.
            listener.listen(0)
            kept = [socket.socket() for _ in range(3)]
            for each in kept:
                each.setblocking(False)
                each.connect_ex((endpoint.address, endpoint.port))
            await trio.sleep(0.05)
            with trio.move_on_after(0.1):
                await is_reached(reach, endpoint)
            assert not await is_reached(reach, endpoint)
            for each in kept:
                each.close()

    trio.run(check)


def test_what_is_no_address_is_not_reached() -> None:
    async def check() -> None:
        assert not await is_reached(EndpointProber(), Endpoint(address="no address", port=80))

    trio.run(check)


async def test_what_was_reached_is_listed_though_another_request_has_found_its_node_back() -> None:
    reach = EndpointProber()

    async def forget() -> None:
        for _ in range(100):
            await trio.lowlevel.checkpoint()
            reach.forget_but(frozenset())

    with listening() as (_, endpoint):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(forget)
            assert await is_reached(reach, endpoint)


@pytest.mark.parametrize("steps", range(1, 6))
async def test_a_try_that_its_asker_broke_off_says_nothing_to_the_next(steps: int) -> None:
    reach = EndpointProber()
    with listening() as (_, endpoint):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(is_reached, reach, endpoint)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        assert await is_reached(reach, endpoint)


async def test_a_refusal_does_not_hide_a_later_run_on_the_same_port() -> None:
    """Nobody may have asked while its node was back."""
    reach, endpoint = EndpointProber(), Endpoint(address="127.0.0.1", port=free_port())
    assert not await is_reached(reach, endpoint)
    with listening(endpoint.port):
        assert await is_reached(reach, endpoint, ready_since_utc=2.0)
