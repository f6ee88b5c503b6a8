"""Act while this node has no leader: restart its services after a boot, and notify.

core/diagnosis/outage.py has the rules.
"""

import math
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from gpulayer.core.diagnosis.outage import clocks_disagree, is_notifier, may_serve_alone, why_no_leader
from gpulayer.core.replica.messages import AgentEvent, ServeAlone
from gpulayer.files.atomic import atomic_write
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.notification import TEXT_MAX, Destination, Notice, Outbox
from gpulayer.node.config import Config
from gpulayer.node.leader.notifier import send
from gpulayer.node.node_context import NodeContext
from gpulayer.runtime.pki.secret_keys import open_value
from gpulayer.runtime.ticks import next_tick
from gpulayer.shim import tree

log = structlog.get_logger()

FILE_NAME = "last-leader"
POLL_SECONDS = 1.0
# Longer than the boots of two hosts differ after a power cut.
ALONE_SECONDS = 60.0
NOTE_SECONDS = 600.0


class Leaderless:
    def __init__(
        self,
        context: NodeContext,
        config: Config,
        data_dir: Path,
        table: Callable[[], Table],
        to_agent: Callable[[AgentEvent], None],
    ) -> None:
        self._context = context
        self._config = config
        self._path = data_dir / FILE_NAME
        self._table = table
        self._to_agent = to_agent
        self.seconds = 0.0
        """For how long this node has had no leader. It counts polls, so that a suspended host adds nothing."""
        self._noted_utc = -math.inf
        with suppress(ValueError):
            self._noted_utc = float(tree.read(str(self._path)))

    @property
    def reason(self) -> Reason | None:
        """Why no job can be started through this node."""
        raft = self._context.raft
        if raft.is_alone and (error := raft.failed or raft.stalled):
            return Reason(code=error.code, text=error.message, hint=error.hint)
        if (mesh := self._context.mesh) is not None and mesh.with_other_date:
            return clocks_disagree(mesh.with_other_date, time.strftime("%Y-%m-%d"))
        if self._context.session.is_current:
            return None
        peers = self._context.raft_peers
        distrusted = peers.distrusted.keys() if peers is not None else ()
        return why_no_leader(self._table(), raft.electors, has_lost_log=raft.disk.is_lost, distrusted=distrusted)

    def _has_leader(self) -> bool:
        raft = self._context.raft
        is_stuck = raft.is_alone and (raft.failed or raft.stalled)
        return self._context.session.is_current and not is_stuck

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                was_brief = self.seconds < ALONE_SECONDS
                self.seconds = 0.0 if self._has_leader() else self.seconds + POLL_SECONDS
                if not self.seconds and not 0 <= time.time() - self._noted_utc < NOTE_SECONDS:
                    self._noted_utc = time.time()
                    nursery.start_soon(self._note_leader)
                if self.seconds >= ALONE_SECONDS:
                    # Each time, because the clock may be set late.
                    self._serve_if_recent()
                    if was_brief:
                        self._notify(nursery)
                await next_tick(POLL_SECONDS)

    async def _note_leader(self) -> None:
        with suppress(OSError):
            content = b"%d\n" % self._noted_utc
            await trio.to_thread.run_sync(atomic_write, self._path, content, abandon_on_cancel=True)

    def _serve_if_recent(self) -> None:
        nodes = sum(each.state != "left" for each in self._table().nodes.values())
        if may_serve_alone(nodes=nodes, seconds_since_leader=time.time() - self._noted_utc):
            self.serve()

    def serve(self) -> None:
        """Restart the services that ended with the host, unless a peer has reported this node's removal."""
        if self._context.mesh is not None and not self._context.mesh.removal_notice:
            self._to_agent(ServeAlone())

    def _notify(self, nursery: trio.Nursery) -> None:
        state = self._context.raft.last_known
        reason = self.reason
        # Only the voter itself knows that its disk has stopped.
        members = {self._context.own} if self._context.raft.is_alone else state.voters | state.standbys
        if reason is None or not is_notifier(self._table(), members):
            return
        log.error("cluster.no_leader", reason=reason.text, hint=reason.hint)
        notice = Notice(
            id=f"{state.cluster_id[:8]}-{secrets.token_hex(4)}",
            at_utc=time.time(),
            kind="cluster.no_leader",
            text=f"{self._config.name}: {reason.text}; {reason.hint}"[:TEXT_MAX],
            node=self._config.name,
        )
        for destination in state.destinations.values():
            if destination.wants("node.lost"):
                nursery.start_soon(self._deliver, state, destination, notice)

    async def _deliver(self, state: ClusterState, destination: Destination, notice: Notice) -> None:
        """Without a leader there is no outbox, so this node retries for as long as the notice is true."""

        def secret(owner: str, name: str) -> str | None:
            return open_value(state, owner, name, self._config.secrets_keys, self._config.name)

        while self.seconds >= ALONE_SECONDS:
            problem = await send(destination, Outbox(notices=(notice,)), secret, {}, dict(self._config.env))
            if not problem:
                return
            log.warning("notification.not_delivered", destination=destination.name, reason=problem)
            await trio.sleep(ALONE_SECONDS)
