"""The leader's handling of join requests, with a real log and real sockets."""

import socket
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import AdmitNode, CreateJoinToken
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.nodes.address import Address
from gpulayer.node.membership import admission as admission_module
from gpulayer.runtime.pki import x509
from gpulayer.wire.peer.join_token import JoinTokenText
from tests.node.membership.gatehouse import HAS, KEYS, gatehouse, request


@pytest.fixture(autouse=True)
def _short_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission_module, "UNCONFIRMED_SECONDS", 0.5)


@pytest.fixture
def listening() -> Any:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        yield server


def port_of(listening: socket.socket) -> int:
    return int(listening.getsockname()[1])


async def test_a_host_with_a_token_gets_a_certificate_the_keys_and_the_peers(
    tmp_path: Path, listening: socket.socket
) -> None:
    async with gatehouse(tmp_path) as house:
        answer = await house.accepted(request(house, port_of(listening)))
        state = house.voter.state.value
        assert state.nodes[NodeId("n-0000000000000002")].name == answer.name == "n2"
        assert x509.pin(answer.ca_certificate_pem) == house.token.pin
        x509.check_issued(answer.certificate_pem, answer.ca_certificate_pem)
        x509.check_pair(answer.certificate_pem, KEYS.private_pem)
        identity = x509.identity_of(answer.certificate_pem)
        assert (identity.node, identity.cluster_id) == ("n-0000000000000002", "c-1")
        assert x509.member_as_of(answer.certificate_pem) == OrderStamp.of(state), "not of before its admission"
        assert answer.key_ring == state.key_ring
        assert answer.peers == house.peers
        assert answer.warnings == ()


async def test_an_answer_that_was_lost_is_given_again_for_the_same_use(
    tmp_path: Path, listening: socket.socket
) -> None:
    async with gatehouse(tmp_path, uses=1) as house:
        asked = request(house, port_of(listening))
        await house.accepted(asked)
        await house.accepted(asked)
        other = replace(asked, public_key_pem=x509.new_key_pair().public_pem)
        assert (await house.refused(other)).code == "token_used_up"


async def test_a_token_for_new_hosts_gives_nobody_the_certificate_of_a_member_that_is_down(
    tmp_path: Path, listening: socket.socket
) -> None:
    """An unspent token and the node's id must not be enough for this."""
    async with gatehouse(tmp_path) as house:
        asked = request(house, port_of(listening))
        await house.accepted(asked)
        thief = replace(asked, public_key_pem=x509.new_key_pair().public_pem)
        refused = await house.refused(thief)
        assert refused.code == "duplicate_id"
        assert "gpulayer token create --join --node n2" in refused.hint
        await house.accepted(asked)


async def test_a_token_made_for_a_member_certifies_a_new_key_of_that_one_alone_and_once(
    tmp_path: Path, listening: socket.socket
) -> None:
    async with gatehouse(tmp_path) as house:
        asked = request(house, port_of(listening))
        await house.accepted(asked)
        own = replace(house.token, secret=b"o" * 32)
        ends = time.time() + 60
        await house.voter.propose(
            CreateJoinToken(token=TokenId("t-2"), digest=own.digest, uses=1, expires_at_utc=ends, node=asked.node)
        )
        stranger = replace(asked, node=NodeId("n-0000000000000003"), name="n3", token=own.text)
        refused = await house.refused(stranger)
        assert refused.code == "bad_token"
        assert "n2" not in refused.message + refused.hint

        keys = x509.new_key_pair()
        again = replace(asked, public_key_pem=keys.public_pem, token=own.text)
        house.alive.add(asked.node)
        assert (await house.refused(again)).code == "duplicate_id", "while it is alive, who asks is a copy"
        house.alive.clear()
        answer = await house.accepted(again)
        x509.check_pair(answer.certificate_pem, keys.private_pem)
        await house.accepted(again)
        other = replace(again, public_key_pem=x509.new_key_pair().public_pem)
        assert (await house.refused(other)).code == "token_used_up"


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"token": "gpj_nothing"}, "bad_token"),
        ({"token": JoinTokenText(secret=b"x" * 32, pin="sha256:" + "00" * 32).text}, "bad_token"),
        ({"protocol": (7, 9)}, "protocol"),
        ({"protocol": (0, 0)}, "protocol"),
        ({"name": "n1"}, "duplicate_name"),
        ({"name": "UPPER"}, "refused"),
        ({"public_key_pem": "no key"}, "refused"),
        ({"advertise": "n2.example"}, "refused"),
        ({"peer_address": Address("n2.example", 1)}, "refused"),
        ({"peer_address": Address("127.0.0.1", 0)}, "refused"),
        ({"api_names": ("http://x",)}, "refused"),
        ({"api_names": tuple(f"a{number}" for number in range(100))}, "refused"),
    ],
)
async def test_what_makes_no_sense_is_refused_with_its_code(
    tmp_path: Path, listening: socket.socket, changes: dict[str, Any], code: str
) -> None:
    async with gatehouse(tmp_path) as house:
        assert (await house.refused(request(house, port_of(listening), **changes))).code == code


async def test_nothing_is_connected_to_for_who_has_no_token(tmp_path: Path, listening: socket.socket) -> None:
    async with gatehouse(tmp_path) as house:
        await house.refused(request(house, port_of(listening), token="gpj_nothing"))
        listening.setblocking(False)
        with pytest.raises(BlockingIOError):
            listening.accept()


async def test_a_copy_of_a_living_node_is_refused_with_what_to_do(tmp_path: Path, listening: socket.socket) -> None:
    """A disk image that contains a data directory is started on a second host."""
    async with gatehouse(tmp_path) as house:
        asked = request(house, port_of(listening))
        await house.accepted(asked)
        house.alive.add(NodeId("n-0000000000000002"))
        refused = await house.refused(asked)
        assert refused.code == "duplicate_id"
        assert "n2" in refused.message
        assert "--abandon-state" in refused.hint
        house.alive.clear()
        await house.accepted(asked)


async def test_the_address_of_another_living_node_is_refused(tmp_path: Path, listening: socket.socket) -> None:
    async with gatehouse(tmp_path) as house:
        house.peers = (*house.peers, (NodeId("n-0000000000000003"), Address("127.0.0.1", port_of(listening))))
        house.alive.add(NodeId("n-0000000000000003"))
        assert "n-0000000000000003" in (await house.refused(request(house, port_of(listening)))).message


async def test_a_host_that_was_set_up_anew_is_let_in_once_its_old_daemon_is_missed(
    tmp_path: Path, listening: socket.socket
) -> None:
    """The join must succeed at once after the former daemon at that address has ended."""
    old = NodeId("n-0000000000000003")
    async with gatehouse(tmp_path) as house, trio.open_nursery() as nursery:
        await house.voter.propose(AdmitNode(node=old, name="gpu3", advertise="127.0.0.1", capabilities=HAS))
        house.peers = (*house.peers, (old, Address("127.0.0.1", port_of(listening))))
        house.alive.add(old)

        async def missed() -> None:
            await trio.sleep(0.1)
            house.alive.clear()

        nursery.start_soon(missed)
        answer = await house.accepted(request(house, port_of(listening)))
        assert any("gpulayer node remove gpu3" in text for text in answer.warnings)


async def test_what_another_node_is_called_by_is_not_certified(tmp_path: Path, listening: socket.socket) -> None:
    """Clients would confuse the two nodes. A duplicate host name is no reason to refuse the join."""
    async with gatehouse(tmp_path) as house:
        await house.voter.propose(
            AdmitNode(node=NodeId("n-0000000000000003"), name="n3", advertise="10.0.0.3", capabilities=HAS)
        )
        asked = request(
            house,
            port_of(listening),
            name="n3",
            name_is_derived=True,
            api_names=("n3", "10.0.0.3", "127.0.0.1", "gpu.example"),
        )
        answer = await house.accepted(asked)
        assert answer.name == "n3-2"
        assert set(x509.names_of(answer.certificate_pem)) == {"127.0.0.1", "n3-2", "gpu.example"}


async def test_a_port_that_nobody_listens_on_is_a_warning(tmp_path: Path, listening: socket.socket) -> None:
    """The port may be unreachable only from the leader."""
    port = port_of(listening)
    listening.close()
    async with gatehouse(tmp_path) as house:
        answer = await house.accepted(request(house, port))
        (warning,) = answer.warnings
        assert warning.startswith(f"n1 cannot reach 127.0.0.1:{port}: ")


@pytest.mark.parametrize(
    ("address", "observed", "advertise"),
    [
        ("127.0.0.1", "10.0.0.9", "127.0.0.1"),
        ("127.0.0.1", "127.0.0.1", "10.0.0.1"),
        ("0.0.0.0", "127.0.0.1", "127.0.0.1"),
        ("169.254.1.2", "10.0.0.9", "10.0.0.1"),
    ],
)
async def test_an_address_that_means_another_host_elsewhere_is_refused(
    tmp_path: Path, listening: socket.socket, address: str, observed: str, advertise: str
) -> None:
    async with gatehouse(tmp_path) as house:
        house.advertise = advertise
        asked = request(house, 1, advertise=address, peer_address=Address(address, port_of(listening)))
        refused = await house.refused(asked, Address(observed, 1))
        assert refused.code == "unreachable"
        assert "--advertise" in refused.hint


@pytest.mark.parametrize("address", ["2001:db8::1%eth0", "2001:db8::1%a\0b", "fe80::1%1"])
async def test_an_address_with_a_scope_is_refused(tmp_path: Path, address: str) -> None:
    """The scope may be any text, and connecting to it may raise unexpected errors."""
    async with gatehouse(tmp_path) as house:
        for changes in ({"advertise": address}, {"peer_address": Address(address, 7451)}):
            refused = await house.refused(request(house, 7451, **changes))
            assert refused.code == "refused"
            assert "IP address" in refused.message


@pytest.mark.parametrize("node", ["", "n-9", "n-00000000000000AB", "../x", "n-0000000000000001\n"])
async def test_an_id_that_gossip_cannot_carry_is_refused(tmp_path: Path, listening: socket.socket, node: str) -> None:
    """No rumour about such a node could be encoded."""
    async with gatehouse(tmp_path) as house:
        refused = await house.refused(request(house, port_of(listening), node=NodeId(node)))
        assert refused.code == "refused"
        assert repr(node) in refused.message


async def test_no_secret_stands_in_the_log_lines(
    tmp_path: Path, listening: socket.socket, capfd: pytest.CaptureFixture[str]
) -> None:
    async with gatehouse(tmp_path) as house:
        await house.accepted(request(house, port_of(listening)))
        await house.refused(request(house, port_of(listening), token="gpj_" + "z" * 43 + "." + "z" * 43))
        said = "".join(capfd.readouterr())
        assert "join.accepted" in said
        assert house.token.text not in said
        assert "zzzz" not in said
        assert house.token.text not in repr(request(house, 1))
