"""Decide whether a new node may bootstrap the cluster, by asking the other `bootstrap` nodes.

Only the first node of the list may bootstrap, and only if all others confirm that they know of no cluster. Silence is
no confirmation, so a first node that lost its data directory waits for its cluster instead of creating a second one.

The challenge is a datagram to the peer port. Members drop it, like any datagram that they cannot decrypt.
"""

import secrets
import socket
from collections.abc import Collection, Iterable
from contextlib import suppress

import trio

from gpulayer.model.nodes.address import Address
from gpulayer.wire.peer.join_secret import JoinSecret, is_same_proof

_MAGIC = b"gpulayer roll call 1"
# As long as the response, so that a forged source address amplifies nothing.
CHALLENGE_BYTES = 64
RESPONSE_SECONDS = 1.0


async def answer_roll_calls(bound: socket.socket, secret: JoinSecret, name: str, met_cluster: trio.Event) -> None:
    """Confirm that this node knows of no cluster, until it meets one or is cancelled."""
    with trio.socket.from_stdlib_socket(bound.dup()) as sock:
        while True:
            with suppress(OSError):
                challenge, source = await sock.recvfrom(CHALLENGE_BYTES + 1)
                if len(challenge) == CHALLENGE_BYTES and challenge.startswith(_MAGIC) and not met_cluster.is_set():
                    await sock.sendto(secret.waiting_proof(challenge, name).encode(), source)
            # The socket queues ICMP errors, and stays readable until they are removed.
            with suppress(OSError):
                bound.recvmsg(0, 0, socket.MSG_ERRQUEUE | socket.MSG_DONTWAIT)


async def absent_nodes(names: Collection[str], addresses: Iterable[Address], secret: JoinSecret) -> list[str]:
    """Return the names that no waiting node at these addresses confirms."""
    challenge = _MAGIC + secrets.token_bytes(CHALLENGE_BYTES - len(_MAGIC))
    confirmed: set[str] = set()

    async def ask(address: Address) -> None:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        with suppress(OSError), trio.socket.socket(family, socket.SOCK_DGRAM) as sock:
            # Not connected: a host with several addresses may respond from another one.
            await sock.sendto(challenge, (address.host, address.port))
            proof = (await sock.recv(CHALLENGE_BYTES)).decode("ascii", "replace")
            confirmed.update(name for name in names if is_same_proof(proof, secret.waiting_proof(challenge, name)))

    with trio.move_on_after(RESPONSE_SECONDS):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask, address)
    return [name for name in names if name not in confirmed]
