"""Faults that have cost other Raft implementations data or availability."""

import pytest

from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base
from gpulayer.core.consensus.messages import (
    Append,
    Appended,
    Message,
    Received,
    Removed,
    Strained,
    TimeoutNow,
    Unreachable,
)
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from tests.core.consensus.world import Disk, Machine, World
from tests.wording import pin


def lead(world: World, seconds: float = 5.0) -> Machine:
    assert world.run(seconds, lambda: world.leader is not None and core(world.leader).is_settled), "nobody leads"
    assert world.leader is not None
    return world.leader


def core(machine: Machine) -> Consensus:
    assert machine.core is not None
    return machine.core


def others(world: World, machine: Machine) -> list[Machine]:
    return [each for each in world.machines.values() if each is not machine]


def commit(world: World, seconds: float = 1.0) -> bytes:
    payload = world.propose()
    assert world.run(seconds, lambda: payload in world.acked), "not committed"
    return payload


def learn(world: World, *nodes: NodeId) -> None:
    """Add these nodes as learners and let them catch up."""
    config = core(lead(world)).config
    world.change(set(config.voters), set(config.learners) | set(nodes))
    assert world.run(
        3.0,
        lambda: (
            all(world.machines[node].applied == lead(world).applied for node in nodes)
            and core(lead(world)).config.learners >= set(nodes)
        ),
    )


def terms(world: World) -> set[int]:
    return {each.core.term for each in world.machines.values() if each.core is not None and each.core.term}


# --- disks ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(10))
def test_a_leader_whose_disk_hangs_is_replaced_within_three_seconds(seed: int) -> None:
    world = World(seed, 3)
    old = lead(world)
    commit(world)
    old.is_hung = True
    world.propose(old)
    assert world.run(3.0, lambda: world.leader not in (None, old) and core(world.leader).is_settled)  # type: ignore[arg-type]
    commit(world)
    old.unhang()
    world.run(2.0)
    world.check_end()


def test_a_follower_whose_disk_hangs_holds_nobody_up() -> None:
    world = World(1, 3)
    leader = lead(world)
    slow = others(world, leader)[0]
    slow.is_hung = True
    before = terms(world)
    for _ in range(20):
        commit(world)
    world.run(5.0)
    assert terms(world) == before
    slow.unhang()
    world.run(1.0)
    world.check_end()


def test_a_sole_voter_acknowledges_what_a_crash_right_after_does_not_take_back() -> None:
    for seed in range(20):
        world = World(seed, 1)
        machine = lead(world)
        payload = commit(world)
        machine.crash()
        machine.start()
        lead(world)
        world.run(0.5)
        assert payload in dict(machine.state).values()


def test_all_lose_power_at_once_a_hundred_times_and_all_that_was_acknowledged_is_there() -> None:
    world = World(7, 3)
    for _ in range(100):
        lead(world)
        for _ in range(5):
            world.propose()
        world.run(world.random.uniform(0.0, 0.05))
        for machine in world.machines.values():
            machine.crash()
        for machine in world.machines.values():
            machine.start()
    lead(world)
    world.run(2.0)
    world.check_end()
    assert len(world.acked) > 100


def test_what_was_not_synced_may_be_gone_with_its_process_and_is_sent_again() -> None:
    """A follower reports its match index before it syncs, and a restart may lose those entries."""
    world = World(3, 3)
    leader = lead(world)
    commit(world)
    follower = others(world, leader)[0]
    follower.is_hung = True
    for _ in range(30):
        world.propose()
    world.run(0.1)
    follower.writes.clear()
    follower.crash()
    follower.start()
    world.run(2.0)
    world.check_end()


# --- logs and snapshots -----------------------------------------------------------------------------------------------


def test_a_follower_that_was_away_for_long_gets_one_snapshot_and_goes_on() -> None:
    world = World(2, 3)
    leader = lead(world)
    away = others(world, leader)[0]
    away.crash()
    for _ in range(200):
        commit(world)
    world.run(0.1)
    leader.snapshot()
    commit(world)
    sent = len(world.snapshots)
    away.start()
    world.run(2.0)
    assert len(world.snapshots) == sent + 1
    world.check_end()
    assert core(away).log.first > 1


def test_a_learner_that_comes_back_without_its_log_is_given_it_again() -> None:
    """Its earlier acknowledgements must not count as caught up, or make it a voter."""
    world = World(1, 3, spare=1)
    joiner = world.machines[world.nodes[3]]
    learn(world, joiner.node)
    for _ in range(5):
        commit(world)
    joiner.crash()
    joiner.disk = Disk(Base(config=Config(voters=frozenset())))
    joiner.start()
    assert world.run(1.0, lambda: joiner.applied == lead(world).applied)


def test_a_snapshot_takes_the_place_of_a_tail_that_went_another_way() -> None:
    world = World(5, 3)
    old = lead(world)
    commit(world)
    world.isolate({old.node}, {each.node for each in others(world, old)})
    for _ in range(5):
        world.propose(old)  # never committed
    world.run(0.05)
    assert world.run(3.0, lambda: world.leader is not old and core(lead(world)).term > core(old).term)
    for _ in range(100):
        commit(world)
    world.run(0.1)
    lead(world).snapshot()
    commit(world)
    world.heal()
    world.run(2.0)
    world.check_end()
    assert core(old).log.base.index > 0


def test_answers_of_an_earlier_session_move_nothing() -> None:
    """A node is removed and added again in one term, and its earlier responses arrive late."""
    world = World(4, 3, spare=1)
    leader = lead(world)
    joiner = world.nodes[3]
    learn(world, joiner)
    late: list[Message] = []
    carry = world.carry

    def held(source: NodeId, to: NodeId, message: Message) -> None:
        if source == joiner and isinstance(message, Appended):
            late.append(message)
        carry(source, to, message)

    world.carry = held  # type: ignore[method-assign]
    for _ in range(10):
        commit(world)
    voters = set(core(leader).config.voters)
    world.change(voters)
    world.run(1.0)
    world.machines[joiner].crash()
    world.machines[joiner].disk = Disk(world.machines[joiner].disk.base)
    world.change(voters, {joiner})
    world.run(0.2)
    follower = core(leader).followers[joiner]
    assert late
    for message in late:
        leader.give(Received(source=joiner, message=message))
    assert (follower.match, follower.durable, follower.acked_at) == (0, 0, None)


def test_a_leader_without_a_majority_takes_no_more_than_it_may_hold() -> None:
    world = World(6, 3, profile=Profile(uncommitted_max=50))
    leader = lead(world)
    world.isolate({leader.node})
    for _ in range(100):
        world.propose(leader)
    assert [each.code for each in world.declined].count("too_much") >= 50
    assert core(leader).log.last - core(leader).commit <= 50


# --- elections --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
def test_when_the_leaders_host_refuses_its_followers_another_leads_in_a_moment(seed: int) -> None:
    world = World(seed, 3)
    old = lead(world)
    world.run(0.5)
    old.crash()
    world.run(0.005)  # messages in flight arrive before the connection closes
    for machine in others(world, old):
        machine.give(Unreachable(node=old.node, refused=True))
    began = world.now
    lead(world)
    assert world.now - began < 0.25


@pytest.mark.parametrize("stalls", [False, True])
def test_slow_voters_that_all_notice_the_leaders_death_neither_split_their_votes_nor_wait(stalls: bool) -> None:
    """Under strain, a second round came only after 3 to 5 s."""
    slow = []
    for seed in range(30):
        world = World(seed, 5)
        old = lead(world)
        world.run(0.5)
        old.crash()
        world.run(0.005)
        world.delay = (0.05, 0.15)
        for machine in others(world, old):
            machine.give(Strained(factor=10))
            machine.give(Unreachable(node=old.node, refused=True))
            if stalls:
                machine.is_paused = True
                world.after(0.4, machine.resume)
        if not world.run(1.5, lambda world=world: world.leader is not None):
            slow.append(seed)
    assert not slow


def test_a_tie_among_the_surviving_voters_is_repeated_at_once() -> None:
    ties = 0
    for seed in range(100):
        world = World(seed, 5)
        old = lead(world)
        term = core(old).term
        world.run(0.5)
        old.crash()
        world.run(0.005)
        world.delay = (0.001, 0.3)
        for machine in others(world, old):
            machine.give(Strained(factor=10))
            machine.give(Unreachable(node=old.node, refused=True))
        assert world.run(2.7, lambda world=world: world.leader is not None), seed
        ties += core(lead(world)).term > term + 1
    assert ties


def test_one_follower_whose_own_way_to_the_leader_is_broken_disturbs_nobody() -> None:
    world = World(1, 3)
    leader = lead(world)
    before = terms(world)
    others(world, leader)[0].give(Unreachable(node=leader.node, refused=True))
    world.run(2.0)
    assert terms(world) == before
    assert world.leader is leader


def test_a_node_that_comes_back_from_a_cut_changes_neither_leader_nor_term() -> None:
    world = World(2, 3)
    leader = lead(world)
    before = terms(world)
    away = others(world, leader)[0]
    world.isolate({each.node for each in world.machines.values() if each is not away})
    world.run(10.0)
    world.heal()
    world.run(2.0)
    assert terms(world) == before
    assert world.leader is leader


@pytest.mark.parametrize("seed", range(5))
def test_two_of_three_have_a_leader_again_when_theirs_has_lost_the_role(seed: int) -> None:
    world = World(seed, 3)
    leader = lead(world)
    gone = others(world, leader)[0]
    gone.crash()
    commit(world)
    world.isolate({leader.node})
    world.run(1.0)
    world.heal()
    began = world.now
    lead(world)
    assert world.now - began < 2.0


def test_a_leader_cut_from_the_other_voters_steps_down_whatever_learners_answer() -> None:
    world = World(3, 3, spare=5)
    leader = lead(world)
    learners = world.nodes[3:]
    learn(world, *learners)
    world.isolate({leader.node, *learners}, {each.node for each in others(world, leader)} - {*learners})
    assert world.run(0.8, lambda: core(leader).role != "leader")


@pytest.mark.parametrize("seed", range(10))
def test_a_bridge_between_two_halves_leaves_a_leader_to_whoever_has_a_majority(seed: int) -> None:
    """Two pairs are partitioned, and a fifth node reaches both. One pair forms a quorum with it."""
    world = World(seed, 5)
    lead(world)
    nodes = world.nodes[:]
    world.random.shuffle(nodes)
    world.isolate({nodes[0], nodes[1], nodes[2]}, {nodes[0], nodes[3], nodes[4]})
    world.run(1.0)
    payload = world.propose(lead(world))
    world.run(5.0, lambda: payload in world.acked)
    commit(world, 3.0)


@pytest.mark.parametrize("seed", range(5))
def test_terms_far_apart_do_not_keep_nodes_from_electing(seed: int) -> None:
    world = World(seed, 3)
    lead(world)
    for machine in world.machines.values():
        machine.crash()
    for machine in world.machines.values():
        machine.disk.term, machine.disk.voted_for = machine.disk.term + world.random.randint(0, 50), None
    for machine in world.machines.values():
        machine.start()
    began = world.now
    lead(world)
    assert world.now - began < 5.0


def test_reads_stay_true_while_processes_stand_still() -> None:
    """world.py checks that no read is older than a write acknowledged before it."""
    world = World(9, 3)
    for _ in range(200):
        for machine in world.machines.values():
            if machine.core is not None and not machine.is_paused:
                world.read(machine)
        world.propose()
        victim = world.random.choice(list(world.machines.values()))
        if not victim.is_paused and world.random.random() < 0.3:
            victim.is_paused = True
            world.after(world.random.choice([0.05, 0.6, 2.0]), victim.resume)
        world.run(0.1)
    assert len(world.read_at) > 50


# --- voters -----------------------------------------------------------------------------------------------------------


def test_a_dead_voter_is_swapped_for_a_learner_in_one_step() -> None:
    world = World(1, 3, spare=1)
    learn(world, world.nodes[3])
    leader = lead(world)
    dead = others(world, leader)[0] if others(world, leader)[0].node != world.nodes[3] else others(world, leader)[1]
    dead.crash()
    voters = (set(core(leader).config.voters) - {dead.node}) | {world.nodes[3]}
    world.change(voters)
    assert world.run(2.0, lambda: core(lead(world)).config == Config(voters=frozenset(voters)))
    commit(world)


def test_a_voter_taken_out_while_it_was_away_is_told_so_and_disturbs_nobody() -> None:
    world = World(2, 3, spare=1)
    learn(world, world.nodes[3])
    leader = lead(world)
    away = next(each for each in others(world, leader) if each.node in core(leader).config.voters)
    here = {each.node for each in others(world, away)}
    world.isolate(here)
    voters = (set(core(leader).config.voters) - {away.node}) | {world.nodes[3]}
    world.change(voters)
    world.run(5.0)
    before = core(leader).term
    world.heal()
    world.run(5.0)
    assert core(away).is_removed
    assert core(away).role == "follower"
    assert core(leader).term == before
    assert world.leader is leader


def test_most_voters_cannot_be_dropped_while_the_rest_lacks_what_was_agreed() -> None:
    world = World(3, 3)
    leader = lead(world)
    behind = others(world, leader)[0]
    world.isolate({each.node for each in world.machines.values()} - {behind.node})
    for _ in range(5):
        commit(world)
    id = world.change({behind.node})
    refused = [each for each in world.declined if each.id == id]
    pin(refused[0].text)
    world.heal()
    world.run(1.0)
    world.change({leader.node})
    assert world.run(2.0, lambda: core(leader).config == Config(voters=frozenset({leader.node})))
    commit(world)


def test_a_learner_that_lags_is_no_voter_yet() -> None:
    world = World(4, 3, spare=1)
    leader = lead(world)
    for _ in range(100):
        commit(world)
    joiner = world.nodes[3]
    world.change(set(core(leader).config.voters), {joiner})
    id = world.change(set(core(leader).config.voters) | {joiner})
    assert [each.code for each in world.declined if each.id == id] == ["refused"]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("wait", [0.0, 0.001, 0.002, 0.004, 0.008])
def test_a_leader_may_die_at_any_moment_of_a_swap(seed: int, wait: float) -> None:
    """The joint configuration ends only after it commits, under any leader."""
    world = World(seed, 3, spare=1)
    joiner = world.nodes[3]
    learn(world, joiner)
    leader = lead(world)
    out = world.random.choice(sorted(core(leader).config.voters))
    voters = (set(core(leader).config.voters) - {out}) | {joiner}
    world.change(voters)
    world.run(wait)
    leader.crash()
    if lead(world).node == out:
        world.run(1.0)  # the swap may remove this leader, which then hands over and accepts no command
    commit(world, 2.0)
    leader.start()
    world.run(2.0)
    config = core(lead(world)).config
    assert not config.is_joint
    assert config.voters in (frozenset(voters), frozenset(voters - {joiner} | {out}))
    world.check_end()


def test_a_voter_that_has_not_heard_that_it_is_one_votes_all_the_same() -> None:
    world = World(6, 3, spare=1)
    joiner = world.nodes[3]
    learn(world, joiner)
    leader = lead(world)
    dead = next(each for each in others(world, leader) if each.node != joiner)
    dead.crash()
    commit(world)
    # This voter misses the change. With the dead voter and the leader gone, its vote is needed.
    world.cut = lambda source, to: to == joiner
    world.change(set(core(leader).config.voters) | {joiner} - {dead.node})
    world.run(0.05)
    world.heal()
    leader.crash()
    leader.start()
    lead(world)
    commit(world, 3.0)


def test_a_voter_dies_and_then_a_learner_and_writes_go_on() -> None:
    world = World(8, 3, spare=1)
    joiner = world.nodes[3]
    learn(world, joiner)
    leader = lead(world)
    dead = next(each for each in others(world, leader) if each.node != joiner)
    dead.crash()
    world.run(1.0)
    world.machines[joiner].crash()
    for _ in range(10):
        commit(world)


def test_a_leader_that_is_taken_out_goes_when_that_is_agreed_and_hands_over() -> None:
    world = World(5, 3, spare=1)
    joiner = world.nodes[3]
    learn(world, joiner)
    old = lead(world)
    world.change((set(core(old).config.voters) - {old.node}) | {joiner})
    began = world.now
    assert world.run(2.0, lambda: world.leader not in (None, old) and core(world.leader).is_settled)  # type: ignore[arg-type]
    assert world.now - began < 0.3
    assert old.node not in core(lead(world)).config.voters
    commit(world)


# --- hand-over --------------------------------------------------------------------------------------------------------


def test_a_hand_over_takes_less_than_an_election() -> None:
    world = World(1, 3)
    old = lead(world)
    commit(world)
    world.transfer()
    began = world.now
    assert world.run(1.0, lambda: world.leader not in (None, old) and core(world.leader).is_settled)  # type: ignore[arg-type]
    assert world.now - began < 0.15
    commit(world)


def test_with_two_of_three_a_hand_over_leaves_them_able_to_commit() -> None:
    world = World(2, 3)
    old = lead(world)
    others(world, old)[0].crash()
    commit(world)
    world.run(1.0)
    world.transfer()
    world.run(1.0)
    lead(world)
    commit(world)


def test_a_hand_over_to_one_that_does_not_answer_is_refused_and_one_that_fails_ends() -> None:
    world = World(3, 3)
    old = lead(world)
    target = others(world, old)[0]
    commit(world)
    carry = world.carry
    world.carry = lambda source, to, message: (  # type: ignore[method-assign]
        None if isinstance(message, TimeoutNow) else carry(source, to, message)
    )
    first = world.transfer(target.node)
    assert world.propose(old)
    assert [each.code for each in world.declined][-1] == "transferring"
    world.run(1.0)
    assert [each.code for each in world.declined if each.id == first] == ["refused"]
    commit(world)
    target.crash()
    world.run(1.0)
    second = world.transfer(target.node)
    pin(next(each.text for each in world.declined if each.id == second))


def test_a_removal_is_believed_only_if_it_is_newer_than_what_the_node_knows() -> None:
    world = World(1, 3)
    leader = lead(world)
    follower = others(world, leader)[0]
    follower.give(Received(source=leader.node, message=Removed(term=core(leader).term, config_index=0)))
    assert not core(follower).is_removed


def test_an_answer_to_a_heartbeat_is_given_at_once_and_one_to_entries_when_they_are_on_the_disk() -> None:
    world = World(1, 3)
    leader = lead(world)
    follower = others(world, leader)[0]
    said: list[tuple[float, Appended]] = []
    told: list[float] = []
    carry = world.carry

    def heard(source: NodeId, to: NodeId, message: Message) -> None:
        if source == follower.node and isinstance(message, Appended):
            said.append((world.now, message))
        if to == follower.node and isinstance(message, Append) and message.entries:
            told.append(world.now)
        carry(source, to, message)

    world.carry = heard  # type: ignore[method-assign]
    follower.sync_seconds = 0.1
    world.propose(leader)
    world.run(0.3)
    index = core(leader).log.last
    first = next(at for at, answer in said if answer.durable == index)
    assert first - told[0] >= 0.05
    assert any(at < first and answer.durable < index for at, answer in said) or first - told[0] < 0.1


def test_under_overload_a_late_leader_stays_and_a_lost_one_is_still_replaced() -> None:
    world = World(1, 3)
    leader = lead(world)
    term = core(leader).term
    for machine in world.machines.values():
        machine.give(Strained(factor=10))
    world.run(1.0)
    world.isolate({leader.node}, set(world.machines) - {leader.node})
    world.run(2.0)
    world.heal()
    world.run(2.0)
    assert (world.leader, core(leader).term) == (leader, term)
    world.isolate({leader.node}, set(world.machines) - {leader.node})
    assert world.run(12.0, lambda: world.leader not in (None, leader) and core(leader).role != "leader")


def test_a_follower_learns_of_a_commit_at_once_and_does_not_respond_to_that() -> None:
    world = World(1, 3)
    leader = lead(world)
    world.run(1.0)
    round_before, responses, carry = core(others(world, leader)[0])._round, [], world.carry

    def counted(source, to, message):
        if to == leader.node and message.round == round_before:
            responses.append(source)
        carry(source, to, message)

    world.carry = counted
    commit(world)
    assert world.run(0.02, lambda: all(core(each).commit == core(leader).commit for each in others(world, leader)))
    world.run(0.02)
    assert sorted(responses) == sorted(each.node for each in others(world, leader))
