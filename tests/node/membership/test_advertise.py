"""Choosing the advertised address of a node that binds a wildcard."""

from pathlib import Path

import pytest

from gpulayer.model.nodes.address import Address
from gpulayer.node.config import Config, Seed
from gpulayer.node.membership import advertise as module
from gpulayer.node.membership.advertise import note_own_address, own_address

OF_THE_DEFAULT_ROUTE, TOWARDS_OTHERS = "172.31.0.2", "10.0.0.2"


@pytest.fixture(autouse=True)
def _two_networks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the other nodes on the network without the default route."""
    monkeypatch.setattr(module, "default_source", lambda bind: OF_THE_DEFAULT_ROUTE)
    monkeypatch.setattr(module, "is_local_address", lambda host: True)
    monkeypatch.setattr(module, "shown_to", lambda there: TOWARDS_OTHERS if there == Address("10.0.0.3", 7451) else "")


def config(path: Path, *seeds: Seed) -> Config:
    return Config(data_dir=path, bind="0.0.0.0", advertise="", name="n1", seeds=seeds)


async def test_what_the_default_route_shows_gives_way_to_what_others_see(tmp_path: Path) -> None:
    """After a move, the first node to start must not keep a guessed address that no peer can reach."""
    assert await own_address(config(tmp_path), tmp_path) == OF_THE_DEFAULT_ROUTE
    assert await own_address(config(tmp_path, Seed("10.0.0.3", 7451)), tmp_path) == TOWARDS_OTHERS
    assert await own_address(config(tmp_path), tmp_path) == TOWARDS_OTHERS


async def test_what_it_was_told_is_kept(tmp_path: Path) -> None:
    note_own_address("10.0.9.9", tmp_path)
    assert await own_address(config(tmp_path, Seed("10.0.0.3", 7451)), tmp_path) == "10.0.9.9"


async def test_without_a_network_a_guess_is_better_than_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await own_address(config(tmp_path), tmp_path)
    monkeypatch.setattr(module, "default_source", lambda bind: None)
    monkeypatch.setattr(module, "is_local_address", lambda host: False)
    assert await own_address(config(tmp_path), tmp_path) == OF_THE_DEFAULT_ROUTE


async def test_loopback_is_not_kept_for_others(tmp_path: Path) -> None:
    """This happens on a host where gpulayer was first tried as a single node."""
    note_own_address("127.0.0.1", tmp_path)
    assert await own_address(config(tmp_path), tmp_path) == OF_THE_DEFAULT_ROUTE


@pytest.mark.parametrize(
    ("old", "new", "has_peers", "moves"),
    [("lo", "wlan0", True, False), ("lo", "lo", True, True), ("gone0", "lo", True, True), ("lo", "wlan0", False, True)],
)
async def test_a_start_changes_the_interface_only_if_it_is_gone_or_no_peer_uses_it(
    tmp_path, monkeypatch, old, new, has_peers, moves
):
    monkeypatch.setattr(module, "interface_with", {"10.0.9.9": old}.get)
    note_own_address("10.0.9.9", tmp_path)
    monkeypatch.setattr(module, "interface_with", {OF_THE_DEFAULT_ROUTE: new}.get)
    monkeypatch.setattr(module, "is_local_address", lambda host: False)
    monkeypatch.setattr(module, "_known", lambda path: [Address("10.0.9.1", 7451)] * has_peers)
    assert await own_address(config(tmp_path), tmp_path) == (OF_THE_DEFAULT_ROUTE if moves else "10.0.9.9")
