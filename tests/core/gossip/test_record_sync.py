"""Test how record changes reach every member, and at what cost."""

from collections.abc import Iterable

import pytest

from gpulayer.core.base import Tick
from gpulayer.core.gossip.messages import (
    Delta,
    GossipEvent,
    LeaveWanted,
    LinkUp,
    Newer,
    Ping,
    Pull,
    Received,
    RecordChanged,
    RecordEntry,
    SendDatagram,
    SetLeader,
    SetOwn,
    SetRegistry,
    SyncBuckets,
)
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from tests.core.gossip.net import Host, Net
from tests.suite import gate_runs_only

KEY = "r/j-abcdefghij.0.1"
# About the size of a replica's record entry.
SMALL = 400
LARGE = 8000


def have(hosts: Iterable[Host], owner: Host, value: bytes) -> bool:
    return all(host.gossip.record(owner.id).get(KEY) == value for host in hosts)


def heard(owner: Host, version: int, *, node: NodeId | None = None, epoch: int = 1) -> GossipEvent:
    """Return `owner`'s announcement of a record version, its own unless `node` is given."""
    newer = Newer(node=node or owner.id, epoch=epoch, gc_version=0, version=version)
    return Received(source=owner.gossip.own.run, messages=(newer,), at=owner.address)


@pytest.mark.parametrize("size", [SMALL, LARGE])
@pytest.mark.parametrize("loss", [0.0, 0.05])
@pytest.mark.parametrize("count", [2, 5, 32])
@pytest.mark.full
def test_a_change_gets_to_everybody_soon(count: int, loss: float, size: int) -> None:
    net = Net(count, loss=loss)
    hosts = net.start(count, settle=10.0)
    for number, owner in enumerate(hosts[:5]):
        value = bytes((number,)) * size
        net.give(owner, SetOwn(values={KEY: value}))
        assert net.run_until(lambda: have(hosts, owner, value), 10.0) < 4.0  # noqa: B023
        net.run(1.0)


@pytest.mark.full
def test_a_change_is_carried_to_each_about_once_and_told_of_in_few_bytes() -> None:
    net = Net(7)
    hosts = net.start(32, settle=30.0)
    before = dict(net.kinds)
    changes = 20
    for number in range(changes):
        net.give(hosts[number], SetOwn(values={KEY: bytes((number,)) * SMALL}))
        net.run(1.0)
    carried = net.kinds["Delta"] - before.get("Delta", 0)
    assert carried < 1.5 * changes * len(hosts)
    assert net.kinds["Newer"] > carried
    assert net.kinds["Alive"] == before["Alive"]


def test_what_is_compared_is_the_table_as_it_is_now() -> None:
    """The cached hashes must be recomputed after a change."""
    net = Net(5, loss=0.05)
    hosts = net.start(6)

    def look() -> None:
        for _ in range(40):
            net.run(0.1)
            for host in net.up():
                copies = host.gossip._record_sync
                found = copies._table()
                copies._digested = (-1, -1)
                assert copies._table() == found

    net.give(hosts[1], SetOwn(values={KEY: b"1" * SMALL}))
    look()
    net.give(hosts[1], SetOwn(values={KEY: None}))
    net.kill(hosts[2])
    net.give(hosts[3], LeaveWanted())
    look()
    net.restart(hosts[2])
    net.power_off(hosts[4])
    look()
    ids = frozenset(host.id for host in hosts[:4])
    for host in net.up():
        net.give(host, SetRegistry(nodes=ids))
    look()


def test_a_sync_repairs_many_records_without_a_link() -> None:
    net = Net(6)
    hosts = net.start(6, settle=10.0)
    behind, value = hosts[-1], b"1" * 2000
    (informed, *_) = (host for host in hosts[1:-1] if host.id not in behind.links)
    net.is_cut = lambda a, b, kind: behind in (a, b)
    for owner in hosts[:-1]:
        net.give(owner, SetOwn(values={KEY: value}))
    net.run_until(lambda: all(have([informed], owner, value) for owner in hosts[:-1]), 2.0)

    net.is_cut = lambda a, b, kind: kind == "stream" or (behind in (a, b) and informed not in (a, b))
    opening = SyncBuckets(seq=1, hashes=informed.gossip._record_sync._table()[1])
    (digests,) = net.give(behind, Received(source=informed.gossip.own.run, messages=(opening,), at=informed.address))
    effects = net.give(informed, Received(source=behind.gossip.own.run, messages=digests.messages, at=behind.address))

    assert {type(effect) for effect in effects} == {SendDatagram}
    assert net.run_until(lambda: all(have([behind], owner, value) for owner in hosts[:-1]), 5.0) < 0.5


def test_records_that_one_peer_has_announced_are_pulled_in_one_datagram() -> None:
    net = Net(6)
    asker, announcer, *owners = net.start(6, settle=10.0)
    news = tuple(Newer(node=owner.id, epoch=1, gc_version=0, version=9) for owner in owners)
    net.give(asker, Received(source=announcer.gossip.own.run, messages=news, at=announcer.address))
    net.now += 0.06

    sent = [effect for effect in net.give(asker, Tick()) if isinstance(effect, SendDatagram)]

    pulls = [sum(isinstance(message, Pull) for message in each.messages) for each in sent]
    assert [count for count in pulls if count] == [len(owners)]


def test_who_leads_has_a_change_at_once() -> None:
    net = Net(3)
    hosts = net.start(16)
    for host in hosts:
        net.give(host, SetLeader(node=hosts[0].id))
    net.run(3.0)
    for number, owner in enumerate(hosts[1:]):
        value = bytes((number,)) * LARGE
        net.give(owner, SetOwn(values={KEY: value}))
        assert net.run_until(lambda: have(hosts[:1], owner, value), 5.0) < 0.1  # noqa: B023


def test_that_a_record_moved_is_asked_for_where_it_was_said_and_passed_on_when_it_is_here() -> None:
    net = Net(4)
    hosts = net.start(3)
    asker, owner = hosts[:2]
    version = owner.gossip.own.version[1]
    net.give(owner, SetOwn(values={KEY: b"1" * LARGE}))
    effects = net.give(asker, heard(owner, version + 1))
    assert not any(isinstance(effect, SendDatagram | RecordChanged) for effect in effects)
    assert net.run_until(lambda: have(hosts, owner, b"1" * LARGE), 5.0) < 2.0
    assert net.kinds["Pull"]
    assert asker.member(owner.id).version == owner.gossip.own.version


def test_how_far_a_record_is_said_to_be_means_nothing_of_strangers_and_other_runs() -> None:
    net = Net(5)
    hosts = net.start(3)
    asker, owner = hosts[:2]
    known = dict(asker.gossip.members())
    for event in (
        heard(owner, 99, node=NodeId("n-00000000000000ff")),
        heard(owner, 99, epoch=2),
        heard(owner, 99, epoch=0),
        heard(owner, 0),
        heard(owner, 99, node=asker.id, epoch=2),
    ):
        net.give(asker, event)
    now = asker.gossip.members()
    assert {node: member.version for node, member in now.items()} == {
        node: member.version for node, member in known.items()
    }


def test_a_record_that_somebody_else_wrote_in_our_name_is_outbid() -> None:
    """Another daemon ran with a copy of our data directory."""
    net = Net(6)
    hosts = net.start(3)
    owner = hosts[1]
    net.give(owner, SetOwn(values={KEY: b"ours"}))
    net.give(owner, heard(hosts[0], 50, node=owner.id))
    assert owner.gossip.own.version > (50, 50)
    net.run(5.0)
    assert have(hosts, owner, b"ours")


def test_it_is_known_which_version_of_a_record_was_announced_and_is_not_here_and_since_when() -> None:
    net = Net(9)
    hosts = net.start(3)
    observer, owner = hosts[:2]
    assert (observer.gossip.announced_version(owner.id), observer.gossip.behind_since(owner.id)) == (0, None)
    net.give(owner, SetOwn(values={KEY: b"1" * LARGE}))
    version = owner.gossip.own.version[1]
    net.is_cut = lambda a, b, kind: True
    began = net.now
    net.give(observer, heard(owner, version))
    net.run(0.01)
    net.give(observer, heard(owner, version))
    assert observer.gossip.announced_version(owner.id) == version
    assert observer.gossip.behind_since(owner.id) == began
    net.is_cut = lambda a, b, kind: False
    assert net.run_until(lambda: have([observer], owner, b"1" * LARGE), 15.0) < 15.0
    assert (observer.gossip.announced_version(owner.id), observer.gossip.behind_since(owner.id)) == (0, None)


def test_a_node_that_is_not_known_or_has_said_nothing_is_not_behind() -> None:
    net = Net(10)
    hosts = net.start(2)
    for node in (hosts[0].id, hosts[1].id, NodeId("n-00000000000000aa")):
        assert (hosts[0].gossip.announced_version(node), hosts[0].gossip.behind_since(node)) == (0, None)


def test_the_record_of_the_run_before_is_stale_from_the_first_link_of_the_next() -> None:
    """A daemon requests its orders seconds before it has detected its GPUs and published a record."""
    net = Net(3)
    host, owner = net.start(2)
    net.give(owner, SetOwn(values={KEY: b"ready"}))
    net.run(1.0)
    assert not host.gossip.is_stale(owner.id)
    net.give(host, LinkUp(run=Run(owner.id, 2, 7), addresses=(owner.address,), is_ours=False))
    assert host.gossip.is_stale(owner.id)


def test_a_copy_of_a_node_does_not_write_into_the_record_of_the_original() -> None:
    """Both use the same version numbers, so copies at one version could differ permanently."""
    net = Net(3)
    host, owner = net.start(2)
    entries = (RecordEntry(key=KEY, version=1, value=b"of the copy"),)
    delta = Delta(node=owner.id, epoch=1, gc_version=0, from_version=0, to_version=1, max_version=1, entries=entries)
    newer = Newer(node=owner.id, epoch=1, gc_version=0, version=8)
    ping = Ping(seq=1, target=host.id, epoch=1, incarnation=0, version=9)
    net.give(owner, SetOwn(values={KEY: b"true"}))
    net.give(host, Received(source=Run(owner.id, 1, owner.gossip.own.run.run_id + 1), messages=(delta, newer, ping)))
    assert not host.gossip.announced_version(owner.id)
    net.run(3.0)
    assert have([host], owner, b"true")


# --- after a crash: a killed daemon's replicas keep serving, and only its record lists them ---------------------------


def led_by_the_first(net: Net, count: int) -> list[Host]:
    hosts = net.start(count)
    for host in hosts:
        net.give(host, SetLeader(node=hosts[0].id))
    net.run(0.5)
    return hosts


@pytest.mark.full
@pytest.mark.parametrize("size", gate_runs_only([SMALL, LARGE], SMALL))
@pytest.mark.parametrize("number", [0, 5], ids=["leader", "follower"])
def test_what_a_daemon_said_just_before_it_was_killed_gets_to_everybody_soon(number: int, size: int) -> None:
    net = Net(3)
    hosts = led_by_the_first(net, 24)
    owner = hosts.pop(number)
    for value in (b"starting", b"r" * size):
        net.give(owner, SetOwn(values={KEY: value}))
        net.run(0.01)
    net.kill(owner)
    assert net.run_until(lambda: have(hosts, owner, b"r" * size), 30.0) < 1.0


def test_who_has_missed_a_change_hears_of_it_with_the_death_of_its_owner() -> None:
    net = Net(3)
    *_, unlucky, owner = hosts = led_by_the_first(net, 4)
    net.is_cut = lambda _, to, kind: to is unlucky
    net.give(owner, SetOwn(values={KEY: b"ready"}))
    net.run(0.3)
    rumour = heard(owner, owner.gossip.own.version[1])
    for host in hosts[:2] * 6:
        net.give(host, rumour)  # often enough that they stop gossiping it
    net.kill(owner)
    net.is_cut = lambda *_: False
    assert net.run_until(lambda: have([unlucky], owner, b"ready"), 30.0) < 1.0


def test_who_asked_an_owner_in_vain_asks_the_next_that_has_its_record() -> None:
    net = Net(3)
    first, *_, asking, owner = led_by_the_first(net, 12)
    net.kill(owner)
    net.run(1.0)
    net.give(asking, heard(owner, 9))
    net.run(2.5)  # its backoff is long by now
    asked = asking.gossip.counters()["pulls"]
    net.give(asking, heard(first, 9, node=owner.id))
    net.run(0.1)
    assert asking.gossip.counters()["pulls"] == asked + 1
