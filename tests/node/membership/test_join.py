"""Joining a cluster over real links, through any seed of the right cluster, however late it responds."""

import socket
import stat
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Capabilities
from gpulayer.node.config import Config, Seed
from gpulayer.node.membership import join as joining
from gpulayer.node.membership.join import Joined, join, keep, way_in
from gpulayer.runtime.net.handshake import ask_to_join
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.data_dir import DataDir, Membership, membership, note_membership, open_data_dir
from gpulayer.runtime.storage.peer_cache import CachedPeer, PeerCache
from gpulayer.wire.peer.join_token import JoinTokenText
from gpulayer.wire.peer.messages import PROTOCOL, JoinAccepted, JoinRejected, JoinRequest, Renewal
from tests.node.membership.applicant import NODE, SECONDS_MAX, applicant, bound, port_of, serving
from tests.node.membership.gatehouse import KEYS, VOTER
from tests.node.worker.waiting import wait_for
from tests.own_ports import free_port


async def joined(*seeds: Seed, token: JoinTokenText, **changes: Any) -> Joined:
    with bound() as own, trio.fail_after(SECONDS_MAX):
        return await join(applicant(port_of(own), **changes), seeds, token, rng=Random(1))


async def refusal(kind: type[GpulayerError], *seeds: Seed, token: JoinTokenText, **changes: Any) -> GpulayerError:
    with pytest.raises(kind) as caught:
        await joined(*seeds, token=token, **changes)
    return caught.value


async def test_a_host_joins_by_a_seed_and_its_token(tmp_path: Path) -> None:
    async with serving(tmp_path / "n1") as cluster:
        found = await joined(cluster.seed, token=cluster.token)
        assert (found.accepted.cluster_id, found.accepted.name, found.advertise) == ("c-1", "n2", "127.0.0.1")
        assert NODE in cluster.house.voter.state.value.nodes


async def test_one_seed_that_answers_is_enough(tmp_path: Path) -> None:
    async with serving(tmp_path / "n1") as cluster:
        others = (Seed("127.0.0.1", free_port()), Seed("no-such-host.invalid", 7451))
        assert (await joined(*others, cluster.seed, token=cluster.token)).accepted.cluster_id == "c-1"


async def test_several_seeds_of_one_cluster_cost_one_use(tmp_path: Path) -> None:
    async with serving(tmp_path / "n1") as cluster:
        await joined(cluster.seed, Seed("localhost", cluster.port), token=cluster.token)
        (left,) = cluster.house.voter.state.value.join_tokens.values()
        assert left.uses_left == 2


async def test_a_cluster_that_starts_later_is_joined_then(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Hosts in a rack boot in any order. The token dates from the cluster's previous run."""
    async with serving(tmp_path / "n1", port=free_port()) as cluster:
        token, port = cluster.token, cluster.port
    async with trio.open_nursery() as nursery:
        found: list[Joined] = []

        async def ask(*_: Any) -> None:
            found.append(await joined(Seed("127.0.0.1", port), token=token))

        nursery.start_soon(ask)
        await trio.sleep(1.5)
        assert not found
        async with serving(tmp_path / "n1", port=port), trio.open_nursery() as until_joined:
            until_joined.start_soon(_until, lambda: bool(found))
    said = "".join(capfd.readouterr())
    assert said.count("join.no_answer") == 1, "said once, and not with every try"
    assert f"127.0.0.1:{port}" in said


async def _until(is_so: Callable[[], bool]) -> None:
    with trio.fail_after(SECONDS_MAX):
        while not is_so():  # noqa: ASYNC110
            await trio.sleep(0.05)


class _LateNames(trio.abc.HostnameResolver):
    """A resolver that fails at first."""

    def __init__(self, misses: int) -> None:
        self._misses = misses

    async def getaddrinfo(self, host: Any, port: Any, family: int = 0, *_: Any, **__: Any) -> Any:
        await trio.lowlevel.checkpoint()
        self._misses -= 1
        if self._misses >= 0:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    async def getnameinfo(self, *_: Any) -> Any:
        raise AssertionError("nobody asks for names")


async def test_a_name_that_is_not_there_yet_is_looked_up_anew(tmp_path: Path) -> None:
    """A seed that does not resolve at boot must not leave its host isolated."""
    async with serving(tmp_path / "n1") as cluster:
        trio.socket.set_custom_hostname_resolver(_LateNames(2))
        found = await joined(Seed("n1.example", cluster.port), token=cluster.token)
        assert found.accepted.cluster_id == "c-1"


async def test_a_rejection_ends_it_at_once_with_its_words(tmp_path: Path) -> None:
    async with serving(tmp_path / "n1") as cluster:
        wrong = replace(cluster.token, secret=b"x" * 32)
        error = await refusal(PermissionDenied, cluster.seed, token=wrong)
        assert error.code == "bad_token"
        assert error.hint
        error = await refusal(Refused, cluster.seed, token=cluster.token, name="n1", name_is_derived=False)
        assert error.code == "duplicate_name"


async def test_another_protocol_ends_it_at_once(tmp_path: Path) -> None:
    async with serving(tmp_path / "n1", protocol=(7, 9)) as cluster:
        error = await refusal(Refused, cluster.seed, token=cluster.token)
        assert error.code == "protocol"


async def test_a_foreign_cluster_at_the_address_hears_no_token(tmp_path: Path) -> None:
    """The seed's address was reassigned to a host of another cluster."""
    async with serving(tmp_path / "n1") as cluster:
        foreign = replace(cluster.token, pin="sha256:" + "00" * 32)
        error = await refusal(PermissionDenied, cluster.seed, token=foreign)
        assert error.code == "wrong_authority"
        assert str(cluster.seed) in error.message
        assert NODE not in cluster.house.voter.state.value.nodes


async def test_no_leader_is_waited_for(capfd: pytest.CaptureFixture[str]) -> None:
    answers: list[JoinAccepted | JoinRejected] = [
        JoinRejected(code="no_leader", message="n1, which leads, is silent"),
        JoinRejected(code="token_expired", message="too late"),
    ]

    async def ask(address: Address, pin: str, request: JoinRequest) -> JoinAccepted | JoinRejected:
        await trio.lowlevel.checkpoint()
        return answers.pop(0)

    token = JoinTokenText(secret=b"s" * 32, pin="sha256:" + "00" * 32)
    with pytest.raises(PermissionDenied, match="too late"):
        await join(applicant(2), [Seed("127.0.0.1", 1)], token, rng=Random(1), ask=ask)
    assert not answers
    told = "".join(capfd.readouterr())
    assert "until the cluster has a leader" in told
    assert "firewall" not in told, "somebody has answered"


async def test_it_tries_on_for_an_hour_without_asking_more_than_it_should(autojump_clock: object) -> None:
    asked: list[float] = []

    async def ask(address: Address, pin: str, request: JoinRequest) -> JoinAccepted | JoinRejected:
        await trio.lowlevel.checkpoint()
        asked.append(trio.current_time())
        raise Unreachable("nobody there")

    token = JoinTokenText(secret=b"s" * 32, pin="sha256:" + "00" * 32)
    with trio.move_on_after(3600.0):
        await join(applicant(2), [Seed("127.0.0.1", 1)], token, rng=Random(1), ask=ask)
    gaps = [after - before for before, after in pairwise(asked)]
    assert min(gaps) >= 1.0
    assert max(gaps) <= 30.0
    assert gaps[0] < 2.5
    assert 3600 / 30 <= len(asked) <= 3600 / 12


async def tries_until_it_says(
    text: str, capfd: pytest.CaptureFixture[str], trying: Callable[[], Awaitable[object]]
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trying)
        await wait_for(lambda: text in "".join(capfd.readouterr()))
        nursery.cancel_scope.cancel()


async def test_who_is_told_to_join_itself_says_so(capfd: pytest.CaptureFixture[str]) -> None:
    """The node must name the mistake, and not report a handshake timeout."""
    token = JoinTokenText(secret=b"s" * 32, pin="sha256:" + "00" * 32)
    await tries_until_it_says(
        "own address",
        capfd,
        lambda: join(applicant(7451), [Seed("127.0.0.1", 7451)], token, rng=Random(1)),
    )


async def test_the_way_to_a_loopback_seed_shows_no_address_for_others(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """The node binds a wildcard, and the route's source address is loopback."""
    async with serving(tmp_path / "n1") as cluster:
        await tries_until_it_says("--advertise", capfd, lambda: joined(cluster.seed, token=cluster.token, advertise=""))
        assert NODE not in cluster.house.voter.state.value.nodes


async def test_who_listens_on_ipv4_alone_does_not_join_as_an_ipv6_address(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that no peer can reach must not be admitted."""
    monkeypatch.setattr(joining, "source_towards", lambda there: "fd00::5")
    async with serving(tmp_path / "n1") as cluster:
        await tries_until_it_says(
            "--bind ::", capfd, lambda: joined(cluster.seed, token=cluster.token, advertise="", bind="0.0.0.0")
        )
        assert NODE not in cluster.house.voter.state.value.nodes


# --- stored state and the next start ----------------------------------------------------------------------------------


@pytest.fixture
def data(tmp_path: Path) -> Iterator[DataDir]:
    with open_data_dir(tmp_path / "data", machine_id="m-1") as opened:
        yield opened


def config(data: DataDir, *seeds: Seed, token: JoinTokenText | None = None) -> Config:
    return Config(data_dir=data.path, name="n2", seeds=seeds, join_token=token)


A_SEED = Seed("n1", 7451)
A_TOKEN = JoinTokenText(secret=b"s" * 32, pin="sha256:" + "00" * 32)


def test_an_empty_directory_founds_a_cluster_or_joins_one(data: DataDir) -> None:
    assert way_in(config(data), data) == "found"
    assert way_in(config(data, A_SEED, token=A_TOKEN), data) == "join"
    with pytest.raises(InvalidRequest, match="token"):
        way_in(config(data, A_SEED), data)


def test_a_token_without_an_address_makes_no_cluster_by_mistake(data: DataDir) -> None:
    """The host would have to abandon that cluster before it could join the intended one."""
    with pytest.raises(InvalidRequest) as caught:
        way_in(config(data, token=A_TOKEN), data)
    assert "--join" in caught.value.hint


def test_a_node_with_others_elsewhere_does_not_come_back_on_loopback_alone(data: DataDir) -> None:
    """Restarted without --bind, the node must not look alive while it lists endpoints on 127.0.0.1."""
    note_membership(data, Membership(cluster_id="c-own", is_voter=False))
    cache = PeerCache(data.path / "peers.json")
    cache.update([CachedPeer(id=NodeId("n-3"), name="n3", addresses=(Address("127.0.0.1", 7452),))])
    cache.write()
    assert way_in(config(data), data) == "return", "all of them are on this host"
    cache.update([CachedPeer(id=NodeId("n-1"), name="n1", addresses=(Address("10.0.0.5", 7451),))])
    cache.write()
    with pytest.raises(Refused, match="n1") as caught:
        way_in(config(data), data)
    assert "--bind" in caught.value.hint
    for advertise in ("10.0.0.6", ""):
        assert way_in(replace(config(data), bind="0.0.0.0", advertise=advertise), data) == "return"


def test_a_node_with_a_cluster_joins_no_other(data: DataDir, capfd: pytest.CaptureFixture[str]) -> None:
    """The workloads of two clusters would be mixed on one host."""
    note_membership(data, Membership(cluster_id="c-own"))
    assert way_in(config(data), data) == "return"
    assert "join" not in "".join(capfd.readouterr())
    assert way_in(config(data, A_SEED), data) == "return"
    assert "--abandon-state" in "".join(capfd.readouterr()), "it went on alone, and was taken for one that had joined"
    with pytest.raises(Refused, match="c-own") as caught:
        way_in(config(data, A_SEED, token=A_TOKEN), data)
    assert caught.value.code == "other_cluster"
    assert "--abandon-state" in caught.value.hint


async def test_what_was_joined_is_kept_and_joined_no_second_time(
    tmp_path: Path, data: DataDir, capfd: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path / "n1") as cluster:
        found = await joined(cluster.seed, token=cluster.token, node=data.node_id)
        keep(data, found, KEYS)
        assert membership(data.path) == Membership(cluster_id="c-1", is_voter=False, name="n2", voter=VOTER)
        kept = TrustFiles(data.path).read(data.node_id)
        assert kept.key_ring == found.accepted.key_ring
        (peer,) = PeerCache(data.path / "peers.json").peers
        assert peer.id == VOTER
        for path in data.path.rglob("*"):
            assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0, f"{path} is open to others"
        again = config(data, cluster.seed, token=cluster.token)
        assert way_in(again, data) == "return"
        said = "".join(capfd.readouterr())
        assert "join.ignored" in said
        assert cluster.token.text not in said

        TrustFiles(data.path).certificate_path.unlink()
        assert way_in(again, data) == "join", "it has lost its certificate, and may get a new one"
        assert "gpulayer token create --join --node n2" in "".join(capfd.readouterr())
        lost = {"node": data.node_id, "keys": x509.new_key_pair()}
        error = await refusal(Refused, cluster.seed, token=cluster.token, **lost)
        assert error.code == "duplicate_id"
        assert "--node n2" in error.hint
        with pytest.raises(Refused):
            way_in(config(data, cluster.seed, token=A_TOKEN), data)


async def test_an_expired_certificate_is_renewed_only_for_its_key_and_with_no_secret(
    tmp_path: Path, data: DataDir
) -> None:
    async with serving(tmp_path / "n1") as cluster:
        keep(data, await joined(cluster.seed, token=cluster.token, node=data.node_id), KEYS)
        authority = cluster.house.voter.state.value.authority
        assert authority is not None
        long_ago = datetime.now(UTC) - timedelta(days=x509.CERTIFICATE_DAYS + 1)
        old = x509.issue(authority, data.node_id, "c-1", KEYS.public_pem, ["127.0.0.1"], at=long_ago)
        TrustFiles(data.path).replace_certificate(old)
        assert way_in(config(data, cluster.seed, token=cluster.token), data) == "return"

        async def renewed(pem, private_pem):
            request = JoinRequest(
                protocol=PROTOCOL,
                gpulayer_version="",
                supported_level=8,
                node=data.node_id,
                name="n2",
                name_is_derived=False,
                advertise="127.0.0.1",
                peer_address=Address("127.0.0.1", 1),
                api_names=("n1", "n2"),
                capabilities=Capabilities(accelerators=(), cpus_milli=0, memory_mib=0),
                public_key_pem=x509.new_key_pair().public_pem,
                token="",
            )
            renewal = Renewal(certificate_pem=pem, signature=x509.sign(private_pem, request.signed_part))
            leader = Address(cluster.seed.host, cluster.seed.port)
            return await ask_to_join(leader, x509.pin(authority.certificate_pem), replace(request, renewal=renewal))

        answer = await renewed(old, KEYS.private_pem)
        x509.check_pair(answer.certificate_pem, KEYS.private_pem)
        assert (x509.names_of(answer.certificate_pem), answer.key_ring.keys, answer.peers) == (("n2",), (), ())
        assert isinstance(await renewed(old, x509.new_key_pair().private_pem), JoinRejected)
        of_other_ca = x509.issue(x509.new_authority("c-1"), data.node_id, "c-1", KEYS.public_pem, [])
        of_other_node = x509.issue(authority, "n-other", "c-1", KEYS.public_pem, [])
        for pem in (of_other_ca, of_other_node, "garbage"):
            assert isinstance(await renewed(pem, KEYS.private_pem), JoinRejected)


def test_whether_a_token_is_for_its_own_cluster_is_not_guessed_where_the_authority_is_lost(data: DataDir) -> None:
    note_membership(data, Membership(cluster_id="c-own", is_voter=False))
    with pytest.raises(Refused, match=r"trust/ca\.pem"):
        way_in(config(data, A_SEED, token=A_TOKEN), data)


async def test_an_answer_of_another_cluster_is_not_kept(tmp_path: Path, data: DataDir) -> None:
    note_membership(data, Membership(cluster_id="c-own", is_voter=False))
    async with serving(tmp_path / "n1") as cluster:
        found = await joined(cluster.seed, token=cluster.token, node=data.node_id)
        with pytest.raises(Refused, match="c-own"):
            keep(data, found, KEYS)
    assert not TrustFiles(data.path).exist


@pytest.mark.parametrize("days_behind", [3, -400])
async def test_a_wrong_clock_is_named_in_the_hint(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, days_behind: int
) -> None:
    """The seed's certificate is issued at the time that its own clock shows."""
    monkeypatch.setattr(x509, "issue", partial(x509.issue, at=datetime.now(UTC) + timedelta(days=days_behind)))
    said = ""
    async with serving(tmp_path / "n1") as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(partial(joined, cluster.seed, token=cluster.token))
        with trio.fail_after(SECONDS_MAX):
            while "join.no_answer" not in (said := said + "".join(capfd.readouterr())):  # noqa: ASYNC110
                await trio.sleep(0.02)
        nursery.cancel_scope.cancel()
    assert "clock" in said
    assert "firewall" not in said


@pytest.mark.parametrize("is_listening", [True, False])
async def test_only_a_closed_port_is_blamed_on_a_firewall(
    capfd: pytest.CaptureFixture[str], is_listening: bool
) -> None:
    said = ""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1] if is_listening else free_port()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(joined, Seed("127.0.0.1", port), token=A_TOKEN))
            with trio.fail_after(SECONDS_MAX):
                while "join.no_answer" not in (said := said + "".join(capfd.readouterr())):  # noqa: ASYNC110
                    await trio.sleep(0.02)
            nursery.cancel_scope.cancel()
    assert ("busy" in said, f"firewall allows port {port}" in said) == (is_listening, not is_listening)
    assert "7451" not in said
