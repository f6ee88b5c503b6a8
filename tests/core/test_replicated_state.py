"""Test that the replicated state machine returns no result before the entries that it depends on are committed."""

from functools import partial
from random import Random

from gpulayer.core.base import Tick
from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import CreateCluster, LogEntry
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Log
from gpulayer.core.consensus.messages import ReadWanted, Received, Send
from gpulayer.core.consensus.settings import Profile
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import plan
from gpulayer.core.replicated_state import (
    Advanced,
    CommandsWanted,
    CommandWanted,
    Decided,
    NotDecided,
    ReplicatedState,
    base_of,
)
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import Instant
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.states import admit, batch, submit
from tests.core.single_voter import START, A, B, C, Node, alone


class Three:
    """Three voters with instant message delivery, unless one is partitioned."""

    def __init__(self) -> None:
        self.nodes = {id: Node(id) for id in (A, B, C)}
        self.cut: set[NodeId] = set()

    def talk(self) -> None:
        is_quiet = False
        while not is_quiet:
            is_quiet = True
            for node in self.nodes.values():
                node.sync()
                sends = [effect for effect in node.effects if isinstance(effect, Send)]
                node.effects = [effect for effect in node.effects if not isinstance(effect, Send)]
                for send in sends:
                    if not self.cut & {node.id, send.to}:
                        self.nodes[send.to].give(Received(source=node.id, message=send.message))
                        is_quiet = False

    def pass_time(self, seconds: float) -> None:
        end = self.nodes[A].now + seconds
        while self.nodes[A].now < end:
            for node in self.nodes.values():
                node.now = Instant(node.now + 0.02)
                if node.machine.deadline <= node.now:
                    node.give(Tick())
            self.talk()

    def leader(self) -> Node:
        self.pass_time(3.0)
        (leader,) = [n for n in self.nodes.values() if n.machine.consensus.is_settled and n.id not in self.cut]
        return leader


def test_nobody_is_told_yes_before_it_is_on_the_disk() -> None:
    node = alone()
    id = node.want(submit(batch("one")))
    assert node.answers() == {}
    assert not node.machine.state.jobs
    node.sync()
    assert isinstance(node.answers()[id], Decided)
    assert [job.name for job in node.machine.state.jobs.values()] == ["one"]


def test_what_is_refused_costs_no_entry_and_stands_on_what_is_before_it() -> None:
    """The name is taken by an uncommitted job, so the rejection waits for that commit."""
    node = alone()
    node.want(submit(batch("one")))
    last = node.machine.consensus.log.last
    id = node.want(CreateCluster(cluster_id="c-2", feature_level=OLDEST_LIVE_LEVEL))
    assert node.machine.consensus.log.last == last
    assert id not in node.answers()
    node.sync()
    answer = node.answers()[id]
    assert isinstance(answer, Decided)
    assert isinstance(answer.result, Rejected)


def test_the_state_is_told_before_whoever_has_waited_for_it() -> None:
    node = alone()
    node.want(submit(batch("one")))
    node.sync()
    kinds = [type(effect) for effect in node.effects if isinstance(effect, Advanced | Decided)]
    assert kinds == [Advanced, Decided]
    (advanced,) = [effect for effect in node.effects if isinstance(effect, Advanced)]
    assert "job.submitted" in {event.kind for event in advanced.events}


def test_all_have_the_same_state_and_tell_the_same_events() -> None:
    three = Three()
    leader = three.leader()
    for command in (
        CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL),
        admit("a"),
        submit(batch("one")),
        submit(batch("two")),
    ):
        leader.want(command)
    three.pass_time(0.5)
    states = {encode(node.machine.state) for node in three.nodes.values()}
    assert len(states) == 1
    told = [
        [event for effect in node.effects if isinstance(effect, Advanced) for event in effect.events]
        for node in three.nodes.values()
    ]
    assert told[0] == told[1] == told[2]
    assert told[0]


def test_who_follows_is_handed_each_plan_with_the_state_that_it_was_made_from() -> None:
    three = Three()
    leader = three.leader()
    for command in (CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL), admit("a"), submit(batch("one"))):
        leader.want(command)
    three.pass_time(0.5)
    made_from = leader.machine.state
    leader.want(submit(batch("two")))
    leader.want(as_command(plan(made_from, {})))
    three.pass_time(0.5)
    for node in three.nodes.values():
        found = [effect.plan for effect in node.effects if isinstance(effect, Advanced) and effect.plan is not None]
        assert [encode(each.before) for each in found] == ([] if node is leader else [encode(made_from)])


def test_who_does_not_lead_says_so_and_names_who_does() -> None:
    three = Three()
    leader = three.leader()
    other = next(node for node in three.nodes.values() if node is not leader)
    id = other.want(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
    answer = other.answers()[id]
    assert isinstance(answer, NotDecided)
    assert (answer.code, answer.leader) == ("not_leader", leader.id)


def test_a_leader_that_was_replaced_says_neither_yes_nor_no_of_what_it_had_taken() -> None:
    """A leader without a quorum may be stale, so its rejection waits for a read, which is declined."""
    three = Three()
    old = three.leader()
    old.want(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
    three.pass_time(0.5)
    three.cut = {old.id}
    taken, refused = old.want(admit("a")), old.want(CreateCluster(cluster_id="c-2", feature_level=OLDEST_LIVE_LEVEL))
    three.talk()
    assert not {taken, refused} & old.answers().keys()
    new = three.leader()
    assert new is not old
    job = new.want(admit("b"))
    three.pass_time(0.5)
    assert isinstance(new.answers()[job], Decided)
    three.cut = set()
    three.pass_time(2.0)
    answers = old.answers()
    assert isinstance(answers[refused], NotDecided)
    assert isinstance(answers[taken], NotDecided), "another entry is in its place"
    assert encode(old.machine.state) == encode(new.machine.state)
    assert [node.name for node in old.machine.state.nodes.values()] == ["b"]


def test_a_read_waits_for_all_that_was_agreed_before_it() -> None:
    three = Three()
    leader = three.leader()
    other = next(node for node in three.nodes.values() if node is not leader)
    leader.want(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
    three.talk()
    other.give(ReadWanted(id=99))
    assert 99 not in other.answers()
    three.talk()
    three.pass_time(0.3)
    assert other.answers()[99] == Decided(id=99, result=Accepted())
    assert other.machine.state.cluster_id == "c-1"


def test_a_start_applies_nothing_that_may_still_be_replaced() -> None:
    node = alone()
    node.want(submit(batch("one")))
    log = node.machine.consensus.log
    again = ReplicatedState(
        Consensus(
            A,
            Log(Base(config=Config(voters=frozenset({A, B, C}))), list(log.slice(1, log.last))),
            term=1,
            voted_for=A,
            is_vouched=True,
            profile=Profile(),
            random=Random(1),
            now=START,
        ),
        ClusterState(),
        write=encode,
        read=partial(decode, LogEntry),
    )
    while again.look_ahead(2):
        pass
    assert again.state == ClusterState()
    assert again.tip.cluster_id == "c-1"
    assert len(again.tip.jobs) == 1
    assert base_of(again.tip).config.voters == {A}


def test_what_comes_together_is_written_together_and_each_stands_on_those_before_it() -> None:
    node = alone()
    commands = (submit(batch("one")), submit(batch("one"), "j-other"), submit(batch("two")))
    wanted = tuple(CommandWanted(id=100 + i, command=command, at_utc=2000.0) for i, command in enumerate(commands))
    node.give(CommandsWanted(commands=wanted))
    (write,) = node.unsynced
    assert len(write.entries) == 2
    assert node.answers() == {}
    node.sync()
    results = {id: answer.result for id, answer in node.answers().items() if isinstance(answer, Decided)}
    assert [type(results[id]) for id in (100, 101, 102)] == [Accepted, Rejected, Accepted]
    assert [job.name for job in node.machine.state.jobs.values()] == ["one", "two"]
