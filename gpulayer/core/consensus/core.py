"""Implement Raft for one voter or learner, as a pure state machine: events in, effects out.

This module holds the roles and the message handling. The parts are log.py, configuration.py, durable.py (pending
writes), leadership.py (replication, commits and reads) and election.py.

A write is never retried. The caller must stop the machine at the first failed write.
"""

from collections.abc import Mapping
from random import Random
from typing import assert_never

from gpulayer.core.base import Tick
from gpulayer.core.consensus import messages as msg
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.durable import Durable
from gpulayer.core.consensus.election import Ballot, ElectionTimer, KnownLeader
from gpulayer.core.consensus.leadership import LeaderState
from gpulayer.core.consensus.log import Entry, Log
from gpulayer.core.consensus.progress import Progress
from gpulayer.core.consensus.reads import READS_MAX, Read
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant


class Consensus:
    """One Raft node. `log`, `term` and `voted_for` come from the disk; `is_vouched` lets it vote from the start."""

    def __init__(
        self,
        own: NodeId,
        log: Log,
        *,
        term: int,
        voted_for: NodeId | None,
        is_vouched: bool,
        profile: Profile,
        random: Random,
        now: Instant,
    ) -> None:
        self.own = own
        self.log = log
        self.term = term
        self.voted_for = voted_for
        self.role: msg.Role = "follower"
        self.commit = log.base.index
        """The commit index. Entries up to it have been emitted for applying."""
        self._profile = profile
        self._random = Random(random.getrandbits(64))
        self._durable = Durable(term, log.last)
        self._known_leader = KnownLeader(profile)
        self._timer = ElectionTimer(profile, Random(random.getrandbits(64)), now)
        self._ballot: Ballot | None = None
        self._seen_term = 0
        """The highest term in a pre-vote rejection. No election in a lower term can be won."""
        self._leading: LeaderState | None = None
        self._is_vouched = is_vouched
        self._removed_at = 0
        """The index of a configuration that, according to a peer, excludes this node."""
        self._leader_commit = 0
        """The highest commit index that a leader has reported."""
        self._session = 0
        self._round = 0
        self._match = 0
        """The log matches the current session's leader up to this index."""
        self._read_ids: dict[int, Instant] = {}
        """When each pending read was forwarded to the leader."""
        self._effects: list[msg.ConsensusEffect] = []
        self._promises: list[msg.Send] = []
        """Messages to send once all earlier writes are durable."""
        self._is_dirty = False
        self._truncate_from: int | None = None
        self._new: list[Entry] = []
        self._now = now
        if self.config.is_alone and own in self.config.voters:
            self._timer.at = now  # a sole voter need not wait
        self._due = self._next_deadline()

    # --- state ----------------------------------------------------------------------------------------------------

    @property
    def config(self) -> Config:
        return self.log.config

    @property
    def leader(self) -> NodeId | None:
        """The last known leader."""
        return self.own if self.role == "leader" else self._known_leader.leader

    @property
    def deadline(self) -> Instant:
        return self._due

    @property
    def may_vote(self) -> bool:
        return self._is_vouched or self.config.is_alone

    @property
    def is_catching_up(self) -> bool:
        """Whether the log is known to lack committed entries, so that its configuration may be long past."""
        return self.log.last < self._leader_commit

    @property
    def is_removed(self) -> bool:
        """Whether a peer has reported that this node is no longer in the configuration."""
        return self._removed_at > self.log.config_index

    @property
    def is_settled(self) -> bool:
        """Whether this node is the leader and has committed an entry in its term."""
        return self.role == "leader" and self.log.term_at(self.commit) == self.term

    @property
    def has_quorum(self) -> bool:
        """Whether this node is the leader and a quorum has responded recently."""
        return self._leading is not None and self._leading.quorum_age(self._now) < self._profile.election_min

    @property
    def followers(self) -> Mapping[NodeId, Progress]:
        """The leader's view of its followers. Read-only."""
        return self._leading.progress if self._leading is not None else {}

    def age(self, now: Instant) -> float:
        """Return an upper bound in seconds on the staleness of the commit index; infinite if unknown."""
        if self._leading is not None:
            return self._leading.quorum_age(now)
        return self._known_leader.silence(now)

    # --- events ---------------------------------------------------------------------------------------------------

    def step(self, event: msg.ConsensusEvent, now: Instant) -> list[msg.ConsensusEffect]:
        """Handle an event and return the effects to perform, in order. `now` must never decrease."""
        assert now >= self._now, (now, self._now)
        self._now = now
        if now > self._due + self._profile.late_wake:
            self._paused()
        match event:
            case msg.Received(source=source, message=message):
                if source != self.own:
                    self._on_message(source, message)
            case msg.Persisted(seq=seq):
                self._persisted(seq)
            case msg.Proposed():
                self._propose(event)
            case msg.ProposedTogether(proposed=proposed):
                for each in proposed:
                    self._propose(each)
            case msg.ReadWanted(id=id):
                self._want_read(id)
            case msg.ConfigWanted():
                self._want_config(event)
            case msg.TransferWanted():
                self._want_transfer(event)
            case msg.SnapshotMade(index=index):
                if index > self.log.base.index:
                    self.log.compact(index, self._profile.trailing)
            case msg.SnapshotSent():
                if self._leading is not None:
                    self._leading.snapshot_sent(event)
            case msg.SnapshotArrived():
                self._install(event)
            case msg.Unreachable():
                self._unreachable(event)
            case msg.Restarted(node=node):
                if self._leading is not None:
                    self._leading.restarted(node)
            case msg.Vouched():
                self._is_vouched = True
            case msg.Strained(factor=factor):
                self._timer.timeout_factor = min(factor, self._profile.timeout_factor_max)
            case Tick():
                self._tick()
            case _:
                assert_never(event)
        self._lead_on()
        self._write()
        self._update_timer()
        self._due = self._next_deadline()
        effects = self._effects
        self._effects = []
        return effects

    def _next_deadline(self) -> Instant:
        if self._leading is None:
            return self._timer.at
        return min(self._leading.deadline, self._resigns_at)

    @property
    def _resigns_at(self) -> Instant:
        """When a stalled disk forces the leader to resign. A sole voter never does, as it has no successor."""
        return NEVER if self.config.is_alone else self._durable.overdue_at(self._profile.stall_resign)

    def _paused(self) -> None:
        """Reset timeouts after a process pause: messages are still unread, so the silence means nothing."""
        if self._leading is not None:
            self._leading.forgive(self._now)
        elif self._timer.at != NEVER and not self._known_leader.is_down:
            self._timer.restart(self._now)

    def _tick(self) -> None:
        if self._leading is not None:
            timeout = self._profile.election_min * self._timer.timeout_factor
            if self._resigns_at <= self._now:
                self._resign("the leader's disk has stalled")
            elif self._leading.quorum_age(self._now) >= timeout and self.config.electors != {self.own}:
                self._follow(self.term, None, "lost contact with the quorum")
            else:
                self._leading.tick(self._now, is_quiet=self._is_quiet)
        elif self._timer.at <= self._now:
            if self._is_quiet:
                self._timer.restart(self._now)
            else:
                self._ask_for_pre_votes()

    @property
    def _is_quiet(self) -> bool:
        """Whether the disk has stalled, in which case the node sends no acknowledgements or heartbeats."""
        return self._durable.overdue_at(self._profile.stall_quiet) <= self._now

    # --- messages -------------------------------------------------------------------------------------------------

    def _on_message(self, source: NodeId, message: msg.Message) -> None:
        match message:
            case msg.PreVoteAsked():
                self._on_pre_vote_asked(source, message)
            case msg.PreVoteAnswered():
                self._on_pre_vote_answered(source, message)
            case msg.VoteAsked():
                self._on_vote_asked(source, message)
            case msg.VoteAnswered():
                self._on_vote_answered(source, message)
            case msg.Append():
                self._on_append(source, message)
            case msg.Appended():
                self._on_appended(source, message)
            case msg.TimeoutNow():
                if message.term == self.term and source == self._known_leader.leader and self._is_electable:
                    self._campaign(self.term + 1, is_transfer=True)
            case msg.ReadAsked(id=id):
                if self._leading is not None and len(self._leading.reads) < READS_MAX:
                    self._leading.reads.ask(Read(id, source))
                else:
                    self._send(source, msg.ReadAnswered(term=self.term, id=id, index=None))
            case msg.ReadAnswered():
                self._on_read_answered(message)
            case msg.Removed(config_index=index):
                if index > self.log.config_index and self._leading is None:
                    self._removed_at = max(self._removed_at, index)
                    if self.role != "follower":
                        self._follow(self.term, None, "removed from the configuration")
            case _:
                assert_never(message)

    # --- elections ------------------------------------------------------------------------------------------------

    @property
    def _is_electable(self) -> bool:
        if self.is_catching_up and self.config.electors == {self.own}:
            return False  # no other voter would refuse its short log
        return (self.own in self.config.electors or self._is_handing_over) and self.may_vote and not self.is_removed

    @property
    def _is_handing_over(self) -> bool:
        """Whether the entry that ends this node's vote is not known to be committed.

        The others may lack it. They then need this node's vote, which its longer log denies them (§4.2.2).
        """
        index = self.log.config_index
        return index > self.commit and self.own in self.log.config_at(index - 1).outgoing

    def _ask_for_pre_votes(self) -> None:
        self._timer.restart(self._now)
        if not self._is_electable:
            return
        self._ballot = Ballot(max(self.term, self._seen_term) + 1)
        self._ballot.granted.add(self.own)
        self._known_leader.forget()
        self._give_up_reads(self._now, "no heartbeat from a leader")
        self._become("precandidate", "no heartbeat from a leader")
        asked = msg.PreVoteAsked(
            term=self.term, ballot=self._ballot.number, last_index=self.log.last, last_term=self.log.last_term
        )
        self._send_electors(asked)
        if self.config.has_majority(self._ballot.granted):
            self._campaign(self._ballot.number)

    def _campaign(self, number: int, *, is_transfer: bool = False) -> None:
        """Start an election. The node's own vote counts, and requests go out, only once that vote is durable."""
        self._timer.restart(self._now)
        self.term, self.voted_for, self._is_dirty = number, self.own, True
        self._ballot = Ballot(number, is_transfer=is_transfer)
        self._known_leader.forget()
        self._become("candidate", "won the pre-vote" if not is_transfer else "leadership transfer")
        asked = msg.VoteAsked(
            term=self.term, last_index=self.log.last, last_term=self.log.last_term, is_transfer=is_transfer
        )
        for node in sorted(self.config.electors - {self.own}):
            self._promises.append(msg.Send(to=node, message=asked))

    def _on_pre_vote_asked(self, source: NodeId, asked: msg.PreVoteAsked) -> None:
        if self._reject_if_removed(source, asked.last_term, asked.last_index):
            return
        granted = (
            asked.ballot > self.term
            and self.log.is_behind(asked.last_term, asked.last_index)
            and self.may_vote
            and not self._is_quiet
            and not self._has_leader_other_than(source)
        )
        self._send(source, msg.PreVoteAnswered(term=self.term, ballot=asked.ballot, granted=granted))
        if granted:
            self._give_way(source, asked)

    def _give_way(self, rival: NodeId, asked: msg.PreVoteAsked) -> None:
        """Avoid a split vote. Of two nodes that ask at once, the longer log goes on, or else the higher id."""
        if self.role == "follower":
            self._timer.postpone(self._now)
        is_outranked = (asked.last_term, asked.last_index, rival) > (self.log.last_term, self.log.last, self.own)
        if self.role == "precandidate" and is_outranked:
            self._ballot = None

    def _on_pre_vote_answered(self, source: NodeId, answer: msg.PreVoteAnswered) -> None:
        if self.role != "precandidate" or self._ballot is None or answer.ballot != self._ballot.number:
            return
        if answer.granted:
            self._ballot.granted.add(source)
            if self.config.has_majority(self._ballot.granted):
                self._campaign(self._ballot.number)
        elif answer.term > self._seen_term:
            self._seen_term = answer.term
            if answer.term >= self._ballot.number:
                self._timer.soon(self._now)

    def _on_vote_asked(self, source: NodeId, asked: msg.VoteAsked) -> None:
        if self._reject_if_removed(source, asked.last_term, asked.last_index):
            return
        if asked.term > self.term:
            if self._has_leader_other_than(source) and not asked.is_transfer:
                return
            self._follow(asked.term, None, f"{source} started an election")
        granted = (
            asked.term == self.term
            and self.role in ("follower", "precandidate")
            and self.voted_for in (None, source)
            and self.log.is_behind(asked.last_term, asked.last_index)
            and self.may_vote
            and not self._is_quiet
        )
        if granted and self.voted_for is None:
            if self.role == "precandidate":
                self._ballot = None
                self._become("follower", f"voted for {source}")
            self.voted_for = source
            self._is_dirty = True
            self._timer.restart(self._now)
        self._promise(source, msg.VoteAnswered(term=self.term, granted=granted))

    def _on_vote_answered(self, source: NodeId, answer: msg.VoteAnswered) -> None:
        if answer.term > self.term:
            self._follow(answer.term, None, f"{source} has a higher term")
        elif self.role == "candidate" and self._ballot is not None and answer.term == self.term:
            (self._ballot.granted if answer.granted else self._ballot.denied).add(source)
            if self._ballot.is_tied(self.config, absent=self._known_leader.down):
                self._timer.soon(self._now)
            self._count_votes()

    def _count_votes(self) -> None:
        assert self._ballot is not None
        if self._durable.term == self.term:
            self._ballot.granted.add(self.own)
        if self.config.has_majority(self._ballot.granted):
            self._lead()

    def _has_leader_other_than(self, source: NodeId) -> bool:
        """Return whether a working leader makes an election unnecessary. The former leader itself may always ask."""
        if self.role == "leader":
            return self.has_quorum
        return self._known_leader.holds(self._now, self._timer.timeout_factor) and self._known_leader.leader != source

    def _reject_if_removed(self, source: NodeId, last_term: int, last_index: int) -> bool:
        """Return whether the candidate was removed, and tell it so, so that it cannot disrupt the cluster.

        A candidate with a longer log may have been added by an entry that this node lacks (§4.1).
        """
        if source in self.config.members or self.log.config_index > self.commit or self.is_removed:
            return False
        if (last_term, last_index) > (self.log.last_term, self.log.last):
            return False
        self._send(source, msg.Removed(term=self.term, config_index=self.log.config_index))
        return True

    def _unreachable(self, event: msg.Unreachable) -> None:
        if event.node != self._known_leader.leader or self._leading is not None:
            return
        self._known_leader.refused()
        if self._is_electable:
            self._timer.soon(self._now)

    # --- roles ----------------------------------------------------------------------------------------------------

    def _lead(self) -> None:
        self._ballot = None
        self._leading = LeaderState(
            self.own,
            self.log,
            self.term,
            self._profile,
            self._random,
            self._now,
            commit=self.commit,
            do=self._do,
            send=self._send,
        )
        self._become("leader", "won the election")
        # Entries of earlier terms commit only together with an entry of this term (§3.6.2).
        self._append(Entry(index=self.log.last + 1, term=self.term, kind="noop"))

    def _follow(self, term: int, leader: NodeId | None, why: str) -> None:
        if term > self.term:
            self.term = term
            self.voted_for = None
            self._is_dirty = True
        was_leading = self._leading
        self._leading = None
        self._ballot = None
        if leader is None:
            self._known_leader.forget()
        self._give_up_reads(self._now, "the leader has changed")
        if was_leading is not None:
            was_leading.end("this node is no longer the leader")
            self._timer.restart(self._now)
            self._session = 0
        self._become("follower", why)

    def _resign(self, why: str) -> None:
        """Step down, and ask the most up-to-date responsive voter to start an election."""
        assert self._leading is not None
        best = self._leading.best_successor(self._now)
        if best is not None:
            self._send(best, msg.TimeoutNow(term=self.term))
        self._follow(self.term, None, why)

    def _become(self, role: msg.Role, why: str) -> None:
        self.role = role
        self._effects.append(msg.RoleChanged(role=role, term=self.term, leader=self.leader, why=why))

    def _update_timer(self) -> None:
        if self._leading is not None or not self._is_electable:
            self._timer.stop()
        elif self._timer.at == NEVER:
            self._timer.restart(self._now)
            if self.config.electors == {self.own}:
                self._timer.at = self._now

    # --- following ------------------------------------------------------------------------------------------------

    def _on_append(self, source: NodeId, append: msg.Append) -> None:
        if append.term < self.term:
            # The rejection carries the higher term, which makes the stale leader step down.
            refused = msg.Appended(
                term=self.term, session=append.session, round=append.round, rejected=append.prev_index
            )
            self._promise(source, refused)
            return
        assert append.term > self.term or self._leading is None, f"two leaders in term {append.term}"
        known = (self._session, self._round, self._match)
        commit = self.commit
        self._on_leader(source, append.term, append.session, append.quorum_age)
        self._round = max(self._round, append.round)
        self._leader_commit = max(self._leader_commit, append.commit)
        if append.prev_index > self.commit and self.log.term_at(append.prev_index) != append.prev_term:
            self._refuse_append(source, append)
            return
        self._take(append)
        self._commit_to(min(append.commit, self._match))
        if not append.entries and self.commit > commit and known == (self._session, self._round, self._match):
            return  # it only announced a commit, so a response would repeat the last one
        if self._durable.upto >= self._match or not append.entries:
            self._answer_leader()

    def _on_leader(self, leader: NodeId, term: int, session: int, quorum_age: float) -> None:
        if term > self.term or self.role != "follower" or self._known_leader.leader != leader:
            self._known_leader.observe(leader, quorum_age, self._now)
            self._follow(term, leader, f"{leader} is the leader")
        self._known_leader.observe(leader, quorum_age, self._now)
        if session != self._session:
            # Committed entries match every leader's log. A new session knows nothing about the rest.
            self._session, self._round, self._match = session, 0, self.commit
        self._removed_at = 0
        self._give_up_reads(Instant(self._now - self._profile.election_min), "the leader has not responded")
        if self._known_leader.holds(self._now):
            self._timer.restart(self._now)

    def _take(self, append: msg.Append) -> None:
        upto = append.prev_index + len(append.entries)
        for entry in append.entries:
            if entry.index <= self.commit or self.log.term_at(entry.index) == entry.term:
                continue
            if entry.index <= self.log.last:
                self._truncate(entry.index)
            self._append(entry)
        self._match = max(self._match, upto)

    def _refuse_append(self, source: NodeId, append: msg.Append) -> None:
        """Reject an append, with a hint: the last local entry whose term is at most the leader's `prev_term`."""
        index = min(append.prev_index - 1, self.log.last)
        while index > self.commit and (self.log.term_at(index) or 0) > append.prev_term:
            index -= 1
        answer = msg.Appended(
            term=self.term,
            session=self._session,
            round=self._round,
            match=self._match,
            durable=min(self._match, self._durable.upto),
            rejected=append.prev_index,
            hint_index=index,
            hint_term=self.log.term_at(index) or 0,
        )
        self._answer(source, answer)

    def _answer_leader(self) -> None:
        leader = self._known_leader.leader
        if leader is None or self._session == 0:
            return
        durable = min(self._match, self._durable.upto)
        answer = msg.Appended(
            term=self.term, session=self._session, round=self._round, match=self._match, durable=durable
        )
        self._answer(leader, answer)

    def _answer(self, leader: NodeId, answer: msg.Appended) -> None:
        if self._is_quiet:
            return
        if self._durable.term == self.term and not self._is_dirty:
            self._send(leader, answer)
        else:
            self._promise(leader, answer)

    def _install(self, arrived: msg.SnapshotArrived) -> None:
        if arrived.term < self.term or self._leading is not None:
            return
        self._on_leader(arrived.source, arrived.term, arrived.session, 0.0)
        base = arrived.base
        if base.index > self.commit:
            self._write()  # persist the term first
            if not self.log.install(base):
                self._durable.truncated(self.commit + 1)
            self.commit = base.index
            self._effects.append(msg.Install(seq=self._durable.next_seq, base=base, handle=arrived.handle))
            self._durable.begun(self.term, self.log.last, self._now)
        self._match = max(self._match, base.index)

    # --- leading --------------------------------------------------------------------------------------------------

    def _lead_on(self) -> None:
        """Advance the commit index and any configuration change, and send what is due."""
        while (leading := self._leading) is not None:
            agreed = leading.quorum_index(self._durable.upto)
            if agreed > self.commit and self.log.term_at(agreed) == self.term:
                self._commit_to(agreed)
            if self.log.config_index > self.commit or not self.is_settled:
                break
            if self.config.is_joint:
                # The old voters may be dropped only after the joint configuration has committed.
                self._append_config(self.config.left())
            elif self.own not in self.config.voters:
                leading.config_committed(self._now)
                self._resign("no longer a voter")
            else:
                leading.config_committed(self._now)
                break
        if self._leading is not None:
            if not self._is_quiet:
                self._leading.feed(self._now, is_settled=self.is_settled)
            self._effects += self._leading.ready_reads()

    def _on_appended(self, source: NodeId, answer: msg.Appended) -> None:
        if answer.term > self.term:
            if source in self.config.members:
                self._follow(answer.term, None, f"{source} has a higher term")
        elif self._leading is not None and answer.term == self.term:
            self._leading.acknowledged(source, answer, self._now)

    def _propose(self, proposed: msg.Proposed) -> None:
        leading = self._leading
        if leading is None or proposed.term != self.term:
            self._decline(proposed.id, "not_leader", "this node is not the leader")
        elif leading.transfer is not None:
            self._decline(proposed.id, "transferring", "a leadership transfer is in progress")
        elif leading.is_full():
            self._decline(proposed.id, "too_much", "too many entries are waiting for a quorum")
        else:
            entry = Entry(index=self.log.last + 1, term=self.term, kind="command", payload=proposed.payload)
            self._append(entry)
            self._effects.append(msg.Taken(id=proposed.id, index=entry.index, term=entry.term))

    def _want_config(self, wanted: msg.ConfigWanted) -> None:
        if self._leading is None:
            self._decline(wanted.id, "not_leader", "this node is not the leader")
            return
        why_not = self._leading.objection(wanted, self._durable.upto, self._now)
        if why_not:
            self._decline(wanted.id, "refused", why_not)
            return
        old = self.config
        if wanted.voters == old.voters:
            config = Config(voters=old.voters, learners=wanted.learners)
        else:
            config = Config(voters=wanted.voters, outgoing=old.voters, learners=wanted.learners)
        self._append_config(config)
        self._effects.append(msg.Taken(id=wanted.id, index=self.log.last, term=self.term))

    def _append_config(self, config: Config) -> None:
        assert self._leading is not None
        self._append(Entry(index=self.log.last + 1, term=self.term, kind="config", config=config))
        self._leading.config_changed(self._now)

    def _want_transfer(self, wanted: msg.TransferWanted) -> None:
        if self._leading is None:
            self._decline(wanted.id, "not_leader", "this node is not the leader")
        elif why_not := self._leading.begin_transfer(wanted, self._now):
            self._decline(wanted.id, "refused", why_not)

    # --- reads ----------------------------------------------------------------------------------------------------

    def _want_read(self, id: int) -> None:
        if self._leading is not None:
            self._leading.reads.ask(Read(id, None))
        elif self._known_leader.leader is None:
            self._decline(id, "not_leader", "no leader is known")
        else:
            self._read_ids[id] = self._now
            while len(self._read_ids) > READS_MAX:
                del self._read_ids[next(iter(self._read_ids))]
            self._send(self._known_leader.leader, msg.ReadAsked(term=self.term, id=id))

    def _give_up_reads(self, asked_before: Instant, why: str) -> None:
        """Fail forwarded reads whose response may be lost. They are cheap to retry."""
        for id in [id for id, at in self._read_ids.items() if at <= asked_before]:
            del self._read_ids[id]
            self._decline(id, "not_leader", why)

    def _on_read_answered(self, answer: msg.ReadAnswered) -> None:
        if self._read_ids.pop(answer.id, None) is None:
            return
        if answer.index is None:
            self._decline(answer.id, "not_leader", "the contacted node is no longer the leader")
        else:
            self._effects.append(msg.ReadReady(id=answer.id, index=answer.index))

    def _decline(self, id: int, code: str, text: str) -> None:
        leader = self.leader if self._leading is None else None
        self._effects.append(msg.Declined(id=id, code=code, text=text, leader=leader))  # type: ignore[arg-type]

    # --- log and disk ---------------------------------------------------------------------------------------------

    def _append(self, entry: Entry) -> None:
        self.log.append(entry)
        self._new.append(entry)
        if self._leading is not None:
            self._leading.appended(entry)

    def _truncate(self, index: int) -> None:
        assert index > self.commit, f"entry {index} is committed but conflicts with the leader's"
        assert self._truncate_from is None
        assert not self._new
        self.log.truncate(index)
        self._durable.truncated(index)
        self._truncate_from = index

    def _commit_to(self, index: int) -> None:
        if index > self.commit:
            entries = self.log.slice(self.commit + 1, index)
            self.commit = index
            self._effects.append(msg.Apply(entries=entries))
            if self._leading is not None:
                self._leading.committed(entries)

    def _write(self) -> None:
        """Emit this step's writes as one Persist, and hold the messages that depend on it."""
        if self._is_dirty or self._truncate_from is not None or self._new:
            persist = msg.Persist(
                seq=self._durable.next_seq,
                term=self.term,
                voted_for=self.voted_for,
                truncate_from=self._truncate_from,
                entries=tuple(self._new),
            )
            self._durable.begun(self.term, self.log.last, self._now)
            self._effects.append(persist)
            self._is_dirty = False
            self._truncate_from = None
            self._new = []
        for send in self._promises:
            if self._durable.is_idle:
                self._effects.append(send)
            else:
                self._durable.hold(send)
        self._promises = []

    def _persisted(self, seq: int) -> None:
        before = self._durable.term, self._durable.upto
        self._effects += self._durable.done(seq)
        if self.role == "candidate":
            self._count_votes()
        elif self._leading is None and (self._durable.term, self._durable.upto) != before:
            self._answer_leader()

    def _do(self, effect: msg.ConsensusEffect) -> None:
        self._effects.append(effect)

    def _send(self, to: NodeId, message: msg.Message) -> None:
        self._do(msg.Send(to=to, message=message))

    def _send_electors(self, message: msg.Message) -> None:
        for node in sorted(self.config.electors - {self.own}):
            self._send(node, message)

    def _promise(self, to: NodeId, message: msg.Message) -> None:
        self._promises.append(msg.Send(to=to, message=message))

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self.log.check()
        self._durable.check(self.log.last)
        assert self.log.base.index <= self.commit <= self.log.last, (self.log.base.index, self.commit, self.log.last)
        assert self._durable.term <= self.term
        assert (self.role == "leader") == (self._leading is not None)
        assert self.role != "candidate" or self.voted_for == self.own
        assert not self._new
        assert not self._promises
        assert not self._is_dirty
        assert self._match <= self.log.last
        if self._leading is not None:
            self._leading.check(self.log.last)
