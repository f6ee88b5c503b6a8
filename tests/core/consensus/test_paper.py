"""What the paper and the dissertation claim of Raft, a claim a test. Most drive one machine by hand, some a World.

§: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (Extended Version)", 2014.
D §: Ongaro, "Consensus: Bridging Theory and Practice", 2014.
Servers are letters, and a log is the terms of its entries: "114" has three, of the terms 1, 1 and 4.
"""

from itertools import permutations, product
from random import Random

import pytest

from gpulayer.core.base import Tick
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry, Log
from gpulayer.core.consensus.messages import (
    Append,
    Appended,
    Apply,
    ConfigWanted,
    ConsensusEffect,
    ConsensusEvent,
    Declined,
    Install,
    Message,
    Persist,
    Persisted,
    PreVoteAnswered,
    PreVoteAsked,
    Proposed,
    ReadAsked,
    ReadReady,
    ReadWanted,
    Received,
    Removed,
    Send,
    SendSnapshot,
    SnapshotArrived,
    SnapshotMade,
    Taken,
    TimeoutNow,
    TransferWanted,
    VoteAnswered,
    VoteAsked,
)
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant
from tests.core.consensus.world import Disk, World, life

PROFILE = Profile(trailing=0)
T = PROFILE.election_min
OTHER_SESSION = 77


def ids(letters: str) -> frozenset[NodeId]:
    return frozenset(map(NodeId, letters))


def entries(terms: str, first: int = 1) -> tuple[Entry, ...]:
    return tuple(
        Entry(index=index, term=int(term), kind="command", payload=f"{index}.{term}".encode())
        for index, term in enumerate(terms, first)
    )


class Server:
    """One machine and its disk, which is done with every write at once unless `is_slow`."""

    def __init__(
        self,
        own: str = "a",
        *,
        voters: str = "abc",
        outgoing: str = "",
        learners: str = "",
        log: str = "",
        term: int = 0,
        seed: int = 1,
    ) -> None:
        self.own = NodeId(own)
        config = Config(voters=ids(voters), outgoing=ids(outgoing), learners=ids(learners))
        self.disk = Disk(Base(config=config), term=max([term, *map(int, log)]), entries=list(entries(log)))
        self.now = Instant(0.0)
        self.is_slow = False
        self.writes: list[Persist | Install] = []
        self.bases: dict[int, Base] = {}
        self.done: list[ConsensusEffect] = []
        """What came of the last event."""
        self.post: list[Send] = []
        """What was sent, until somebody takes it."""
        self.told: dict[NodeId, Append] = {}
        """The newest to each."""
        self.applied: list[Entry] = []
        self.reads: list[ReadReady] = []
        self._seed = seed
        self.restart()

    def restart(self) -> None:
        """With what is on the disk."""
        self.writes = []
        self.core = Consensus(
            self.own,
            Log(self.disk.base, self.disk.entries),
            term=self.disk.term,
            voted_for=self.disk.voted_for,
            is_vouched=True,
            profile=PROFILE,
            random=Random(self._seed),
            now=self.now,
        )

    # --- what it is told ----------------------------------------------------------------------------------------------

    def give(self, event: ConsensusEvent) -> None:
        self.done = []
        self._step(event)
        if not self.is_slow:
            self._sync()

    def sync(self) -> None:
        self.done = []
        self._sync()

    def _sync(self) -> None:
        while self.writes:
            writes, self.writes = self.writes, []
            for write in writes:
                if isinstance(write, Persist):
                    self.disk.persist(write)
                else:
                    self.disk.install(write.base, ())
            self._step(Persisted(seq=writes[-1].seq))

    def _step(self, event: ConsensusEvent) -> None:
        effects = self.core.step(event, self.now)
        self.core.check()
        self.done += effects
        for effect in effects:
            match effect:
                case Persist() | Install():
                    self.writes.append(effect)
                case Send(to=to, message=message):
                    self.post.append(effect)
                    if isinstance(message, Append):
                        self.told[to] = message
                case Apply():
                    self.applied += effect.entries
                case ReadReady():
                    self.reads.append(effect)
                case _:
                    pass

    def observe(self, source: str, message: Message) -> None:
        self.give(Received(source=NodeId(source), message=message))

    def append(self, source: str, term: int, *, prev: tuple[int, int] = (0, 0), log: str = "", commit: int = 0) -> None:
        """From a leader, with entries of the terms of `log` after `prev`."""
        message = Append(
            term=term,
            session=OTHER_SESSION + term,
            round=1,
            prev_index=prev[0],
            prev_term=prev[1],
            entries=entries(log, prev[0] + 1),
            commit=commit,
            quorum_age=0.0,
        )
        self.observe(source, message)

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        for _ in range(10_000):
            if self.core.deadline > end:
                break
            self.timeout()
        self.now = Instant(end)

    def timeout(self) -> None:
        assert self.core.deadline != NEVER
        self.now = Instant(max(self.now, self.core.deadline))
        self.give(Tick())

    def stand(self) -> None:
        """Its leader is silent, and all others say that they would vote for it."""
        self.timeout()
        for node in sorted(self.core.config.members - {self.own}):
            if self.core.role != "precandidate":
                break
            [ballot] = {message.ballot for message in self.sent(PreVoteAsked)} or {self.core.term + 1}
            before = self.done
            self.observe(node, PreVoteAnswered(term=self.core.term, ballot=ballot, granted=True))
            if self.core.role == "precandidate":
                self.done = before
        assert self.core.role in ("candidate", "leader")

    def vote(self, source: str) -> None:
        self.observe(source, VoteAnswered(term=self.core.term, granted=True))

    def lead(self) -> None:
        """It is elected, and nobody has answered yet."""
        self.stand()
        for node in sorted(self.core.config.electors - {self.own}):
            if self.core.role == "candidate":
                self.vote(node)
        assert self.core.role == "leader"

    def ack(self, source: str, match: int, *, durable: int | None = None) -> None:
        """An answer to the newest append: the log is the leader's up to `match`."""
        told = self.told[NodeId(source)]
        durable = match if durable is None else durable
        answer = Appended(term=self.core.term, session=told.session, round=told.round, match=match, durable=durable)
        self.observe(source, answer)

    def propose(self) -> int:
        """The index that it was given."""
        self.give(Proposed(id=1, term=self.core.term, payload=b"x"))
        [taken] = self.effects(Taken)
        return taken.index

    def change(self, voters: str, learners: str = "") -> None:
        self.give(ConfigWanted(id=2, voters=ids(voters), learners=ids(learners)))

    # --- what came of it ----------------------------------------------------------------------------------------------

    def effects[E: ConsensusEffect](self, kind: type[E]) -> list[E]:
        return [effect for effect in self.done if isinstance(effect, kind)]

    def sent[M: Message](self, kind: type[M], to: str | None = None) -> list[M]:
        sends = [send for send in self.effects(Send) if to is None or send.to == to]
        return [send.message for send in sends if isinstance(send.message, kind)]

    def take_post(self, to: NodeId) -> list[Message]:
        taken = [send.message for send in self.post if send.to == to]
        self.post = [send for send in self.post if send.to != to]
        return taken

    @property
    def log(self) -> str:
        log = self.core.log
        return "".join(str(entry.term) for entry in log.slice(log.first, log.last))

    @property
    def state(self) -> tuple[str, int]:
        return self.core.role, self.core.term


def leading(own: str = "a", *, voters: str = "abc", learners: str = "", log: str = "", term: int = 0) -> Server:
    """A leader whose first entry, and all before it, every other member has."""
    server = Server(own, voters=voters, learners=learners, log=log, term=term)
    server.lead()
    for node in sorted(server.core.config.members - {server.own}):
        server.ack(node, server.core.log.last)
    assert server.core.is_settled
    return server


def converse(one: Server, other: Server) -> int:
    """Until both are silent; how often the second one refused."""
    refused = 0
    for _ in range(1000):
        there, back = one.take_post(other.own), other.take_post(one.own)
        if not there and not back:
            return refused
        for message in there:
            other.observe(one.own, message)
        for message in back:
            refused += isinstance(message, Appended) and message.rejected is not None
            one.observe(other.own, message)
    raise AssertionError("they do not end")


def elected(world: World, seconds: float = 5.0) -> None:
    assert world.run(
        seconds, lambda: world.leader is not None and bool(world.leader.core and world.leader.core.is_settled)
    )


def others(world: World) -> list[NodeId]:
    assert world.leader is not None
    return [node for node in world.nodes if node != world.leader.node]


# --- §5.1 terms -------------------------------------------------------------------------------------------------------


def test_each_term_begins_with_an_election() -> None:
    """§5.1: terms are numbered with consecutive integers, and each begins with an election."""
    server = Server(term=4)
    server.stand()
    assert server.state == ("candidate", 5)


def test_a_server_takes_on_a_later_term_that_it_hears_of() -> None:
    """§5.1: if one server's current term is smaller than the other's, it updates its own to the larger value."""
    server = Server(term=1)
    server.append("b", 3)
    assert server.core.term == server.disk.term == 3
    server.observe("c", VoteAsked(term=5, last_index=0, last_term=0, is_transfer=True))
    assert server.core.term == server.disk.term == 5


def test_a_leader_that_hears_of_a_later_term_steps_down() -> None:
    """§5.1: if a candidate or leader discovers that its term is out of date, it reverts to follower state."""
    server = leading(term=1)
    server.observe("b", Appended(term=4, session=server.told[NodeId("b")].session, round=1, rejected=1))
    assert server.state == ("follower", 4)


def test_a_candidate_that_hears_of_a_later_term_steps_down() -> None:
    """§5.1, as above."""
    server = Server(term=1)
    server.stand()
    server.observe("b", VoteAnswered(term=7, granted=False))
    assert server.state == ("follower", 7)


def test_an_append_of_an_earlier_term_is_refused_with_the_later_one() -> None:
    """§5.1: a server that receives a request with a stale term number rejects it. Figure 2: and says its own."""
    server = Server(log="11", term=3)
    server.append("b", 2, prev=(2, 1), log="2")
    [answer] = server.sent(Appended, "b")
    assert (answer.term, answer.rejected) == (3, 2)
    assert server.log == "11"
    assert server.core.leader is None


def test_a_vote_asked_for_in_an_earlier_term_is_refused() -> None:
    """§5.1, Figure 2."""
    server = Server(term=3)
    server.observe("b", VoteAsked(term=2, last_index=9, last_term=2))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=3, granted=False)]


def test_a_vote_is_answered_only_when_it_is_on_the_disk() -> None:
    """Figure 2: term and vote are updated on stable storage before responding."""
    server = Server()
    server.is_slow = True
    server.observe("b", VoteAsked(term=1, last_index=0, last_term=0))
    assert server.sent(VoteAnswered) == []
    server.sync()
    assert server.sent(VoteAnswered) == [VoteAnswered(term=1, granted=True)]


def test_a_candidate_asks_for_votes_and_counts_its_own_only_when_that_is_on_its_disk() -> None:
    """Figure 2, as above: the vote that it gives itself is no other than one that it gives."""
    server = Server()
    server.is_slow = True
    server.stand()
    assert server.sent(VoteAsked) == []
    server.vote("b")
    assert server.core.role == "candidate"
    server.sync()
    assert len(server.sent(VoteAsked)) == 2
    alone = Server(voters="a")
    alone.is_slow = True
    alone.timeout()
    assert alone.core.role == "candidate"
    alone.sync()
    assert alone.state == ("leader", 1)


def test_entries_are_acknowledged_only_when_they_are_on_the_disk() -> None:
    """Figure 2: the log is updated on stable storage before responding."""
    server = Server()
    server.is_slow = True
    server.append("b", 1, log="11")
    assert all(answer.durable == 0 for answer in server.sent(Appended))
    server.sync()
    assert [answer.durable for answer in server.sent(Appended, "b")] == [2]


def test_a_vote_holds_over_a_crash() -> None:
    """§5.2: at most one vote in a term; so the vote is of the persistent state (Figure 2)."""
    server = Server()
    server.observe("b", VoteAsked(term=1, last_index=0, last_term=0))
    server.restart()
    server.observe("c", VoteAsked(term=1, last_index=0, last_term=0))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=1, granted=False)]


# --- §5.2 elections ---------------------------------------------------------------------------------------------------


def test_a_server_begins_as_a_follower() -> None:
    """§5.2: when servers start up, they begin as followers."""
    assert Server().core.role == "follower"
    leader = leading()
    leader.restart()
    assert leader.core.role == "follower"


def test_a_follower_stays_one_while_it_hears_a_leader() -> None:
    """§5.2: a server remains in follower state as long as it receives valid requests from a leader or candidate."""
    server = Server(term=1)
    for _ in range(100):
        server.append("b", 1)
        server.wait(0.9 * T)
    assert server.state == ("follower", 1)


def test_a_follower_that_hears_nothing_tries_to_lead() -> None:
    """§5.2: if it receives no communication over an election timeout, it begins an election."""
    server = Server(term=1)
    server.append("b", 1)
    server.wait(2 * T)
    assert server.core.role == "precandidate"
    assert server.core.leader is None


def test_a_candidate_votes_for_itself_and_asks_all_others_at_once() -> None:
    """§5.2: it votes for itself and issues RequestVote in parallel to each of the other servers."""
    server = Server(voters="abcde", log="12")
    server.stand()
    assert server.disk.voted_for == "a"
    for other in "bcde":
        assert server.sent(VoteAsked, other) == [VoteAsked(term=3, last_index=2, last_term=2)]


@pytest.mark.parametrize(("voters", "needed"), [("abc", 1), ("abcd", 2), ("abcde", 2), ("abcdefg", 3)])
def test_a_candidate_leads_with_the_votes_of_a_majority_and_not_before(voters: str, needed: int) -> None:
    """§5.2: it wins if it receives votes from a majority of the servers in the full cluster, its own included."""
    server = Server(voters=voters)
    server.stand()
    for other in voters[1:][:needed]:
        assert server.core.role == "candidate"
        server.vote(other)
    assert server.core.role == "leader"


def test_a_vote_that_comes_twice_counts_once() -> None:
    """§5.2: a majority of servers, not of answers."""
    server = Server(voters="abcde")
    server.stand()
    for _ in range(5):
        server.vote("b")
    assert server.core.role == "candidate"


def test_votes_of_another_term_do_not_count() -> None:
    """§5.2: a majority for the same term."""
    server = Server(term=4)
    server.stand()
    server.observe("b", VoteAnswered(term=4, granted=True))
    assert server.core.role == "candidate"


def test_one_vote_in_a_term_first_come_first_served() -> None:
    """§5.2: each server will vote for at most one candidate in a given term, on a first-come-first-served basis."""
    server = Server()
    for candidate, granted in [("b", True), ("c", False), ("b", True)]:
        server.observe(candidate, VoteAsked(term=1, last_index=0, last_term=0))
        assert server.sent(VoteAnswered, candidate) == [VoteAnswered(term=1, granted=granted)]


def test_a_candidate_does_not_vote_for_another() -> None:
    """§5.2: it has voted for itself."""
    server = Server()
    server.stand()
    server.observe("b", VoteAsked(term=1, last_index=9, last_term=1))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=1, granted=False)]


def test_a_server_that_only_asks_whether_to_stand_has_its_vote_still_to_give() -> None:
    """Figure 2: if votedFor is null, and the candidate's log is at least as up-to-date, grant vote. D §9.6: Pre-Vote
    comes before the election; the server has not voted for itself in any term yet."""
    server = Server(log="1", term=1)
    server.observe("c", VoteAsked(term=2, last_index=0, last_term=0))
    server.timeout()
    assert server.state == ("precandidate", 2)
    server.observe("b", VoteAsked(term=2, last_index=1, last_term=1))
    assert server.sent(VoteAnswered, "b") == [VoteAnswered(term=2, granted=True)]


def test_two_candidates_of_one_term_never_both_win() -> None:
    """§5.2: the majority rule ensures that at most one candidate can win a particular term (Election Safety). In every
    order in which three voters may hear the two."""
    for orders in product(permutations("ab"), repeat=3):
        votes = {"a": {"a"}, "b": {"b"}}
        for voter, order in zip("cde", orders, strict=True):
            server = Server(voter, voters="abcde")
            for candidate in order:
                server.observe(candidate, VoteAsked(term=1, last_index=0, last_term=0))
                votes[candidate] |= {voter for answer in server.sent(VoteAnswered) if answer.granted}
        assert sorted(len(each) > 2 for each in votes.values()) == [False, True]


def test_a_new_leader_tells_all_others_at_once() -> None:
    """§5.2: it then sends heartbeat messages to all of the other servers to establish its authority."""
    server = Server(voters="abcde")
    server.stand()
    server.vote("b")
    server.vote("c")
    assert all(server.sent(Append, other) for other in "bcde")


def test_a_leader_goes_on_with_heartbeats_when_nothing_happens() -> None:
    """§5.2: leaders send periodic heartbeats. §5.6: the broadcast time is well below the election timeout."""
    server = leading()
    begun = server.now
    for _ in range(10):
        server.timeout()
        assert [[message.entries for message in server.sent(Append, other)] for other in "bc"] == [[()], [()]]
        server.ack("b", 1)
    assert server.now - begun <= 10 * PROFILE.heartbeat
    assert PROFILE.heartbeat < T / 2


def test_a_candidate_that_hears_a_leader_of_its_term_follows_it() -> None:
    """§5.2: if the leader's term is at least as large as the candidate's, the candidate recognizes it."""
    server = Server()
    server.stand()
    server.append("b", server.core.term)
    assert server.state == ("follower", 1)
    assert server.core.leader == "b"


def test_a_candidate_does_not_yield_to_a_leader_of_an_earlier_term() -> None:
    """§5.2: if the term is smaller, the candidate rejects the request and continues in candidate state."""
    server = Server(term=3)
    server.stand()
    server.append("b", 3)
    assert server.state == ("candidate", 4)
    assert [answer.term for answer in server.sent(Appended, "b")] == [4]


def test_after_a_split_vote_there_is_a_new_election_in_a_new_term() -> None:
    """§5.2: each candidate will time out and start a new election by incrementing its term."""
    server = Server(voters="abcd")
    server.stand()
    server.vote("b")
    server.observe("c", VoteAnswered(term=1, granted=False))
    server.observe("d", VoteAnswered(term=1, granted=False))
    assert server.state == ("candidate", 1)
    server.stand()
    assert server.state == ("candidate", 2)
    server.vote("b")
    server.vote("c")
    assert server.state == ("leader", 2)


def test_election_timeouts_are_chosen_at_random_from_an_interval() -> None:
    """§5.2: election timeouts are chosen randomly from a fixed interval, so that split votes are rare."""
    first = [Server(seed=seed).core.deadline for seed in range(100)]
    assert all(T <= at <= 2 * T for at in first)
    assert len(set(first)) == 100
    assert min(first) < 1.1 * T
    assert max(first) > 1.9 * T


def test_each_election_of_a_server_has_a_timeout_of_its_own() -> None:
    """§5.2: each candidate restarts its randomized election timeout at the start of an election."""
    server = Server()
    waits = []
    for _ in range(10):
        before = server.now
        server.timeout()
        waits.append(server.now - before)
    assert len(set(waits)) == 10


def test_split_votes_are_resolved_quickly() -> None:
    """§5.2, §9.3: randomized timeouts elect a leader within a few rounds, in all of a hundred clusters of five."""
    for seed in range(100):
        world = World(seed, 5)
        elected(world, 6 * T)


# --- §5.3 replication -------------------------------------------------------------------------------------------------


def test_a_command_is_appended_and_sent_to_all_in_parallel() -> None:
    """§5.3: the leader appends the command as a new entry, then issues AppendEntries in parallel to all others."""
    server = leading(voters="abcde")
    index = server.propose()
    for other in "bcde":
        [message] = server.sent(Append, other)
        assert [(entry.index, entry.term, entry.payload) for entry in message.entries] == [(index, 1, b"x")]
        assert (message.prev_index, message.prev_term) == (1, 1)


def test_a_follower_does_not_take_commands_from_clients() -> None:
    """§5.1: the leader handles all client requests; if a client contacts a follower, it redirects it to the leader."""
    server = Server()
    server.append("b", 1)
    server.give(Proposed(id=1, term=1, payload=b"x"))
    [declined] = server.effects(Declined)
    assert (declined.code, declined.leader) == ("not_leader", "b")
    assert server.log == ""


@pytest.mark.parametrize(("voters", "needed"), [("abc", 1), ("abcd", 2), ("abcde", 2), ("abcdefg", 3)])
def test_an_entry_is_committed_when_a_majority_has_it_and_not_before(voters: str, needed: int) -> None:
    """§5.3: a log entry is committed once the leader that created it has replicated it on a majority of the servers."""
    server = leading(voters=voters)
    index = server.propose()
    for other in voters[1:][:needed]:
        assert server.core.commit < index
        server.ack(other, index)
    assert server.core.commit == index
    assert server.applied[-1].payload == b"x"


def test_a_cluster_of_one_commits_with_its_own_disk() -> None:
    """§5.3: of one server, itself is the majority."""
    server = Server(voters="a")
    server.timeout()
    server.is_slow = True
    index = server.propose()
    assert server.core.commit < index
    server.sync()
    assert server.core.commit == index


def test_with_an_entry_all_before_it_are_committed_and_applied_in_the_order_of_the_log() -> None:
    """§5.3: this also commits all preceding entries in the leader's log, also those of previous leaders."""
    server = Server(log="1122")
    server.lead()
    server.ack("b", 5)
    assert [(entry.index, entry.term) for entry in server.applied] == [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)]


def test_nothing_is_applied_twice() -> None:
    """§5.3: servers apply a log entry exactly once, in log order."""
    server = leading()
    index = server.propose()
    for _ in range(3):
        server.ack("b", index)
        server.ack("c", index)
    assert [entry.index for entry in server.applied] == [1, 2]


def test_followers_learn_from_later_appends_what_is_committed() -> None:
    """§5.3: the leader includes the highest index it knows to be committed in future AppendEntries, heartbeats too."""
    server = Server()
    server.append("b", 1, log="11")
    assert server.applied == []
    server.append("b", 1, prev=(2, 1), commit=1)
    assert [entry.index for entry in server.applied] == [1]
    server.append("b", 1, prev=(2, 1), commit=2)
    assert [entry.index for entry in server.applied] == [1, 2]


def test_a_follower_takes_for_committed_only_what_it_has_from_this_leader() -> None:
    """Figure 2: the commit index is the minimum of the leader's and the index of the last new entry."""
    server = Server(log="113")
    server.append("b", 4, prev=(2, 1), commit=3)
    assert server.core.commit == 2
    assert [entry.index for entry in server.applied] == [1, 2]


@pytest.mark.parametrize(
    ("log", "prev", "accepted"),
    [
        ("", (0, 0), True),
        ("112", (3, 2), True),
        ("112", (2, 1), True),
        ("112", (4, 2), False),
        ("112", (3, 1), False),
        ("112", (3, 3), False),
        ("", (1, 1), False),
    ],
)
def test_entries_are_taken_only_where_the_log_has_the_one_before_them(
    log: str, prev: tuple[int, int], accepted: bool
) -> None:
    """§5.3: if the follower finds no entry with the same index and term in its log, it refuses the new entries."""
    server = Server(log=log)
    server.append("b", 5, prev=prev, log="5")
    [answer] = [answer for answer in server.sent(Appended, "b") if answer.rejected is not None or answer.match]
    assert (answer.rejected is None) == accepted
    assert server.log == (log[: prev[0]] + "5" if accepted else log)


def test_conflicting_entries_go_with_all_that_follow_them() -> None:
    """§5.3, Figure 2: if an existing entry conflicts with a new one, delete it and all that follow it."""
    server = Server(log="112233")
    server.append("b", 4, prev=(2, 1), log="4")
    assert server.log == "114"
    assert [entry.term for entry in server.disk.entries] == [1, 1, 4]


@pytest.mark.parametrize(
    ("name", "log"),
    [
        ("a", "111445566"),
        ("b", "1114"),
        ("c", "11144556666"),
        ("d", "111445566677"),
        ("e", "1114444"),
        ("f", "11122233333"),
    ],
)
def test_a_leader_makes_every_follower_of_figure_7_equal_to_itself(name: str, log: str) -> None:
    """§5.3, Figure 7: followers that miss entries, have others, or both. The leader overwrites nothing of its own
    (Leader Append-Only)."""
    leader = Server("l", voters="labcdef", log="1114455666", term=7)
    leader.lead()
    leader.post = [send for send in leader.post if isinstance(send.message, Append)]
    follower = Server(name, voters="labcdef", log=log, term=7)
    converse(leader, follower)
    assert leader.log == "11144556668"
    assert follower.log == leader.log
    assert follower.disk.entries == leader.disk.entries
    assert leader.core.followers[NodeId(name)].durable == 11


def test_a_leader_never_overwrites_or_deletes_its_entries() -> None:
    """§5.3, Figure 3: Leader Append-Only. Refused, asked for votes, told of old terms: its log only grows."""
    server = leading(log="112")
    server.propose()
    for message in (
        Appended(term=3, session=server.told[NodeId("b")].session, round=1, rejected=4, hint_index=1, hint_term=1),
        VoteAsked(term=4, last_index=9, last_term=3),
        Append(term=2, session=5, round=1, prev_index=0, prev_term=0, entries=entries("2"), commit=0, quorum_age=0.0),
        VoteAnswered(term=2, granted=True),
    ):
        server.observe("b", message)
        assert all(write.truncate_from is None for write in server.effects(Persist))
    assert server.state == ("leader", 3)
    assert server.log == "11233"


def test_a_leader_finds_a_conflict_with_one_question_a_term() -> None:
    """§5.3: one AppendEntries for each term with conflicting entries, rather than one for each entry."""
    leader = Server(log="1" + "5" * 200, term=6)
    leader.lead()
    leader.post = [send for send in leader.post if isinstance(send.message, Append)]
    follower = Server("b", log="1" + "2" * 50 + "3" * 50 + "4" * 50, term=6)
    assert converse(leader, follower) <= 4
    assert follower.log == leader.log


def test_a_leader_goes_on_until_all_followers_have_all_entries() -> None:
    """§5.3: it retries AppendEntries indefinitely, even after it has responded to the client."""
    world = World(1, 3)
    elected(world)
    [late, _] = others(world)
    world.machines[late].crash()
    assert world.commits()
    world.run(60.0)
    world.machines[late].start()
    world.run(1.0)
    world.check_end()


@pytest.mark.parametrize("seed", range(5))
def test_where_two_logs_have_one_entry_in_common_they_are_equal_up_to_it(seed: int) -> None:
    """§5.3, Figure 3: Log Matching. Looked at on the disks, while leaders change and minorities take what they can."""
    world = World(seed, 5, profile=Profile(trailing=100_000))
    for _ in range(20):
        some = set(world.random.sample(world.nodes, world.random.randint(1, 4)))
        world.isolate(some, set(world.nodes) - some)
        for machine in world.machines.values():
            for _ in range(world.random.randint(0, 3)):
                world.propose(machine)
        world.run(world.random.uniform(0.2, 2.0))
        for one, other in permutations(world.machines.values(), 2):
            common = [
                at
                for at, (x, y) in enumerate(zip(one.disk.entries, other.disk.entries, strict=False))
                if x.term == y.term
            ]
            upto = max(common, default=-1) + 1
            assert one.disk.entries[:upto] == other.disk.entries[:upto]


# --- §5.4 safety ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last", "granted"),
    [
        ((3, 2), True),  # the same
        ((4, 2), True),  # longer
        ((1, 3), True),  # a later last term, however short
        ((2, 2), False),  # shorter
        ((9, 1), False),  # an earlier last term, however long
    ],
)
def test_nobody_votes_for_a_log_that_is_less_up_to_date_than_its_own(last: tuple[int, int], granted: bool) -> None:
    """§5.4.1: of logs with different last terms the later, of those with the same the longer one is more up-to-date."""
    server = Server(log="112", term=3)
    server.observe("b", VoteAsked(term=4, last_index=last[0], last_term=last[1]))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=4, granted=granted)]


def test_a_refused_candidate_still_raises_the_term() -> None:
    """§5.1 and §5.4.1: the vote is denied for the log, the term is taken on all the same."""
    server = Server(log="112", term=3)
    server.observe("b", VoteAsked(term=8, last_index=0, last_term=0))
    assert (server.core.term, server.core.voted_for) == (8, None)


@pytest.mark.parametrize("seed", range(10))
def test_who_lacks_a_committed_entry_is_not_elected(seed: int) -> None:
    """§5.4.1, Figure 3: Leader Completeness. The third server was away while the entry was committed by two, of which
    one dies when it comes back."""
    world = World(seed, 3)
    elected(world)
    leader, [behind, holder] = world.leader, others(world)
    assert leader is not None
    world.isolate({leader.node, holder})
    assert world.commits()
    leader.crash()
    world.heal()
    elected(world)
    assert world.leader is world.machines[holder]
    world.run(1.0)
    assert world.machines[behind].state == world.machines[holder].state


def figure_8_c() -> Server:
    """S1 leads in term 4, and has just got its entry of term 2 to a majority. S5 has another one there, of term 3."""
    leader = Server("a", voters="abcde", log="12", term=3)
    leader.lead()
    leader.ack("b", 2)
    leader.ack("c", 2)
    return leader


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """§5.4.2, Figure 8c: a majority has it, and it may be lost all the same."""
    leader = figure_8_c()
    assert leader.core.commit == 0
    assert leader.applied == []


def test_an_entry_of_an_earlier_term_on_a_majority_can_be_overwritten() -> None:
    """§5.4.2, Figure 8d: S5 is elected by those that hold it, and takes it away."""
    voter = Server("c", voters="abcde", log="12", term=4)
    voter.observe("e", VoteAsked(term=5, last_index=2, last_term=3))
    assert voter.sent(VoteAnswered) == [VoteAnswered(term=5, granted=True)]
    voter.append("e", 5, prev=(1, 1), log="35")
    assert voter.log == "135"


def test_an_entry_of_an_earlier_term_is_committed_with_one_of_this_term() -> None:
    """§5.4.2, Figure 8e: once an entry of the current term is committed by counting, all before it are."""
    leader = figure_8_c()
    leader.ack("b", 3)
    assert leader.core.commit == 0
    leader.ack("c", 3)
    assert leader.core.commit == 3
    assert [entry.term for entry in leader.applied] == [1, 2, 4]
    voter = Server("c", voters="abcde", log="124", term=4)
    voter.observe("e", VoteAsked(term=5, last_index=2, last_term=3))
    assert voter.sent(VoteAnswered) == [VoteAnswered(term=5, granted=False)]


@pytest.mark.parametrize("seed", [11, 12, 13])
def test_no_two_servers_apply_different_entries_at_one_index(seed: int) -> None:
    """§5.4.3, Figure 3: State Machine Safety. World compares every entry that is applied anywhere."""
    assert life(seed, 20.0).agreed


# --- §5.5 crashes, §5.6 timing ----------------------------------------------------------------------------------------


def test_an_append_that_comes_twice_changes_nothing_the_second_time() -> None:
    """§5.5: Raft RPCs are idempotent. If the entries are already present in its log, a follower ignores them."""
    server = Server(log="1")
    for _ in range(3):
        server.append("b", 2, prev=(1, 1), log="22")
        assert server.log == "122"
    assert server.effects(Persist) == []
    assert [answer.match for answer in server.sent(Appended)] == [3]


def test_an_append_that_comes_late_takes_nothing_away() -> None:
    """Figure 2: only an entry that conflicts is deleted, not what an older message does not mention."""
    server = Server()
    server.append("b", 1, log="1111")
    server.append("b", 1, log="11")
    server.append("b", 1, prev=(1, 1))
    assert server.log == "1111"


def test_what_was_lost_on_the_way_is_sent_again() -> None:
    """§5.5: if a follower or candidate crashes, requests to it fail, and are retried indefinitely."""
    leader, follower = leading(), Server("b")
    converse(leader, follower)
    leader.propose()
    leader.take_post(follower.own)
    for _ in range(5):
        leader.timeout()
        converse(leader, follower)
        leader.ack("c", 1)
    assert follower.log == leader.log == "11"


def test_a_majority_that_talks_quickly_keeps_its_leader() -> None:
    """§5.6: with broadcast times well below the election timeout, a leader is steady: there is one in a minute."""
    world = World(3, 5)
    elected(world)
    elections = world.elections
    world.run(60.0)
    assert world.elections == elections


# --- §6, D 4: members -------------------------------------------------------------------------------------------------


def test_a_leader_uses_a_configuration_as_soon_as_it_is_in_its_log() -> None:
    """§6: a server always uses the latest configuration in its log, regardless of whether the entry is committed."""
    server = leading(learners="d")
    server.change("bcd")
    assert server.core.log.config_index > server.core.commit
    assert server.core.config == Config(voters=ids("bcd"), outgoing=ids("abc"))


def test_a_follower_goes_back_to_the_configuration_before_when_the_entry_is_overwritten() -> None:
    """D §4.1: a server must be prepared to fall back to the previous configuration in its log."""
    server, config = Server(), Config(voters=ids("abd"), outgoing=ids("abc"))
    entry = Entry(index=1, term=1, kind="config", config=config)
    server.observe(
        "b",
        Append(term=1, session=7, round=1, prev_index=0, prev_term=0, entries=(entry,), commit=0, quorum_age=0.0),
    )
    assert server.core.config == config
    server.append("c", 2, log="2")
    assert server.core.config == Config(voters=ids("abc"))


@pytest.mark.parametrize("missing", ["bc", "de"])
def test_in_a_joint_configuration_an_entry_needs_a_majority_of_the_old_and_of_the_new(missing: str) -> None:
    """§6: agreement requires separate majorities from both the old and new configurations."""
    server = leading(learners="de")
    server.change("ade")
    index = server.core.log.last
    for other in sorted(ids("bcde") - ids(missing)):
        server.ack(other, index)
    assert server.core.commit < index
    server.ack(missing[0], index)
    assert server.core.commit == index


@pytest.mark.parametrize("missing", ["bc", "de"])
def test_in_a_joint_configuration_an_election_needs_a_majority_of_the_old_and_of_the_new(missing: str) -> None:
    """§6, as above, for elections."""
    server = Server(voters="ade", outgoing="abc")
    server.stand()
    for other in sorted(ids("bcde") - ids(missing)):
        server.vote(other)
    assert server.state == ("candidate", 1)
    server.vote(missing[0])
    assert server.state == ("leader", 1)


def test_the_new_configuration_follows_when_the_joint_one_is_committed() -> None:
    """§6: once the joint configuration has been committed, the leader creates an entry with the new one alone."""
    server = leading(learners="de")
    server.change("ade")
    joint = server.core.log.last
    server.ack("b", joint)
    assert server.core.config == Config(voters=ids("ade"), outgoing=ids("abc"))
    server.ack("d", joint)
    assert server.core.config == Config(voters=ids("ade"))
    assert server.core.log.last == joint + 1


def test_a_new_leader_completes_the_change_of_one_that_crashed() -> None:
    """§6, D §4.3: the joint configuration may be completed by any leader that has it, when it is committed."""
    world = World(2, 3, spare=1)
    elected(world)
    leader, spare = world.leader, world.nodes[3]
    assert leader is not None
    world.change(set(world.nodes[:3]), {spare})
    world.run(1.0)
    gone = others(world)[0]
    new = set(world.nodes) - {gone}
    world.change(new)
    assert world.run(
        1.0,
        lambda: any(each.core.config.is_joint for each in world.machines.values() if each.core and each is not leader),
    )
    leader.crash()
    assert world.commits()
    assert world.leader is not None
    assert world.leader is not leader
    assert world.leader.core is not None
    assert not world.leader.core.config.is_joint


def test_there_is_one_change_at_a_time() -> None:
    """D §4.1, §4.3: the next begins when the one before is committed."""
    server = leading(learners="d")
    server.change("abd")
    server.change("abcd")
    assert [declined.code for declined in server.effects(Declined)] == ["refused"]


def test_a_leader_changes_nothing_before_it_has_committed_an_entry_of_its_term() -> None:
    """Ongaro's correction of D §4.1 (raft-dev, 10 July 2015): else two leaders' changes may not overlap."""
    server = Server(learners="d")
    server.lead()
    server.change("abc")
    assert [declined.code for declined in server.effects(Declined)] == ["refused"]
    server.ack("b", 1)
    server.change("abc")
    assert server.effects(Declined) == []


def test_learners_get_the_log_and_count_for_no_commit() -> None:
    """§6, D §4.2.1: the leader replicates entries to non-voting members, and they are not considered for majorities."""
    server = leading(learners="de")
    index = server.propose()
    assert server.sent(Append, "d")[0].entries == server.sent(Append, "b")[0].entries
    server.ack("d", index)
    server.ack("e", index)
    assert server.core.commit < index


def test_learners_neither_stand_nor_count_in_elections() -> None:
    """§6, D §4.2.1, as above."""
    learner = Server("d", learners="d", term=3)
    learner.wait(60.0)
    assert learner.state == ("follower", 3)
    candidate = Server(learners="de")
    candidate.stand()
    candidate.vote("d")
    candidate.vote("e")
    assert candidate.core.role == "candidate"


def test_a_new_server_becomes_a_voter_only_when_it_has_caught_up() -> None:
    """§6, D §4.2.1: it joins as a non-voting member first, lest the cluster cannot commit until it has the log."""
    server = leading(learners="d")
    server.change("abe")
    assert [declined.code for declined in server.effects(Declined)] == ["refused"]
    for _ in range(PROFILE.caught_up + 1):
        index = server.propose()
        server.ack("b", index)
    server.change("abd")
    assert [declined.code for declined in server.effects(Declined)] == ["refused"]
    server.ack("d", index)
    server.change("abd")
    assert server.effects(Declined) == []


def test_a_leader_that_leaves_does_not_count_itself_and_steps_down_when_that_is_committed() -> None:
    """§6, D §4.2.2: it manages a cluster that does not include itself, and returns to follower state then."""
    server = leading(learners="d")
    server.change("bcd")
    joint = server.core.log.last
    server.ack("b", joint)
    server.ack("d", joint)
    assert server.core.config == Config(voters=ids("bcd"))
    server.ack("b", joint + 1)
    assert (server.core.role, server.core.commit) == ("leader", joint)
    server.ack("c", joint + 1)
    assert (server.core.role, server.core.commit) == ("follower", joint + 1)
    assert len(server.sent(TimeoutNow)) == 1
    server.wait(60.0)
    assert server.core.role == "follower"


def test_a_server_that_hears_a_leader_gives_no_vote_and_keeps_its_term() -> None:
    """§6, D §4.2.3: within the minimum election timeout of hearing from a leader it does neither."""
    server = Server(term=1)
    server.append("b", 1)
    server.wait(0.9 * T)
    server.observe("c", VoteAsked(term=9, last_index=9, last_term=9))
    assert server.sent(VoteAnswered) == []
    assert server.core.term == 1
    server.wait(0.2 * T)
    server.observe("c", VoteAsked(term=9, last_index=9, last_term=9))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=9, granted=True)]


def test_a_removed_server_that_was_away_disturbs_nobody() -> None:
    """§6, D §4.2.3: servers that are not in the new configuration, and do not know it, must not disrupt the cluster."""
    world = World(4, 3, spare=1)
    elected(world)
    leader, away, spare = world.leader, others(world)[0], world.nodes[3]
    assert leader is not None
    world.machines[away].crash()
    world.change(set(world.nodes[:3]), {spare})
    world.run(1.0)
    world.change(set(world.nodes) - {away})
    world.run(1.0)
    elections = world.elections
    world.machines[away].start()
    world.run(30.0)
    assert world.elections == elections
    removed = world.machines[away].core
    assert removed is not None
    assert removed.is_removed


def test_a_server_follows_a_leader_that_its_own_configuration_does_not_know() -> None:
    """D §4.1: it accepts AppendEntries from a leader that is not part of its latest configuration."""
    server = Server(voters="abc")
    server.append("z", 1, log="1", commit=1)
    assert (server.core.leader, server.core.commit) == ("z", 1)


def test_a_server_votes_for_a_candidate_that_its_own_configuration_does_not_know() -> None:
    """D §4.1: it also grants its vote to a candidate that is not part of its latest configuration, if that one's log
    and term are good: it may be a voter by entries that this server lacks."""
    server = Server(voters="abc", log="1")
    server.observe("z", PreVoteAsked(term=1, ballot=2, last_index=4, last_term=1))
    assert server.sent(PreVoteAnswered) == [PreVoteAnswered(term=1, ballot=2, granted=True)]
    assert server.sent(Removed) == []
    server.observe("z", VoteAsked(term=2, last_index=4, last_term=1))
    assert server.sent(VoteAnswered) == [VoteAnswered(term=2, granted=True)]


def test_two_of_three_voters_go_on_also_when_one_of_them_was_away_while_the_other_came_in() -> None:
    """D §4.1: that vote may be needed to keep the cluster available. While a voter is away a spare replaces another;
    then one of the two that have seen it dies: the spare and the one that was away are a majority."""
    world = World(5, 3, spare=1)
    elected(world)
    leader, [away, out, spare] = world.leader, others(world)
    assert leader is not None
    world.machines[away].crash()
    world.change(set(world.nodes[:3]), {spare})
    world.run(1.0)
    world.change({leader.node, away, spare})
    world.run(1.0)
    assert leader.core is not None
    assert leader.core.config == Config(voters=frozenset({leader.node, away, spare}))
    world.machines[out].crash()
    leader.crash()
    world.machines[away].start()
    elected(world, 30.0)
    assert world.commits()


def test_a_voter_can_become_a_learner_in_one_change() -> None:
    """D §4.3: a joint configuration leads to any other, and ConfigWanted names the learners too."""
    server = leading()
    server.change("ab", "c")
    for _ in range(3):
        server.ack("b", server.core.log.last)
        server.ack("c", server.core.log.last)
    assert server.core.config == Config(voters=ids("ab"), learners=ids("c"))


def test_those_that_were_removed_are_told_so_in_the_order_of_their_names() -> None:
    """D §4.2.2 has no word on the order; gpulayer.core.base has: the same events give the same effects, anywhere."""
    server = leading(learners="defghijklmnopq")
    server.change("abc")
    server.ack("b", server.core.log.last)
    told = [send.to for send in server.effects(Send) if send.to > "c"]
    assert told == list("defghijklmnopq")


# --- §7, D 5: snapshots -----------------------------------------------------------------------------------------------


def test_a_snapshot_takes_the_place_of_the_entries_that_it_covers() -> None:
    """§7: once a server completes a snapshot, it may delete all log entries up through the last included index."""
    server = leading(log="1122")
    server.give(SnapshotMade(index=4))
    assert (server.core.log.first, server.core.log.last) == (5, 5)
    assert server.core.log.term_at(4) == 2


def test_the_entry_after_a_snapshot_is_checked_against_it() -> None:
    """§7: last included index and term are kept for the consistency check of the first entry after it."""
    server = Server(log="1122")
    server.append("b", 3, prev=(4, 2), commit=4)
    server.give(SnapshotMade(index=4))
    server.append("b", 3, prev=(4, 2), log="3")
    assert server.log == "3"


def test_a_follower_that_needs_what_is_not_in_the_log_any_more_gets_the_snapshot() -> None:
    """§7: the leader sends one when it has already discarded the next entry that it needs to send."""
    server = Server(log="1122")
    server.lead()
    server.ack("c", 5)
    server.give(SnapshotMade(index=5))
    told = server.told[NodeId("b")]
    server.observe("b", Appended(term=3, session=told.session, round=told.round, rejected=4))
    [snapshot] = server.effects(SendSnapshot)
    assert (snapshot.to, snapshot.term, snapshot.index) == ("b", 3, 5)


def arrived(server: Server, index: int, term: int, voters: str = "abc") -> None:
    server.give(
        SnapshotArrived(
            source=NodeId("b"),
            term=5,
            session=5,
            base=Base(index=index, term=term, config=Config(voters=ids(voters))),
            handle=1,
        )
    )


@pytest.mark.parametrize("log", ["1", "1122", "111222"])
def test_a_snapshot_that_the_log_does_not_lead_to_replaces_all_of_it(log: str) -> None:
    """§7: the follower discards its entire log; it is all superseded and may have conflicting entries."""
    server = Server(log=log)
    arrived(server, 4, 3)
    assert (server.core.log.first, server.core.log.last, server.core.commit) == (5, 4, 4)
    assert (server.disk.base.index, server.disk.entries) == (4, [])
    server.append("b", 5, prev=(4, 3), log="5")
    assert server.log == "5"


def test_a_snapshot_of_a_part_of_the_log_leaves_what_follows() -> None:
    """§7: entries covered by the snapshot are deleted, but entries following it are still valid and are retained."""
    server = Server(log="11223")
    arrived(server, 3, 2)
    assert server.log == "23"
    assert [entry.index for entry in server.disk.entries] == [4, 5]


def test_a_snapshot_of_what_is_known_to_be_committed_changes_nothing() -> None:
    """§7: it may come by retransmission or by mistake."""
    server = Server(log="1122")
    server.append("b", 5, prev=(4, 2), commit=4)
    arrived(server, 3, 2)
    assert server.effects(Install) == []
    assert server.log == "1122"


def test_a_snapshot_of_an_earlier_term_is_refused() -> None:
    """§7, Figure 13: reply immediately if term < currentTerm."""
    server = Server(term=6)
    arrived(server, 4, 3)
    assert server.effects(Install) == []
    assert server.core.leader is None


def test_a_snapshot_carries_the_configuration() -> None:
    """§7: to support membership changes it includes the latest configuration as of the last included index."""
    server = Server(log="1")
    arrived(server, 4, 3, "abd")
    assert server.core.config == Config(voters=ids("abd"))
    server.restart()
    assert server.core.config == Config(voters=ids("abd"))


# --- §8, D 6.4: reads -------------------------------------------------------------------------------------------------


def test_a_leader_begins_its_term_with_an_entry_that_does_nothing() -> None:
    """§8: it commits a blank no-op entry at the start of its term to find out which entries are committed."""
    server = Server(log="11")
    server.lead()
    noop = server.core.log.entry_at(3)
    assert (noop.term, noop.kind) == (2, "noop")


def test_a_read_waits_until_the_leader_has_committed_an_entry_of_its_term() -> None:
    """§8, D §6.4 step 1: before that it may not know what is committed."""
    server = Server(log="11")
    server.lead()
    server.give(ReadWanted(id=8))
    server.timeout()
    server.ack("b", 2)
    assert server.effects(ReadReady) == []
    server.ack("b", 3)
    server.timeout()
    server.ack("b", 3)
    assert server.effects(ReadReady) == [ReadReady(id=8, index=3)]


def test_a_read_needs_answers_of_a_majority_and_no_entry() -> None:
    """D §6.4 steps 2 and 3: the commit index as of the read, and a round of heartbeats; nothing in the log."""
    server = leading(voters="abcde")
    server.give(ReadWanted(id=8))
    assert all(server.sent(Append, other) for other in "bcde")
    server.ack("b", 1)
    assert server.effects(ReadReady) == []
    server.ack("c", 1)
    assert server.effects(ReadReady) == [ReadReady(id=8, index=1)]
    assert server.core.log.last == 1


def test_answers_to_a_heartbeat_from_before_the_read_prove_nothing() -> None:
    """D §6.4: the leader must have been leader after the read had come."""
    server = leading()
    server.timeout()
    before = server.told[NodeId("b")]
    server.give(ReadWanted(id=8))
    late = Appended(term=1, session=before.session, round=before.round, match=1, durable=1)
    server.observe("b", late)
    server.observe(
        "c", Appended(term=1, session=server.told[NodeId("c")].session, round=before.round, match=1, durable=1)
    )
    assert server.effects(ReadReady) == []
    server.ack("b", 1)
    assert server.effects(ReadReady) == [ReadReady(id=8, index=1)]


def test_a_leader_that_was_replaced_answers_no_read() -> None:
    """§8: a read must not return stale data, also of a leader that does not know yet that it was deposed."""
    server = leading()
    server.give(ReadWanted(id=8))
    server.append("b", 2, log="12", commit=2)
    assert [declined.code for declined in server.effects(Declined)] == ["not_leader"]
    assert server.effects(ReadReady) == []


def test_a_follower_reads_with_an_index_from_the_leader() -> None:
    """D §6.4: followers can help offload read-only queries: one asks for the read index and waits for it."""
    follower, leader = Server("b"), leading()
    converse(leader, follower)
    follower.give(ReadWanted(id=8))
    assert follower.sent(ReadAsked, "a") == [ReadAsked(term=1, id=8)]
    converse(leader, follower)
    assert follower.reads == [ReadReady(id=8, index=1)]


# --- D 3.10: hand-over ------------------------------------------------------------------------------------------------


def test_a_leader_hands_over_when_the_other_has_its_whole_log() -> None:
    """D §3.10: it brings the target's log up to date, then sends TimeoutNow."""
    server = leading()
    index = server.propose()
    server.give(TransferWanted(id=3, to=NodeId("b")))
    assert server.sent(TimeoutNow) == []
    server.ack("c", index)
    assert server.sent(TimeoutNow) == []
    server.ack("b", index)
    assert server.sent(TimeoutNow, "b") == [TimeoutNow(term=1)]


def test_a_leader_that_hands_over_takes_no_commands() -> None:
    """D §3.10: the prior leader stops accepting new client requests."""
    server = leading()
    server.give(TransferWanted(id=3, to=NodeId("b")))
    server.give(Proposed(id=4, term=1, payload=b"x"))
    assert [declined.code for declined in server.effects(Declined)] == ["transferring"]


def test_a_hand_over_that_takes_longer_than_an_election_timeout_is_given_up() -> None:
    """D §3.10: the prior leader aborts the transfer and resumes accepting client requests."""
    server = leading()
    server.give(TransferWanted(id=3, to=NodeId("b")))
    loss_commands = []
    for _ in range(7):
        server.timeout()
        loss_commands += [declined.id for declined in server.effects(Declined)]
        server.ack("c", 1)
    assert loss_commands == [3]
    assert server.propose() == 2


def test_whoever_is_handed_the_lead_stands_at_once_and_is_voted_for_also_by_those_that_hear_a_leader() -> None:
    """D §3.10, §4.2.3: TimeoutNow is as an election timeout, and its requests for votes say so."""
    server = Server("b")
    server.append("a", 1)
    server.observe("a", TimeoutNow(term=1))
    [asked] = server.sent(VoteAsked, "c")
    assert asked == VoteAsked(term=2, last_index=0, last_term=0, is_transfer=True)
    voter = Server("c")
    voter.append("a", 1)
    voter.observe("b", asked)
    assert voter.sent(VoteAnswered) == [VoteAnswered(term=2, granted=True)]


def test_only_the_leader_of_the_term_can_hand_over() -> None:
    """D §3.10: TimeoutNow of a leader that was, or of anybody else, starts no election."""
    server = Server("b")
    server.append("a", 2)
    server.observe("a", TimeoutNow(term=1))
    server.observe("c", TimeoutNow(term=2))
    assert server.state == ("follower", 2)


# --- D 6.2, D 9.6: leaders and candidates that are cut off ------------------------------------------------------------


def test_a_leader_that_no_majority_answers_steps_down() -> None:
    """D §6.2: if an election timeout elapses without a successful round of heartbeats to a majority."""
    server = leading(voters="abcde")
    for _ in range(20):
        server.wait(PROFILE.heartbeat)
        if server.core.role == "leader":
            server.ack("b", 1)
    assert server.core.role != "leader"


def test_a_server_asks_before_it_raises_its_term() -> None:
    """D §9.6: Pre-Vote: a candidate increments its term only if it first learns from a majority that it could win."""
    server = Server(term=4)
    server.timeout()
    assert server.sent(VoteAsked) == []
    assert server.sent(PreVoteAsked, "b") == [PreVoteAsked(term=4, ballot=5, last_index=0, last_term=0)]
    assert server.core.term == server.disk.term == 4


def test_a_question_before_an_election_changes_nothing_where_it_is_asked() -> None:
    """D §9.6: neither term nor vote; so it may be answered yes to several."""
    server = Server(term=4)
    for candidate in "bc":
        server.observe(candidate, PreVoteAsked(term=4, ballot=5, last_index=0, last_term=0))
        assert server.sent(PreVoteAnswered, candidate) == [PreVoteAnswered(term=4, ballot=5, granted=True)]
    assert (server.core.term, server.core.voted_for) == (4, None)


def test_a_server_that_hears_a_leader_or_has_a_better_log_would_not_vote() -> None:
    """D §9.6: yes only to a log that is up-to-date enough, and without contact to a leader for an election timeout."""
    asked = PreVoteAsked(term=4, ballot=5, last_index=1, last_term=1)
    better = Server(log="11", term=4)
    better.observe("b", asked)
    content = Server(log="1", term=4)
    content.append("c", 4)
    content.observe("b", asked)
    for server in (better, content):
        assert server.sent(PreVoteAnswered) == [PreVoteAnswered(term=4, ballot=5, granted=False)]


def test_a_server_that_was_cut_off_comes_back_with_the_same_term_and_disturbs_nobody() -> None:
    """D §9.6: it does not increment its term while it is cut off, so the leader is not disrupted when it rejoins."""
    world = World(6, 5)
    elected(world)
    [away, *_] = others(world)
    elections, leader = world.elections, world.leader
    world.isolate(set(world.nodes) - {away}, {away})
    world.run(60.0)
    world.heal()
    world.run(10.0)
    assert world.elections == elections
    assert world.leader is leader


# --- D 10.2.1: writing to disk in parallel ----------------------------------------------------------------------------


def test_a_leader_sends_entries_while_it_writes_them_itself() -> None:
    """D §10.2.1: the leader can write to its disk in parallel with replicating to its followers."""
    server = leading()
    server.is_slow = True
    index = server.propose()
    assert [entry.index for entry in server.sent(Append, "b")[0].entries] == [index]
    assert server.disk.last < index


def test_a_leader_counts_itself_only_when_its_own_write_is_over() -> None:
    """D §10.2.1: its own match index advances once the entry is on its disk."""
    server = leading()
    server.is_slow = True
    index = server.propose()
    server.ack("b", index)
    assert server.core.commit < index
    server.sync()
    assert server.core.commit == index


def test_a_leader_may_commit_before_its_own_write_is_over() -> None:
    """D §10.2.1: if a majority of followers have written it."""
    server = leading()
    server.is_slow = True
    index = server.propose()
    server.ack("b", index)
    server.ack("c", index)
    assert server.core.commit == index


def test_what_a_follower_has_and_has_not_written_counts_for_nothing() -> None:
    """D §10.2.1: an entry is committed by what is durable."""
    server = leading()
    index = server.propose()
    server.ack("b", index, durable=index - 1)
    server.ack("c", index, durable=index - 1)
    assert server.core.commit < index
