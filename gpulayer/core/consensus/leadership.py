"""Hold a Raft leader's state for one term: follower progress, pending reads and leadership transfer."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.log import Entry, Log
from gpulayer.core.consensus.messages import (
    Append,
    Appended,
    ConfigWanted,
    ConsensusEffect,
    Declined,
    Message,
    ReadAnswered,
    ReadReady,
    SendSnapshot,
    SnapshotSent,
    TimeoutNow,
    TransferWanted,
)
from gpulayer.core.consensus.progress import Progress
from gpulayer.core.consensus.reads import Reads
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant


@dataclass(slots=True)
class Transfer:
    id: int
    to: NodeId
    until: Instant
    is_told: bool = False


class LeaderState:
    """The leader's state from its election until it steps down. `do` receives effects."""

    def __init__(
        self,
        own: NodeId,
        log: Log,
        term: int,
        profile: Profile,
        random: Random,
        now: Instant,
        *,
        commit: int,
        do: Callable[[ConsensusEffect], None],
        send: Callable[[NodeId, Message], None],
    ) -> None:
        self.progress: dict[NodeId, Progress] = {}
        self.reads = Reads()
        self.transfer: Transfer | None = None
        self._own = own
        self._log = log
        self._term = term
        self._profile = profile
        self._random = random
        self._do = do
        self._send = send
        self._commit = commit
        self._since = now
        """The election, or the end of the last process pause. Silence counts from here."""
        self._heartbeat_at = now
        self._uncommitted_bytes = sum(entry.size for entry in log.slice(commit + 1, log.last))
        self._meet(now)

    @property
    def config(self) -> Config:
        return self._log.config

    @property
    def deadline(self) -> Instant:
        heartbeat = self._heartbeat_at if self.progress else NEVER
        return Instant(min(heartbeat, self.transfer.until if self.transfer is not None else NEVER))

    # --- quorums ------------------------------------------------------------------------------------------------------

    def quorum_index(self, own_durable: int) -> int:
        """Return the last index that is durable on a quorum."""
        return int(
            self.config.quorum_value(lambda node: own_durable if node == self._own else self.progress[node].durable)
        )

    def quorum_age(self, now: Instant) -> float:
        """Return the seconds since a quorum last responded."""

        def acked_at(node: NodeId) -> float:
            at = now if node == self._own else self.progress[node].acked_at
            return self._since if at is None else max(at, self._since)

        return now - self.config.quorum_value(acked_at)

    def forgive(self, now: Instant) -> None:
        """Restart the silence count after a process pause, during which responses went unread."""
        self._since = now

    # --- followers ----------------------------------------------------------------------------------------------------

    def tick(self, now: Instant, *, is_quiet: bool) -> None:
        if self.transfer is not None and self.transfer.until <= now:
            text = f"{self.transfer.to} did not take over in time"
            self._do(Declined(id=self.transfer.id, code="refused", text=text, leader=self._own))
            self.transfer = None
        if self._heartbeat_at <= now:
            self._heartbeat_at = Instant(now + self._profile.heartbeat)
            if not is_quiet:
                self._broadcast(now)

    def acknowledged(self, source: NodeId, answer: Appended, now: Instant) -> None:
        progress = self.progress.get(source)
        if progress is None or answer.session != progress.session:
            return
        if answer.rejected is None:
            progress.acknowledged(answer, now)
        else:
            progress.refused(answer, self._agreeing(answer), now)
        progress.notes_lag(self._commit, now)

    def restarted(self, node: NodeId) -> None:
        """Start a new session with a restarted follower, whose log may have changed."""
        if node in self.progress:
            self.progress[node].start_session(self._new_session(), self._log.last + 1)

    def feed(self, now: Instant, *, is_settled: bool) -> None:
        """Send everything that can be sent now."""
        if is_settled and self.reads.wants_round:
            self._broadcast(now)
        for node, progress in self.progress.items():
            self._feed(node, progress, now)
            if progress.is_idle and progress.sent_commit < self._commit and progress.state != "snapshot":
                self._append_to(node, progress, (), now)
        transfer = self.transfer
        if transfer is not None and not transfer.is_told:
            follower = self.progress.get(transfer.to)
            if follower is not None and follower.match == self._log.last:
                transfer.is_told = True
                self._send(transfer.to, TimeoutNow(term=self._term))

    def snapshot_sent(self, sent: SnapshotSent) -> None:
        progress = self.progress.get(sent.to)
        if progress is not None and progress.session == sent.session:
            progress.snapshot_over(sent.index, sent.ok)

    def config_changed(self, now: Instant) -> None:
        """Start replicating to the members that a new configuration adds."""
        self._meet(now)

    def config_committed(self, now: Instant) -> None:
        """Send removed members the configuration that removes them, then stop replicating to them."""
        for node in sorted(self.progress.keys() - self.config.members):
            progress = self.progress.pop(node)
            while progress.may_send and progress.state == "replicate" and progress.next <= self._log.last:
                self._feed(node, progress, now)
            self._append_to(node, progress, (), now)

    def _meet(self, now: Instant) -> None:
        for node in sorted(self.config.members - {self._own} - self.progress.keys()):
            self.progress[node] = Progress(self._profile, self._new_session(), self._log.last + 1, now)

    def _new_session(self) -> int:
        return self._random.getrandbits(63) | 1

    def _broadcast(self, now: Instant) -> None:
        """Start a round: a heartbeat to every follower, or a probe if its position is unknown."""
        is_settled = self._log.term_at(self._commit) == self._term
        self.reads.begin(self._commit if is_settled else None)
        for node, progress in self.progress.items():
            progress.asks_again()
            if progress.state == "replicate" and self._log.term_at(progress.next - 1) is None:
                progress.starts_over()
            if progress.state == "probe":
                self._feed(node, progress, now)
            else:
                self._append_to(node, progress, (), now)

    def _feed(self, node: NodeId, progress: Progress, now: Instant) -> None:
        while progress.may_send and (progress.next <= self._log.last or progress.state == "probe"):
            if self._log.term_at(progress.next - 1) is None or progress.next < self._log.first:
                if not self._answers(progress, now):
                    # A snapshot is large, so wait until the follower responds.
                    self._append_to(node, progress, (), now)
                    progress.sent(progress.next - 1, 0)
                    return
                index = self._log.base.index
                progress.sends_snapshot(index)
                self._do(SendSnapshot(to=node, term=self._term, session=progress.session, index=index))
                return
            entries: tuple[Entry, ...] = ()
            if progress.next <= self._log.last and (progress.state == "replicate" or self._may_be_there(progress, now)):
                entries = self._log.slice(progress.next, self._log.last, self._profile.append_bytes_max)
            self._append_to(node, progress, entries, now)
            progress.sent(progress.next - 1 + len(entries), sum(entry.size for entry in entries))

    def _append_to(self, node: NodeId, progress: Progress, entries: tuple[Entry, ...], now: Instant) -> None:
        prev_index = progress.next - 1
        prev_term = self._log.term_at(prev_index)
        if prev_term is None or progress.state == "snapshot":
            prev_index = 0
            prev_term = 0
        progress.sent_commit = self._commit
        append = Append(
            term=self._term,
            session=progress.session,
            round=self.reads.round,
            prev_index=prev_index,
            prev_term=prev_term,
            entries=entries,
            commit=self._commit,
            quorum_age=max(0.0, self.quorum_age(now)),
        )
        self._send(node, append)

    def _agreeing(self, answer: Appended) -> int:
        """Return the highest index at which the logs may match, skipping whole terms (§3.5)."""
        index = min(answer.hint_index, self._log.last)
        while (term := self._log.term_at(index)) is not None and index > 0 and term > answer.hint_term:
            index -= 1
        return index

    def _answers(self, progress: Progress, now: Instant) -> bool:
        return progress.acked_at is not None and now - progress.acked_at < self._profile.election_min

    def _may_be_there(self, progress: Progress, now: Instant) -> bool:
        """Return whether the follower is responsive or new. A silent one is probed without entries."""
        return self._answers(progress, now) or now - progress.since < self._profile.election_min

    # --- proposals and reads ------------------------------------------------------------------------------------------

    def is_full(self) -> bool:
        profile = self._profile
        waiting = self._log.last - self._commit
        return waiting >= profile.uncommitted_max or self._uncommitted_bytes >= profile.uncommitted_bytes_max

    def appended(self, entry: Entry) -> None:
        self._uncommitted_bytes += entry.size

    def committed(self, entries: Sequence[Entry]) -> None:
        self._commit += len(entries)
        self._uncommitted_bytes -= sum(entry.size for entry in entries)

    def ready_reads(self) -> list[ConsensusEffect]:
        """Answer the reads that a quorum has confirmed."""

        def acked(node: NodeId) -> int:
            return self.reads.round if node == self._own else self.progress[node].acked_round

        ready: list[ConsensusEffect] = []
        for read, index in self.reads.confirmed(self.config, acked):
            if read.asker is None:
                ready.append(ReadReady(id=read.id, index=index))
            else:
                self._send(read.asker, ReadAnswered(term=self._term, id=read.id, index=index))
        return ready

    def end(self, why: str) -> None:
        """Fail all pending reads when stepping down."""
        for read in self.reads.drop():
            if read.asker is None:
                self._do(Declined(id=read.id, code="not_leader", text=why))
            else:
                self._send(read.asker, ReadAnswered(term=self._term, id=read.id, index=None))

    # --- changes ------------------------------------------------------------------------------------------------------

    def objection(self, wanted: ConfigWanted, own_durable: int, now: Instant) -> str:
        """Return why this configuration change is not possible now, or an empty string."""
        old = self.config
        new = wanted.voters
        if self._log.term_at(self._commit) != self._term:
            return "the leader has not committed anything yet"
        if old.is_joint or self._log.config_index > self._commit:
            return "another configuration change is in progress"
        if self.transfer is not None:
            return "a leadership transfer is in progress"
        if not new or new & wanted.learners:
            return "the configuration has no voters" if not new else "a node cannot be both a voter and a learner"
        if new == old.voters and wanted.learners == old.learners:
            return "the configuration is unchanged"
        for node in sorted(new - old.voters):
            follower = self.progress.get(node)
            if follower is None or node not in old.learners or not self._answers(follower, now):
                return f"{node} is not a responsive learner"
            if follower.match + self._profile.caught_up < self._commit:
                return f"{node} is {self._commit - follower.match} entries behind"
        survivors = len(new & old.voters)
        needed = len(old.voters) // 2 + 1
        if survivors < needed:
            # Some committed entries may exist only on the departing voters.
            for node in sorted(new):
                if (own_durable if node == self._own else self.progress[node].durable) < self._commit:
                    return (
                        f"only {survivors} of {len(old.voters)} voters would stay, and {node} lacks committed entries"
                    )
        return ""

    def begin_transfer(self, wanted: TransferWanted, now: Instant) -> str:
        """Start a leadership transfer. Return why it cannot start, or an empty string."""
        to = wanted.to or self.best_successor(now)
        if self.transfer is not None:
            return "a leadership transfer is already in progress"
        if to is None:
            return "no other voter responds"
        follower = self.progress.get(to)
        if to not in self.config.voters or follower is None:
            return f"{to} is not another voter"
        if not self._answers(follower, now):
            return f"{to} does not respond"
        self.transfer = Transfer(wanted.id, to, Instant(now + self._profile.election_min))
        return ""

    def best_successor(self, now: Instant) -> NodeId | None:
        """Return the responsive voter with the longest matching log."""
        able = [node for node in self.config.voters - {self._own} if self._answers(self.progress[node], now)]
        return max(able, key=lambda node: (self.progress[node].match, node), default=None)

    def check(self, last: int) -> None:
        assert self.progress.keys() >= self.config.members - {self._own}
        assert self._own not in self.progress
        assert self._uncommitted_bytes >= 0
        for progress in self.progress.values():
            progress.check(last)
