"""Gossip scenarios on simulated time, many of them known failures of other systems."""

import os
import subprocess
import sys

import pytest

from gpulayer.core.gossip.messages import Alive, Dead, Ping, Received, SetSelf, Suspect
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DUPLICATE, RESTARTING
from gpulayer.wire.peer.packet_filter import Opened
from tests.sim.checkers import Checks
from tests.sim.cluster import LARGE, Cluster
from tests.sim.failure_observer import Opinions, first, last_of_each
from tests.sim.faults import Kill, Partition, Replay, SmallMtu, Starve, Suspend
from tests.sim.network import BOTH, Captured
from tests.sim.processes import Host, Process
from tests.sim.scenarios import Plan, play
from tests.suite import gate_runs_only

# Some of these happened with hundreds of nodes or over hours. At full size each takes minutes.
IS_FULL_SIZE = bool(os.environ.get("GPULAYER_TEST_FULL_SIZE"))


def settled(seed: int, size: int, profile: Profile | None = None, **options: object) -> Cluster:
    options.setdefault("checks", Checks() if size <= LARGE else None)
    cluster = Cluster(seed, size, profile=profile, **options)  # type: ignore[arg-type]
    if size > LARGE:
        cluster.start_acquainted()
    else:
        cluster.start_all()
    cluster.settle(15.0)
    cluster.run(10.0)  # until all rumours have died out
    return cluster


def cut_off(cluster: Cluster, *hosts: int, kinds: frozenset[str] = BOTH, is_one_way: bool = False) -> Partition:
    """Partition these hosts from all others, until heal()."""
    side = frozenset(hosts)
    others = frozenset(range(len(cluster.hosts))) - side
    fault = Partition(at=0.0, sources=side, targets=others, kinds=kinds, is_one_way=is_one_way)  # type: ignore[arg-type]
    assert cluster.checks is not None
    fault.begin(cluster)
    return fault


def excuse_all(cluster: Cluster, seconds: float) -> None:
    assert cluster.checks is not None
    cluster.checks.excuse(range(len(cluster.hosts)), cluster.now + seconds)


def process_of(host: Host) -> Process:
    assert host.process is not None
    return host.process


# --- joining ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 3, 16, 50])
@pytest.mark.full
def test_all_started_together_know_all_within_a_few_seconds(size: int) -> None:
    cluster = Cluster(size, size, checks=Checks())
    cluster.start_all()
    assert cluster.settle(10.0) < 5.0


@pytest.mark.full
def test_of_many_that_start_together_none_waits_for_a_later_comparison_of_tables() -> None:
    """Join rumours miss about one pair in 10,000: one cluster in ten, and two of these eight."""
    for seed in range(8):
        cluster = Cluster(f"together {seed}", 32)
        cluster.start_all()
        assert cluster.settle(15.0) < 5.0, seed


def test_a_cluster_that_was_all_off_comes_back_in_any_order() -> None:
    cluster = settled(2, 8)
    for host in cluster.hosts:
        cluster.power_off(host)
    cluster.run(300.0)
    for host in reversed(cluster.hosts):
        cluster.start(host, seeds=())
        cluster.run(1.0)
    assert cluster.settle(15.0) < 15.0


def test_a_host_whose_seeds_do_not_answer_yet_joins_soon_after_they_do() -> None:
    cluster = Cluster(3, 4, checks=Checks())
    cluster.start(cluster.hosts[3], seeds=(cluster.hosts[0].address,))
    cluster.run(30.0)
    for host in cluster.hosts[:3]:
        cluster.start(host, seeds=(cluster.hosts[0].address,))
    assert cluster.settle(15.0) < 15.0


@pytest.mark.full
def test_most_of_a_large_cluster_restarts_and_every_pair_sees_each_other_alive() -> None:
    size = 200 if IS_FULL_SIZE else 40
    cluster = settled(4, size)
    chance = cluster.stream("restarts")
    restarted = chance.sample(cluster.hosts, size * 4 // 5)
    for host in restarted:
        cluster.timeline.after(chance.random() * 8.0, cluster.kill, host)
    for host in restarted:
        cluster.timeline.after(8.0 + chance.random() * 2.0, _start_again, cluster, host)
    cluster.run(10.1)
    cluster.settle(15.0)


def _start_again(cluster: Cluster, host: Host) -> None:
    cluster.kill(host)
    cluster.start(host)


@pytest.mark.full
def test_a_restarted_node_has_one_live_entry_of_its_new_run_everywhere_within_two_seconds() -> None:
    cluster = settled(5, 16)
    host = cluster.hosts[7]
    cluster.kill(host)
    cluster.start(host)
    epoch = host.disk.epoch

    def is_new_everywhere() -> bool:
        members = [each.process.gossip.member(host.disk.node) for each in cluster.hosts if each.process is not None]
        return all(member is not None and member.run.epoch == epoch and member.state == "alive" for member in members)

    cluster.wait_for(is_new_everywhere, 2.0)


@pytest.mark.full
def test_nobody_probes_the_former_run_of_a_node_that_restarted() -> None:
    cluster = settled(6, 8)
    host = cluster.hosts[3]
    former = process_of(host).gossip.own
    cluster.kill(host)
    cluster.start(host)
    cluster.settle(10.0)
    wrong: list[Ping] = []
    for process in cluster.processes():
        _watch_sent(process, lambda message: wrong.append(message) if _is_old(message, host) else None)
    old_rumour = Alive(run=former.run, incarnation=former.incarnation + 1, addresses=former.addresses)
    for process in cluster.processes()[1:]:
        if process.host is not host:
            process.tell(Received(source=process_of(cluster.hosts[0]).run, messages=(old_rumour,)))
    cluster.run(20.0)
    assert wrong == []


def _is_old(message: object, host: Host) -> bool:
    return isinstance(message, Ping) and message.target == host.disk.node and message.epoch != host.disk.epoch


def _watch_sent(process: Process, look: object) -> None:
    seal = process.gate.seal

    def watched(messages, to):  # type: ignore[no-untyped-def]
        for message in messages:
            look(message)  # type: ignore[operator]
        return seal(messages, to)

    process.gate.seal = watched  # type: ignore[method-assign]


# --- death ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", gate_runs_only([3, 5, 16, 40], 3, 16))
def test_a_killed_daemon_is_known_to_be_dead_by_its_hosts_refusals(size: int) -> None:
    cluster = settled(size, size)
    opinions, host = Opinions(cluster), cluster.hosts[size // 2]
    node, began = host.disk.node, cluster.now
    cluster.kill(host)
    cluster.wait_for(lambda: cluster.everyone_holds(host, "dead"), 6.0)
    deaths = opinions.of(node, "dead")
    assert {death.cause for death in deaths} == {"daemon"}
    assert last_of_each(deaths) - began <= 4.0


@pytest.mark.parametrize("size", [3, 4, 6, 16, 40])
@pytest.mark.full
def test_a_host_without_power_is_suspected_within_seconds_and_then_dead_with_cause_silent(size: int) -> None:
    cluster = settled(size, size)
    opinions, host = Opinions(cluster), cluster.hosts[size // 2]
    node, began = host.disk.node, cluster.now
    cluster.power_off(host)
    cluster.wait_for(lambda: cluster.everyone_holds(host, "dead"), 20.0)
    assert first(opinions.of(node, "suspect", "dead")) - began <= 3.0
    assert {death.cause for death in opinions.of(node, "dead")} == {"silent"}
    assert last_of_each(opinions.of(node, "dead")) - began <= 10.0


def test_the_other_of_two_nodes_is_known_to_be_dead() -> None:
    cluster = settled(7, 2)
    cluster.power_off(cluster.hosts[1])
    cluster.wait_for(lambda: cluster.everyone_holds(cluster.hosts[1], "dead"), 15.0)


@pytest.mark.full
def test_several_hosts_that_lose_power_at_once_are_all_known_to_be_dead() -> None:
    cluster = settled(8, 32)
    gone = cluster.hosts[4:14]
    for host in gone:
        cluster.power_off(host)
    cluster.wait_for(lambda: all(cluster.everyone_holds(host, "dead") for host in gone), 25.0)


@pytest.mark.full
def test_a_host_that_rejects_one_node_is_not_buried_by_that_nodes_word() -> None:
    cluster = settled(9, 8)
    opinions = Opinions(cluster)
    cluster.hosts[2].refuses.add(5)
    cluster.run(60.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_a_host_that_rejects_all_but_one_node_lives_on_through_that_one() -> None:
    cluster = settled(10, 6)
    opinions = Opinions(cluster)
    excuse_all(cluster, 120.0)
    for index in (0, 1, 2, 3):
        cluster.hosts[4].refuses.add(index)
    cluster.run(60.0)
    cluster.hosts[4].refuses.clear()
    cluster.settle(15.0)
    assert not [death for death in opinions.false_deaths() if death.run.node != cluster.hosts[4].disk.node]


@pytest.mark.full
def test_who_leaves_is_never_reported_dead() -> None:
    cluster = settled(11, 20)
    opinions = Opinions(cluster)
    for host in cluster.hosts[5:15]:
        cluster.leave(host)
        cluster.run(1.0)
    cluster.run(25.0)  # longer than a suspicion may last
    assert opinions.deaths() == [], opinions.told(opinions.deaths())
    assert all(cluster.everyone_holds(host, "left", None) for host in cluster.hosts[5:15])


def test_leaving_is_acknowledged_within_the_time_for_it_also_with_losses() -> None:
    cluster = settled(12, 10)
    cluster.network.weather.loss = 0.2
    host = cluster.hosts[4]
    process = process_of(host)
    cluster.leave(host)
    cluster.wait_for(lambda: process.departed is not None, cluster.profile.leave_timeout + 0.5)
    assert process.departed is not None
    assert process.departed.acknowledged >= 3


def test_who_leaves_is_heard_over_links_where_datagrams_are_blocked() -> None:
    cluster = settled(16, 8)
    host = cluster.hosts[4]
    process = process_of(host)
    cut_off(cluster, 4, kinds=frozenset(("udp",)))
    cluster.leave(host)
    cluster.wait_for(lambda: process.departed is not None, 1.0)
    assert process.departed is not None
    assert process.departed.acknowledged >= 3


@pytest.mark.full
def test_all_but_a_few_leave_and_start_again_at_once() -> None:
    cluster = settled(13, 155 if IS_FULL_SIZE else 40)
    for host in cluster.hosts[5:]:
        cluster.leave(host)
    cluster.run(cluster.profile.leave_timeout + 0.5)
    for host in cluster.hosts[5:]:
        if host.process is None:
            cluster.start(host)
    cluster.settle(10.0)


@pytest.mark.full
def test_a_daemon_that_was_told_to_stop_says_so_and_is_unsupervised_at_once() -> None:
    cluster = settled(14, 16)
    host = cluster.hosts[3]
    process_of(host).tell(SetSelf(flags_on=RESTARTING))

    def everyone_has_heard() -> bool:
        members = [each.process.gossip.member(host.disk.node) for each in cluster.hosts if each.process is not None]
        return all(member is not None and member.flags & RESTARTING for member in members)

    cluster.wait_for(everyone_has_heard, 2.0)


# --- not dead ---------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_stall_of_two_and_a_half_seconds_buries_nobody() -> None:
    cluster = settled(15, 16)
    opinions = Opinions(cluster)
    for host in cluster.hosts:
        cluster.pause(host, 2.5)
        cluster.run(4.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_a_node_that_slept_for_a_minute_accuses_nobody_and_is_back_soon() -> None:
    cluster = settled(16, 16)
    opinions, sleeper = Opinions(cluster), cluster.hosts[5]
    node, process = sleeper.disk.node, process_of(sleeper)
    assert cluster.checks is not None
    cluster.checks.excuse((5,), cluster.now + 90.0)
    cluster.pause(sleeper, 60.0)
    cluster.run(60.0)
    cluster.settle(15.0)
    cluster.run(20.0)
    others = [death for death in opinions.deaths() if death.run.node != node]
    assert others == [], opinions.told(others)
    assert not [each for each in opinions.all if each.observer is process and each.state in ("suspect", "dead")]


@pytest.mark.full
def test_a_suspended_host_accuses_nobody_and_is_back_soon() -> None:
    cluster = settled(17, 16)
    opinions, sleeper = Opinions(cluster), cluster.hosts[5]
    node = sleeper.disk.node
    assert cluster.checks is not None
    cluster.checks.excuse((5,), cluster.now + 150.0)
    cluster.suspend(sleeper, 120.0)
    cluster.run(120.0)
    cluster.settle(15.0)
    cluster.run(20.0)
    others = [death for death in opinions.deaths() if death.run.node != node]
    assert others == [], opinions.told(others)


@pytest.mark.full
def test_a_host_that_cannot_send_accuses_nobody_and_is_known_to_be_gone() -> None:
    cluster = settled(18, 12)
    opinions, host = Opinions(cluster), cluster.hosts[4]
    process = process_of(host)
    assert cluster.checks is not None
    cluster.checks.excuse((4,), cluster.now + 60.0)
    host.cannot_send = True
    cluster.run(15.0)
    assert process.gossip.health > 0
    assert not [each for each in opinions.all if each.observer is process and each.state in ("suspect", "dead")]
    assert cluster.everyone_holds(host, "dead", "suspect")
    host.cannot_send = False
    cluster.settle(15.0)


@pytest.mark.full
def test_a_host_that_cannot_send_buries_nobody_by_the_word_of_others() -> None:
    """The host receives a suspicion. By the time that is refuted, the others consider it dead and send it nothing."""
    cluster = settled(18, 12)
    opinions, host = Opinions(cluster), cluster.hosts[4]
    assert cluster.checks is not None
    cluster.checks.excuse((4, 6), cluster.now + 60.0)
    host.cannot_send = True
    cluster.run(2.0)
    cluster.suspend(cluster.hosts[6], 1.7)
    cluster.run(15.0)
    deaths = [each for each in opinions.deaths() if each.observer is process_of(host)]
    assert deaths == [], opinions.told(deaths)


@pytest.mark.full
def test_a_node_that_hears_nothing_but_can_send_does_not_bury_the_others() -> None:
    cluster = settled(19, 12)
    opinions, node = Opinions(cluster), cluster.hosts[4].disk.node
    assert cluster.checks is not None
    cluster.checks.excuse((4,), cluster.now + 120.0)
    deaf = Partition(at=0.0, sources=frozenset(set(range(12)) - {4}), targets=frozenset((4,)), is_one_way=True)
    process = process_of(cluster.hosts[4])
    deaf.begin(cluster)
    cluster.run(90.0)  # several times what a suspicion may last
    assert process.gossip.is_isolated
    deaf.end(cluster)
    accused = [each for each in opinions.all if each.observer is process and each.state in ("suspect", "dead")]
    assert accused == [], opinions.told(accused)
    others = [death for death in opinions.deaths() if death.run.node != node]
    assert others == [], opinions.told(others)
    cluster.settle(15.0)
    assert not process.gossip.is_isolated


@pytest.mark.full
def test_a_node_that_is_heard_and_hears_nobody_is_doubted_and_not_buried() -> None:
    """The node cannot refute an accusation that never arrives, so its peers vouch for it."""
    cluster = settled(52, 12)
    opinions, host = Opinions(cluster), cluster.hosts[4]
    deaf = Partition(at=0.0, sources=frozenset(set(range(12)) - {4}), targets=frozenset((4,)), is_one_way=True)
    deaf.begin(cluster)
    for number in range(100):
        process_of(host).set_own({"r/0": str(number).encode()})  # it keeps sending, because it has changes to publish
        cluster.run(0.3)
    assert opinions.of(host.disk.node, "suspect")
    assert opinions.of(host.disk.node, "dead") == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_whoever_is_doubted_for_long_hears_so_in_all_that_is_sent_to_it() -> None:
    """The repeated accusation must not count as a rumour that never dies out."""
    cluster = settled(54, 5)
    excuse_all(cluster, 60.0)
    Partition(at=0.0, sources=frozenset(range(4)), targets=frozenset((4,)), is_one_way=True).begin(cluster)
    for number in range(400):
        process_of(cluster.hosts[4]).set_own({"r/0": str(number).encode()})
        cluster.run(0.1)


@pytest.mark.full
def test_a_machine_that_stood_still_accuses_nobody_when_it_goes_on() -> None:
    """As with a paused virtual machine, inbound packets and probe replies are lost while the clock runs on."""
    cluster = settled(53, 16)
    opinions = Opinions(cluster)
    for index in range(16):
        cut = cut_off(cluster, index)
        frozen = process_of(cluster.hosts[index])
        asked = frozen.gossip.counters()["probes"]
        cluster.wait_for(lambda: frozen.gossip.counters()["probes"] > asked, 5.0)  # noqa: B023
        cluster.run(0.25)  # indirect probes have gone out too
        cluster.pause(cluster.hosts[index], 2.0)
        cluster.run(1.7)
        cut.end(cluster)
        opinions.all.clear()
        cluster.run(1.2)
        accused = [each for each in opinions.all if each.observer is frozen and each.state in ("suspect", "dead")]
        assert accused == [], opinions.told(accused)
        cluster.run(4.0)


@pytest.mark.parametrize("kind", ["udp", "tcp"])
@pytest.mark.full
def test_a_node_that_only_one_protocol_reaches_is_not_thought_dead(kind: str) -> None:
    cluster = settled(20, 10)
    opinions = Opinions(cluster)
    cut_off(cluster, 3, kinds=frozenset((kind,)))
    cluster.run(150.0)  # twice the idle timeout of a link
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_whom_only_links_reach_hears_over_them_at_once_that_it_was_wrong() -> None:
    """A refutation returns on the path that the accusation took."""
    cluster = settled(55, 12)
    opinions, accuser = Opinions(cluster), cluster.hosts[4]
    cut_off(cluster, 4, kinds=frozenset(("udp",)))
    for accused in cluster.hosts[5:9]:
        both = Partition(at=0.0, sources=frozenset((4,)), targets=frozenset((accused.index,)))
        both.begin(cluster)
        cluster.wait_for(lambda host=accused: cluster.state(accuser, host) == "suspect", 60.0)  # type: ignore[misc]
        both.end(cluster)
        cluster.wait_for(lambda host=accused: cluster.state(accuser, host) == "alive", 3.0)  # type: ignore[misc]
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_of_three_nodes_two_that_cannot_reach_each_other_are_alive_through_the_third() -> None:
    cluster = settled(21, 3)
    opinions = Opinions(cluster)
    Partition(at=0.0, sources=frozenset((0,)), targets=frozenset((1,))).begin(cluster)
    cluster.run(900.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_losses_starved_and_stalled_nodes_together_bury_nobody() -> None:
    cluster = settled(22, 50)
    opinions, chance = Opinions(cluster), cluster.stream("stalls")
    cluster.network.weather.loss = 0.03
    for host in cluster.hosts[:5]:
        Starve(at=0.0, seconds=60.0, host=host.index).begin(cluster)
    for _ in range(20):
        cluster.pause(chance.choice(cluster.hosts[5:10]), chance.uniform(0.5, 2.5))
        cluster.run(3.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_a_hundred_nodes_that_lose_one_packet_in_a_hundred_bury_nobody() -> None:
    cluster = settled(23, 100)
    opinions = Opinions(cluster)
    cluster.network.weather.loss = 0.01
    cluster.run(30.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_half_of_all_packets_lost_for_a_minute_buries_nobody() -> None:
    cluster = settled(24, 16)
    opinions = Opinions(cluster)
    cluster.network.weather.loss = 0.4
    cluster.run(60.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_steps_that_hold_the_loop_for_25_ms_bury_nobody() -> None:
    cluster = settled(25, 1000 if IS_FULL_SIZE else 30)
    opinions, chance = Opinions(cluster), cluster.stream("stalls")

    def stall(host: Host) -> None:
        process_of(host).pause(0.025)
        cluster.timeline.after(chance.expovariate(2.0), stall, host)

    for host in cluster.hosts:
        stall(host)
    cluster.run(60.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_a_path_that_swallows_large_datagrams_buries_nobody_and_keeps_no_record_from_anybody() -> None:
    cluster = settled(60, 16)
    opinions = Opinions(cluster)
    SmallMtu(at=0.0, payload_bytes=400).begin(cluster)
    for host in cluster.hosts:
        process_of(host).set_own({"r/0": host.name.encode().ljust(500, b".")})
    cluster.settle(30.0)
    cluster.run(30.0)
    assert cluster.network.packet_bytes_max > 400
    assert opinions.deaths() == [], opinions.told(opinions.deaths())


@pytest.mark.full
def test_source_ports_that_a_router_rewrites_make_nobody_suspect() -> None:
    cluster = settled(26, 8)
    opinions, host = Opinions(cluster), cluster.hosts[3]
    cluster.network.detach(host)
    host.seen_at = Address("192.0.2.1", 40_000)
    cluster.network.attach(host)
    cluster.run(600.0 if IS_FULL_SIZE else 150.0)
    assert [each for each in opinions.all if each.state != "alive"] == [], opinions.told(opinions.all)


@pytest.mark.full
def test_a_tenth_of_the_nodes_leaving_the_network_at_once_does_not_make_the_rest_doubt_each_other() -> None:
    cluster = settled(27, 40)
    opinions = Opinions(cluster)
    gone = {host.disk.node for host in cluster.hosts[:4]}
    excuse_all(cluster, 120.0)
    cut_off(cluster, 0, 1, 2, 3)
    cluster.run(30.0)
    wrong = [d for d in opinions.deaths() if d.run.node not in gone and d.observer.run.node not in gone]
    assert wrong == [], opinions.told(wrong)


# --- partitions -------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("seconds", gate_runs_only([1.0, 5.0, 20.0, 600.0 if IS_FULL_SIZE else 100.0], 1.0, 20.0))
@pytest.mark.parametrize("side", [(0,), (0, 1, 2), (4, 5, 6, 7)])
def test_a_healed_partition_becomes_one_view_by_itself(seconds: float, side: tuple[int, ...]) -> None:
    cluster = settled(28, 8)
    excuse_all(cluster, seconds + 60.0)
    cut = cut_off(cluster, *side)
    cluster.run(seconds)
    cut.end(cluster)
    cluster.settle(15.0)


@pytest.mark.parametrize(("size", "part"), [(4, 2), (5, 2), (6, 3), (20, 10)])
@pytest.mark.full
def test_two_sides_of_a_cut_hold_each_other_dead_within_seconds(size: int, part: int) -> None:
    cluster = settled(57, size)
    excuse_all(cluster, 90.0)
    cut = cut_off(cluster, *range(part))
    one, other = cluster.hosts[:part], cluster.hosts[part:]
    cluster.wait_for(
        lambda: all(cluster.state(a, b) == cluster.state(b, a) == "dead" for a in one for b in other), 10.0
    )
    cut.end(cluster)
    cluster.settle(15.0)


@pytest.mark.full
def test_a_large_cluster_cut_in_half_becomes_one_view() -> None:
    cluster = settled(29, 40)
    excuse_all(cluster, 180.0)
    cut = cut_off(cluster, *range(20))
    cluster.run(25.0)  # each side considers the other dead
    cut.end(cluster)
    cluster.settle(15.0)


@pytest.mark.full
def test_a_one_way_partition_that_heals_becomes_one_view() -> None:
    cluster = settled(30, 10)
    excuse_all(cluster, 180.0)
    cut = cut_off(cluster, 0, 1, 2, is_one_way=True)
    cluster.run(60.0)
    cut.end(cluster)
    cluster.settle(15.0)


@pytest.mark.full
def test_nodes_find_each_other_again_after_their_tombstones_are_over() -> None:
    cluster = settled(31, 6, Profile(tombstone=20.0), has_registry=False)
    excuse_all(cluster, 240.0)
    cut = cut_off(cluster, 0, 1, 2)
    cluster.run(120.0)
    cut.end(cluster)
    cluster.settle(15.0)


# --- records ----------------------------------------------------------------------------------------------------------


def _everyone_has(cluster: Cluster, of: Host, key: str, value: bytes | None) -> bool:
    return all(
        host.process.gossip.record(of.disk.node).get(key) == value for host in cluster.hosts if host.process is not None
    )


@pytest.mark.parametrize("size", [100, 8000])
@pytest.mark.full
def test_a_changed_record_is_everywhere_within_two_seconds(size: int) -> None:
    cluster = settled(32, 40)
    host = cluster.hosts[9]
    process_of(host).set_own({"r/0": b"x" * size})
    cluster.wait_for(lambda: _everyone_has(cluster, host, "r/0", b"x" * size), 2.0)


@pytest.mark.full
def test_a_changed_record_is_at_the_leader_at_once() -> None:
    cluster = settled(33, 20)
    host = cluster.hosts[9]
    process_of(host).set_own({"r/0": b"x" * 8000})
    cluster.wait_for(lambda: process_of(cluster.hosts[0]).gossip.record(host.disk.node).get("r/0") == b"x" * 8000, 0.1)


def test_a_deleted_key_stays_deleted_at_a_node_that_was_away_past_its_tombstone() -> None:
    cluster = settled(34, 6, Profile(record_tombstone=30.0))
    host = cluster.hosts[1]
    process_of(host).set_own({"r/0": b"old"})
    cluster.settle(5.0)
    excuse_all(cluster, 900.0)
    cut = cut_off(cluster, 5)
    process_of(host).set_own({"r/0": None})
    cluster.run(100.0)
    process_of(host).set_own({"r/1": b"new"})
    cluster.run(5.0)
    cut.end(cluster)
    cluster.settle(15.0)
    assert "r/0" not in process_of(cluster.hosts[5]).gossip.record(host.disk.node)


@pytest.mark.full
def test_a_dead_node_is_known_until_it_is_let_go_and_then_nowhere_any_more() -> None:
    """Nodes that have forgotten a dead node must not learn of it again from others."""
    cluster = settled(35, 6, Profile(tombstone=30.0))
    host, record = cluster.hosts[4], dict(process_of(cluster.hosts[4]).gossip.record(cluster.hosts[4].disk.node))
    cluster.power_off(host)
    cluster.run(20.0)
    cluster.start(cluster.add_host())
    cluster.run(15.0)
    opinions = Opinions(cluster)
    cluster.run(120.0)
    assert opinions.of(host.disk.node, "alive", "suspect", "dead") == [], opinions.told(opinions.all)
    assert all(dict(process.gossip.record(host.disk.node)) == record for process in cluster.processes())
    cluster.expel(host.disk.node)
    cluster.run(20.0)
    assert all(process.gossip.member(host.disk.node) is None for process in cluster.processes())
    assert all(dict(process.gossip.record(host.disk.node)) == {} for process in cluster.processes())


@pytest.mark.full
def test_nodes_that_come_and_go_leave_nothing_behind() -> None:
    cluster = settled(36, 5, Profile(tombstone=20.0))
    for _ in range(1000 if IS_FULL_SIZE else 100):
        host = cluster.add_host()
        cluster.start(host)
        cluster.run(1.5)
        cluster.leave(host)
        cluster.run(1.5)
        cluster.expel(host.disk.node)
    cluster.run(60.0)
    for process in cluster.processes():
        assert len(process.gossip.members()) == 5
        assert process.gossip.counters()["rumours"] == 0


@pytest.mark.full
def test_a_node_that_joins_many_large_records_has_them_all_soon() -> None:
    cluster = Cluster(37, 1000 if IS_FULL_SIZE else 40, checks=None if IS_FULL_SIZE else Checks())
    cluster.first_record = lambda host: {"r/0": host.name.encode().ljust(8000, b".")}  # type: ignore[method-assign]
    cluster.start_acquainted()
    cluster.run(1.0)
    others = [host.disk.node for host in cluster.hosts]
    joiner = cluster.start(cluster.add_host())
    cluster.wait_for(lambda: all(joiner.gossip.record(node) for node in others), 2.0, look=0.1)
    cluster.settle(10.0)


@pytest.mark.full
def test_no_packet_is_too_large_in_a_cluster_with_a_large_table() -> None:
    cluster = settled(38, 70)
    for host in cluster.hosts[:50]:
        process_of(host).set_own({"r/0": b"x" * 500})
    excuse_all(cluster, 60.0)
    cluster.run(10.0)
    assert cluster.network.packet_bytes_max <= cluster.profile.packet_bytes_max


# --- identity ---------------------------------------------------------------------------------------------------------


def test_two_live_runs_of_one_node_are_both_flagged_within_five_seconds() -> None:
    cluster = settled(39, 6)
    excuse_all(cluster, 60.0)
    original = cluster.hosts[3]
    clone = cluster.clone(original)
    assert clone.disk.epoch == original.disk.epoch

    def both_are_flagged() -> bool:
        return all(process_of(host).gossip.own.flags & DUPLICATE for host in (original, clone))

    cluster.wait_for(both_are_flagged, 5.0)


@pytest.mark.full
def test_two_hosts_with_one_address_are_both_flagged_and_nobody_else_is_suspected() -> None:
    """Each packet or connection reaches one of the two hosts at random."""
    cluster = settled(56, 8)
    opinions, host, twin = Opinions(cluster), cluster.hosts[5], cluster.add_host()
    cluster.network.detach(twin)
    twin.address = twin.seen_at = host.address
    cluster.network.attach(twin)
    cluster.start(twin)
    pair = {host.disk.node, twin.disk.node}
    others = [process_of(each) for each in cluster.hosts if each not in (host, twin)]

    def all_others_have_flagged_both() -> bool:
        members = [process.gossip.member(node) for process in others for node in pair]
        return all(member is not None and member.flags & DUPLICATE for member in members)

    cluster.wait_for(all_others_have_flagged_both, 60.0)
    cluster.run(120.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())
    wrong = [each for each in opinions.all if each.state == "suspect" and each.run.node not in pair]
    assert wrong == [], opinions.told(wrong)
    for process in others:
        assert [warned.code for warned in process.warnings].count("duplicate_address") == 1


def test_a_host_whose_disk_was_wiped_is_no_twin_of_its_former_self() -> None:
    cluster = settled(58, 8, has_registry=False)
    former = cluster.hosts[5].disk.node
    cluster.wipe(cluster.hosts[5])
    cluster.start(cluster.hosts[5])
    deaths = Opinions(cluster)
    cluster.wait_for(lambda: len({each.observer for each in deaths.of(former, "dead")}) >= 8, 30.0)
    assert not any(process.warnings for process in cluster.processes())


def test_a_node_that_was_let_go_and_starts_again_at_once_is_not_seen_for_a_moment() -> None:
    """The leave grace period covers only the run that was already known."""
    cluster = settled(59, 6)
    host = cluster.hosts[3]
    opinions = Opinions(cluster)
    cluster.expel(host.disk.node, may_rejoin=False)
    cluster.leave(host)
    cluster.run(4.0)
    assert cluster.everyone_holds(host, "left")
    former = host.disk.epoch
    cluster.start(host)
    cluster.run(10.0)
    assert {each.run.epoch for each in opinions.of(host.disk.node, "alive", "left")} == {former}


def test_a_removed_node_is_refused_even_by_nodes_that_never_saw_its_removal() -> None:
    """A restarted node and a new node have only the removed node's certificate to go by."""
    cluster = settled(60, 4, checks=None)
    removed, restarted = cluster.hosts[3], cluster.hosts[1]
    cluster.expel(removed.disk.node, may_rejoin=False)
    cluster.run(8.0)
    assert cluster.everyone_holds(removed, None)
    cluster.kill(restarted)
    cluster.start(restarted)
    cluster.start(cluster.add_host())
    cluster.kill(removed)
    cluster.start(removed, seeds=tuple(host.address for host in cluster.hosts))
    cluster.run(10.0)
    assert cluster.everyone_holds(removed, None)
    assert not process_of(removed).links


def test_an_expelled_node_is_unknown_until_it_is_admitted_again_and_only_its_own_epoch_counts() -> None:
    cluster = settled(40, 6)
    host = cluster.hosts[3]
    node, epoch = host.disk.node, host.disk.epoch
    cluster.kill(host)
    cluster.expel(node)
    cluster.run(10.0)
    assert all(process.gossip.member(node) is None for process in cluster.processes())
    cluster.start(host)
    cluster.settle(10.0)
    member = process_of(cluster.hosts[0]).gossip.member(node)
    assert member is not None
    assert member.run.epoch == epoch + 1


@pytest.mark.full
def test_a_node_that_was_off_during_a_whole_key_rotation_reads_and_is_read() -> None:
    cluster = settled(41, 6)
    away = cluster.hosts[4]
    cluster.kill(away)
    cluster.run(5.0)
    for ring in cluster.rotation():
        cluster.set_ring(ring, cluster.hosts[0])
        cluster.run(20.0)
    assert away.disk.ring.version == 1
    cluster.start(away)
    cluster.settle(15.0)
    assert away.disk.ring == cluster.ring


@pytest.mark.full
def test_a_key_rotation_goes_unnoticed_also_by_nodes_that_are_cut_off_meanwhile() -> None:
    cluster = settled(42, 12)
    excuse_all(cluster, 300.0)
    cut = cut_off(cluster, 8, 9, 10, 11)
    for ring in cluster.rotation():
        cluster.set_ring(ring, cluster.hosts[0])
        cluster.run(20.0)
    cut.end(cluster)
    cluster.settle(15.0)
    assert {host.disk.ring.version for host in cluster.hosts} == {4}


# --- hostile packets --------------------------------------------------------------------------------------------------


def _captured(cluster: Cluster, seconds: float) -> list[Captured]:
    cluster.network.capture(True)
    cluster.run(seconds)
    assert cluster.network.captured is not None
    packets = list(cluster.network.captured)
    cluster.network.capture(False)
    return packets


@pytest.mark.full
def test_a_replayed_capture_changes_nothing() -> None:
    cluster = settled(43, 8)
    packets = _captured(cluster, 60.0)
    cluster.run(300.0)
    before = [_table(process) for process in cluster.processes()]
    for packet in packets:
        cluster.network.inject(packet.source, packet.target, packet.data)
    assert [_table(process) for process in cluster.processes()] == before


@pytest.mark.full
def test_what_was_sent_before_a_host_slept_is_a_recording_when_it_wakes() -> None:
    """The sender's clock has stopped, but an old packet must not look fresh to a new daemon."""
    faults = (
        Suspend(at=11.9, seconds=41.6, host=3),
        Kill(at=15.5, seconds=18.8, host=4),
        Replay(at=30.0, seconds=90.0, per_second=47.6),
    )
    assert play(Plan(30674, 5, faults)).broken == ""


def _table(process: Process) -> list[tuple[object, ...]]:
    return [(m.run, m.state, m.incarnation, m.version) for _, m in sorted(process.gossip.members().items())]


@pytest.mark.full
def test_a_recording_neither_raises_the_dead_nor_buries_who_restarted() -> None:
    cluster = settled(44, 8)
    packets = _captured(cluster, 30.0)
    dead, restarted = cluster.hosts[2], cluster.hosts[5]
    cluster.power_off(dead)
    cluster.kill(restarted)
    cluster.run(10.0)
    cluster.start(restarted)
    cluster.wait_for(lambda: cluster.everyone_holds(dead, "dead"), 30.0)
    cluster.settle(15.0)
    cluster.run(600.0)
    opinions = Opinions(cluster)
    for packet in packets:
        cluster.network.inject(packet.source, packet.target, packet.data)
        cluster.run(0.01)
    cluster.run(10.0)
    assert opinions.all == [], opinions.told(opinions.all)


def test_packets_of_a_dead_node_that_are_sent_on_to_others_do_not_vouch_for_it() -> None:
    """Otherwise, forwarding captured packets to other nodes could keep a dead node alive."""
    cluster = settled(45, 8)
    cluster.network.capture(True)
    cluster.run(5.0)
    host = cluster.hosts[2]
    cluster.power_off(host)
    assert cluster.network.captured is not None
    packets = [packet for packet in cluster.network.captured if packet.source == host.address]
    for packet in packets:
        for other in cluster.hosts:
            if other.is_live and other.address != packet.target:
                taken = process_of(other).gate.open(packet.data, packet.source, process_of(other).uptime)
                assert taken == Opened(), f"{other.name} takes a packet that was for {packet.target}"


def test_an_accusation_at_the_highest_incarnation_is_not_believed() -> None:
    cluster = settled(46, 5)
    victim, liar = cluster.hosts[1], process_of(cluster.hosts[4])
    opinions = Opinions(cluster)
    for message in (
        Suspect(node=victim.disk.node, epoch=1, incarnation=2**64 - 1, cause="timeout", reporter=liar.run.node),
        Dead(node=victim.disk.node, epoch=1, incarnation=2**64 - 1, cause="silent", reporter=liar.run.node),
    ):
        for host in cluster.hosts[:4]:
            cluster.network.send(liar.host, host.address, liar.gate.seal((message,), host.disk.node))
    cluster.run(20.0)
    assert opinions.deaths() == [], opinions.told(opinions.deaths())
    cluster.settle(5.0)


def test_a_stale_suspicion_does_not_kill_a_node_that_answers() -> None:
    cluster = settled(47, 5)
    victim, accuser = cluster.hosts[1], process_of(cluster.hosts[4])
    stale = Suspect(node=victim.disk.node, epoch=1, incarnation=0, cause="timeout", reporter=accuser.run.node)
    for _ in range(20):
        cluster.network.send(accuser.host, victim.address, accuser.gate.seal((stale,), victim.disk.node))
        cluster.run(0.5)
    assert cluster.everyone_holds(victim, "alive", "suspect")
    cluster.settle(10.0)


def test_a_word_of_death_about_a_lower_incarnation_is_not_believed() -> None:
    cluster = settled(54, 5)
    victim, liar = cluster.hosts[1], process_of(cluster.hosts[4])
    process_of(victim).tell(SetSelf(flags_on=RESTARTING))
    cluster.settle(5.0)
    opinions = Opinions(cluster)
    assert process_of(victim).gossip.own.incarnation > 0
    stale = Dead(node=victim.disk.node, epoch=1, incarnation=0, cause="silent", reporter=liar.run.node)
    for host in (cluster.hosts[0], cluster.hosts[2], cluster.hosts[3]):
        cluster.network.send(liar.host, host.address, liar.gate.seal((stale,), host.disk.node))
    cluster.run(10.0)
    assert opinions.all == [], opinions.told(opinions.all)


def test_garbage_from_anywhere_gets_no_answer() -> None:
    cluster = settled(48, 3)
    chance, process = cluster.stream("garbage"), process_of(cluster.hosts[1])
    for size in range(0, 1400, 7):
        opened = process.gate.open(chance.randbytes(size), Address("203.0.113.9", 9), process.uptime)
        assert opened == Opened()


def test_packets_of_a_foreign_cluster_change_nothing_and_get_no_answer() -> None:
    here, there = settled(49, 3), settled(50, 3)
    captured = _captured(there, 10.0)
    process = process_of(here.hosts[1])
    assert captured
    for packet in captured:
        assert process.gate.open(packet.data, packet.source, process.uptime).received == ()
        assert process.gate.open(packet.data, packet.source, process.uptime).replies == ()


# --- costs ------------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_an_idle_node_sends_little() -> None:
    cluster = settled(51, 50)
    cluster.run(20.0)
    before = [host.bytes_sent for host in cluster.hosts]
    cluster.run(20.0)
    spent = [(host.bytes_sent - was) / 20.0 for host, was in zip(cluster.hosts, before, strict=True)]
    assert sum(spent) / len(spent) <= 700.0


# --- the simulator itself -------------------------------------------------------------------------------------------


@pytest.mark.full
def test_the_same_seed_tells_the_same_story_under_any_hash_seed() -> None:
    code = (
        "from tests.sim.scenarios import draw, play; from hashlib import sha256; p = draw(3); o = play(p);"
        "print(o.broken[:200], sha256(repr(list(o.cluster.story)).encode()).hexdigest())"
    )
    told = {
        subprocess.run(
            [sys.executable, "-c", code],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=300,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(told) == 1, told


@pytest.mark.full
def test_where_neighbours_are_probed_no_host_is_off_for_more_than_four_rounds_before_it_is_suspected() -> None:
    """With random probing alone, one host in thirty took 2.7 s in a cluster of 1,000."""
    cluster = settled(28, 12, Profile(neighbour_above=0), checks=None)
    for host in cluster.hosts * 4:
        opinions, began = Opinions(cluster), cluster.now
        cluster.power_off(host)
        cluster.run(3 * 0.44 + 0.4)
        assert opinions.of(host.disk.node, "suspect", since=began)
        cluster.change_listeners.clear()
        cluster.start(host)
        cluster.settle(15.0)
        cluster.run(2.0)
