"""Connect the Raft server to the other members, and create or discard the local log as membership changes.

The log is created when a leader starts replicating to this node, and discarded when the node is no longer a member. A
peer whose disk was rolled back is ignored, and told why.
"""

import json
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import structlog
import trio
from msgspec.structs import asdict, replace

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.messages import Append, Appended, Message, SendSnapshot
from gpulayer.core.consensus.rollback_guard import DiskHeld, HighWaterMarks, Mark
from gpulayer.files.atomic import atomic_write
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.node.raft.history_check import HistoryCheck
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.net.raft_links import RaftLinkCallbacks, RaftLinks
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.peer.messages import SnapshotOffer

log = structlog.get_logger()

POLL_SECONDS = 5.0
# A leader sends four heartbeats a second. A non-voter that has a leader but gets no heartbeat for this long was removed
# from the configuration while it was offline.
SILENT_SECONDS = 30.0
# A cluster counts as live for this long after its last leader, because an election may be in progress.
LED_SECONDS = 30.0


def cluster_lives() -> Refused:
    return Refused(
        "this node was restored from a backup, but its cluster is still running and has newer state",
        hint=(
            "rejoin as a new host: run gpulayer token create --join on a member, and add --abandon-state to the "
            "command that it prints. If the cluster has no leader, gpulayer cluster recover on a member loses the "
            "least. Running it here continues from the backup and loses all later changes"
        ),
        code="cluster_lives",
    )


class RaftPeers:
    """The Raft links to other members, with the rollback guard."""

    def __init__(
        self,
        raft: RaftServer,
        *,
        path: Path,
        open_stream: Callable[[NodeId], Awaitable[FrameStream]],
        note: Callable[[bool, int], None],
        has_leader: Callable[[], bool],
        on_seen: Callable[[Run], None] = lambda run: None,
        is_restored: bool = False,
        note_needless: Callable[[], None] = lambda: None,
    ) -> None:
        """`path` stores the peers' high-water marks. `has_leader` returns whether this node's assignments are current,
        and `on_seen` is called for each message. `is_restored` means that the log came from a backup and has no other
        copy.

        `note` durably records whether this node has a log and how many others do. `note_needless` records that the
        backup's cluster is still running.
        """
        self._raft = raft
        self._path = path
        self._note = note
        self._has_leader = has_leader
        self._report_seen = on_seen
        self._marks = HighWaterMarks(_read(path))
        self._written = dict(self._marks.known)
        self._is_restored = is_restored
        self._note_needless = note_needless
        self._is_needless = trio.Event()
        """Set when the backup's cluster turns out to be running."""
        self._polls_silent = 0
        """Consecutive polls with a leader but no heartbeat. Counting polls ignores time that the process was paused."""
        self._polls_leaderless = math.inf
        """Polls since this node last had a leader."""
        self._was_member = False
        self._is_opening = False
        self.distrusted: dict[NodeId, str] = {}
        """The reason for each peer whose disk is not trusted."""
        self._spoken_in = 0
        """The generation in which the current links were opened."""
        self._generation = 0
        """The highest cluster generation that a peer has reported."""
        self._epochs: dict[NodeId, int] = {}
        """The epoch of each peer's latest run."""
        self._runs = trio.Event()
        self._nursery: trio.Nursery | None = None
        self.history = HistoryCheck(raft, path.with_name("shared-entries.json"))
        self.links = RaftLinks(
            RaftLinkCallbacks(
                open_stream=open_stream,
                disk=self._disk,
                objection=self._rejection,
                heard=self._received,
                refused=partial(raft.unreachable, refused=True),
                judged=raft.record_verdict,
                snapshot=self._snapshot,
                shared_with=self.history.shared_with,
                check_own=self.history.check_own,
                checked=self.history.note_checked,
            )
        )

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self.links.run)
            if self._raft.replicated is not None:
                self.members_changed(self._raft.replicated.consensus.config, True)
            self._nursery.start_soon(self._end_if_needless)
            self._nursery.start_soon(self.history.run)
            self._runs.set()
            task_status.started()
            while True:
                await next_tick(POLL_SECONDS)
                await self._remember()
                await self.history.remember()
                self._polls_silent = self._polls_silent + 1 if self._has_leader() else 0
                self._polls_leaderless = 0 if self._has_leader() else self._polls_leaderless + 1
                if self._is_surplus():
                    await self._raft.discard()

    async def serve(self, run: Run, stream: FrameStream) -> None:
        """Serve a link that another member opened, waiting first for `run` to start."""
        await self._runs.wait()
        await self.links.serve(run, stream)

    async def _end_if_needless(self) -> None:
        await self._is_needless.wait()
        self._note_needless()
        raise cluster_lives()

    def may_refuse(self, generation: int) -> bool:
        """Return whether to ignore assignments of a later generation, which may come from a restored backup.

        The Raft handshake settles which log wins. Obeying earlier would stop replicas that the backup does not know.
        """
        own = self._disk()
        return own.is_led and 0 < own.generation < generation

    def members_changed(self, config: Config, has_log: bool) -> None:
        """Follow a new Raft configuration."""
        own = self._raft.own
        generation = self._raft.disk.generation
        if self._spoken_in and generation and generation != self._spoken_in:
            self.links.drop()  # repeat the handshakes, which were for the old generation
        self._spoken_in = generation
        if own in config.members:
            self._was_member = True
            self._note(True, len(config.members) - 1)
        elif not has_log:
            self._was_member = False
            self._note(False, 0)
        if self._nursery is not None:
            self.links.keep(config.members - {own})
            self._marks.keep(config.members)

    def _is_surplus(self) -> bool:
        replicated = self._raft.replicated
        if replicated is None or self._raft.failed is not None:
            return False
        is_silent = self._polls_silent * POLL_SECONDS > SILENT_SECONDS
        return replicated.is_surplus(was_member=self._was_member, is_unheard=is_silent)

    def _rejection(self, run: Run, disk: DiskHeld) -> str:
        text = self._check_disk(run, disk)
        if text:
            self.distrusted[run.node] = text
            return text
        self.distrusted.pop(run.node, None)
        if self._epochs.get(run.node) != run.epoch:
            self._epochs[run.node] = run.epoch
            self._raft.restarted(run.node)
        if disk.is_lost and self._raft.is_alone and disk.term >= self._raft.term > 0:
            # The peer has given itself assignments in that term, and accepts only later ones.
            self._raft.observe(run.node, Appended(term=disk.term + 1, session=0, round=0))
        return ""

    def _disk(self) -> DiskHeld:
        has_log = self._raft.has_log
        is_led = has_log and (self._has_leader() or self._polls_leaderless * POLL_SECONDS <= LED_SECONDS)
        term = self._raft.disk.term if has_log else self.history.abandoned_term
        return replace(self._raft.disk, term=term, is_restored=self._is_restored and has_log, is_led=is_led)

    def _check_disk(self, run: Run, disk: DiskHeld) -> str:
        own = self._disk()
        replicated = self._raft.replicated
        if own.is_needless_beside(disk):
            self._is_needless.set()
        if disk.is_needless_beside(own):
            return self._marks.objection(run.node, disk, own=own, is_elector=False)
        if own.is_outdated_by(disk):
            assert self._nursery is not None, "the links are running"
            log.warning("voter.outdated", reason="the cluster was recovered without this node's log")
            self._nursery.start_soon(partial(self._raft.discard, keeps_copy=True, older_than=disk.generation))
        self._generation = max(self._generation, disk.generation)
        electors = replicated.consensus.config.electors if replicated is not None else frozenset()
        return self._marks.objection(run.node, disk, own=own, is_elector=run.node in electors)

    def _received(self, run: Run, message: Message) -> None:
        self._marks.observe(run.node, run.epoch, message)
        self._report_seen(run)
        if self._has_leader():
            self._polls_leaderless = 0
        if isinstance(message, Appended):
            self._is_restored = False  # another node has the log now
        if isinstance(message, Append):
            self._polls_silent = 0
            if not self._raft.has_log and not self._is_opening:
                assert self._nursery is not None, "the links are running"
                self._is_opening = True
                self._nursery.start_soon(self._open)
        self._raft.observe(run.node, message)
        self.history.observe(run, message)

    async def _open(self) -> None:
        """Create an empty log for a leader that has started replicating to this node."""
        try:
            self._note(True, 1)  # must be durable before any acknowledgement
            await self._raft.open(may_bootstrap=False, generation=self._generation)
            log.info("voter.follows_the_log")
        except GpulayerError as error:
            log.error("voter.not_opened", reason=error.message, hint=error.hint)
            await trio.sleep(POLL_SECONDS)
        finally:
            self._is_opening = False

    async def _snapshot(self, run: Run, offer: SnapshotOffer, blob: bytes) -> bool:
        return await self._raft.take_snapshot(run.node, offer.term, offer.session, blob)

    async def send_snapshot(self, wanted: SendSnapshot, blob: bytes) -> bool:
        offer = SnapshotOffer(term=wanted.term, session=wanted.session, size=len(blob))
        return await self.links.send_snapshot(wanted.to, offer, blob)

    async def _remember(self) -> None:
        known = dict(self._marks.known)
        if known == self._written:
            return
        try:
            document = {node: asdict(mark) for node, mark in known.items()}
            await trio.to_thread.run_sync(atomic_write, self._path, json.dumps(document).encode())
            self._written = known
        except OSError as error:
            log.warning("voters.not_remembered", path=str(self._path), reason=error.strerror)


def _read(path: Path) -> dict[NodeId, Mark]:
    """Read the stored high-water marks. Losing them only makes the rollback guard less strict."""
    try:
        return {NodeId(node): Mark(**mark) for node, mark in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        log.warning("voters.forgotten", path=str(path), reason=str(error))
        return {}
