"""Run both sides of the clone check. core/membership/clones.py has the rules.

If no peer answers at start-up, the node supervises its replicas and keeps asking. It contacts no seeds through gossip
until it has an answer, so that a clone's higher epoch never spreads.
"""

from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.messages import Ping
from gpulayer.core.membership.clones import CLONE, UNDECIDED, conclusion, has_replied, may_be_clone, verdict
from gpulayer.model.errors import Refused
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member
from gpulayer.node.membership.peer_directory import PeerDirectory
from gpulayer.runtime.net.frame_stream import LinkEnded
from gpulayer.runtime.net.gossip_socket import GossipSocket
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.wire.peer.messages import Goodbye, Hello

log = structlog.get_logger()

# More than one, because a peer that has just started knows no other runs.
ASKED_MAX = 3
# Per round of background retries, which rotate through all peers.
ASKED_LATER_MAX = 16
# Covers the handshake and the peer's pings. Short, because replicas are unsupervised meanwhile.
ASKED_SECONDS = 1.5
# Rounds while a peer is undecided: about as long as gossip takes to declare a host dead.
ROUNDS_MAX = 8
RETRY_SECONDS = 0.25
RETRY_SECONDS_MAX = 2.0
# For the earlier run to reply: a millisecond on a LAN, some hundred on an overloaded host.
ANSWER_SECONDS = 0.6
PINGS = 3
POLL_SECONDS = 0.02
_HINT = (
    "start with --abandon-state to make this a separate node, and build disk images without a data directory; "
    "if the other daemon is the clone, stop it first"
)


class CloneCheck:
    """Asks peers whether this node is a clone, raising Refused (`duplicate_id`) if so, and answers their requests."""

    def __init__(self, gossip: Gossip, socket: GossipSocket, links: PeerLinks, peers: PeerDirectory) -> None:
        self._gossip = gossip
        self._socket = socket
        self._links = links
        self._peers = peers
        self._link_opened = trio.Event()

    async def check_at_start(self) -> None:
        """Ask a few known peers. Call this after the mesh listens and before it runs."""
        known = self._peers.all_addresses()[:ASKED_MAX]
        self._peers.is_unique = not known or await self._ask_all(known)

    async def wait_until_unique(self, seeds: Callable[[], Awaitable[list[Sequence[Address]]]]) -> None:
        """Keep asking peers and seeds until one confirms that this node runs nowhere else."""
        turn = 0
        delay = RETRY_SECONDS
        while not self._peers.is_unique:
            with trio.move_on_after(delay):
                await self._link_opened.wait()
            self._link_opened, delay = trio.Event(), min(delay * 2, RETRY_SECONDS_MAX)
            known = self._peers.all_addresses()
            first = turn % max(1, len(known))
            turn += ASKED_LATER_MAX
            if await self._ask_all([*(known[first:] + known[:first])[:ASKED_LATER_MAX], *await seeds()]):
                self._peers.is_unique = True
                self._peers.changed()

    def retry_now(self) -> None:
        self._link_opened.set()

    async def _ask_all(self, peers: Sequence[Sequence[Address]]) -> bool:
        """Return True if this node is unique, and False if no peer answered or one stays undecided."""
        for _ in range(ROUNDS_MAX):
            answers: dict[str | None, str] = {}
            with trio.move_on_after(ASKED_SECONDS):
                async with trio.open_nursery() as nursery:
                    for addresses in peers:
                        nursery.start_soon(self._ask, addresses, answers)
            result = conclusion(answers)
            if result == "clone":
                raise Refused(f"this data directory is a clone: {answers[CLONE]}", hint=_HINT, code=CLONE)
            if result != "undecided":
                return result == "unique"
            log.info("duplicate.undecided", reason=answers[UNDECIDED])
        return False

    async def _ask(self, addresses: Sequence[Address], answers: dict[str | None, str]) -> None:
        """Add the peer's verdict and message to `answers`."""
        try:
            stream = await self._links.open_stream(None, addresses)
        except LinkEnded as ended:
            if ended.code in (CLONE, UNDECIDED):
                answers[ended.code] = ended.message
            else:
                log.debug("double.not_told", asked=[str(each) for each in addresses], reason=ended.message)
        else:
            answers[None] = ""
            await stream.aclose()

    async def check_hello(self, hello: Hello, source: Address) -> Goodbye | None:
        """Return the refusal for a connecting peer that is or may be a clone. Gossip must be running to notice one."""
        known = self._gossip.member(hello.run.node)
        if known is None or not may_be_clone(known, hello.run, hello.addresses, source):
            return None
        replied = await self._ping(known)
        link = self._links.links.get(known.id)
        code = verdict(known.run, replied=replied, linked=link.run if link is not None else None)
        if code == CLONE:
            return Goodbye(
                code=CLONE, message=f"node {known.id} is already running at {known.addresses[0]}", hint=_HINT
            )
        if code == UNDECIDED:
            message = f"node {known.id} does not respond at {known.addresses[0]}, but may still be running there"
            return Goodbye(code=UNDECIDED, message=message, hint="the check is retried automatically")
        return None

    async def _ping(self, known: Member) -> bool:
        """Return whether this exact run replies."""
        pinged_at = trio.current_time()
        own = self._gossip.own
        # Not part of a probe round: any packet from the run counts as a reply.
        ping = Ping(seq=0, target=known.id, epoch=known.run.epoch, incarnation=own.incarnation, version=own.version[1])
        for _ in range(PINGS):
            self._socket.send(known.id, known.addresses[0], (ping,))
            with trio.move_on_after(ANSWER_SECONDS / PINGS):
                while True:
                    await trio.sleep(POLL_SECONDS)
                    if (replied := has_replied(known.run, self._gossip.member(known.id), pinged_at)) is not None:
                        return replied
        return False
