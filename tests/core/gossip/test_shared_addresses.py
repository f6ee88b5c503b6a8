"""Two live members at one address are flagged and not accused, and blocked UDP is bypassed."""

from random import Random

from gpulayer.core.gossip.address_conflicts import AddressConflicts
from gpulayer.core.gossip.broadcast import RumourQueue
from gpulayer.core.gossip.effects import Outbox
from gpulayer.core.gossip.members import Members
from gpulayer.core.gossip.messages import Alive
from gpulayer.core.gossip.paths import Paths
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.gossip.suspicion import Suspicions
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DUPLICATE, Member, Run


class Group:
    """The view of member `a` at 10.0.0.1. Each other member has claimed the given last byte at time 10."""

    def __init__(self, **hosts):
        profile = Profile()
        self.members = Members(
            Member(run=Run("a", 1, 1), incarnation=0, state="alive", addresses=(Address("10.0.0.1", 7451),)), profile
        )
        for name, host in hosts.items():
            self.members.receive_alive(
                Alive(run=Run(name, 1, 1), incarnation=0, addresses=(Address(f"10.0.0.{host}", 7451),)), 10
            )
        self.outbox = Outbox(
            self.members,
            Suspicions(profile),
            RumourQueue(profile, lambda _: 1),
            profile,
            size_of=lambda _: 1,
            room=100,
            rng=Random(0),
        )
        self.conflicts = AddressConflicts(self.members, self.outbox, profile)

    def hear(self, name, now):
        self.members.heard(name, now)
        self.conflicts.heard(name, now)

    def texts(self):
        return [each.text for each in self.outbox.take()]

    def flagged(self):
        return [name for name, member in self.members.all.items() if member.flags & DUPLICATE]


def test_a_conflict_lasts_from_hearing_both_members_until_one_is_gone():
    group = Group(b=2, c=2)
    group.hear("c", 11)
    assert group.texts() == []
    assert not group.conflicts.excuse("b", 11)
    group.hear("b", 12)
    text = "members b and c both claim the address 10.0.0.2:7451; give each host its own address"
    assert group.texts() == [text, f"address conflict: {text}", f"address conflict: {text}"]
    group.hear("b", 13)
    assert group.texts() == []
    assert group.flagged() == ["b", "c"]
    assert group.conflicts.excuse("b", 70)
    assert not group.conflicts.excuse("b", 71)
    group.members.forget("c")
    group.hear("b", 72)
    assert group.texts() == ["address conflict resolved"]
    assert group.flagged() == []


def test_a_member_at_our_own_address_is_flagged_once_it_cannot_be_our_former_id():
    group = Group(b=1, c=3)
    assert group.conflicts.excuse("c", 27)
    assert group.flagged() == []
    assert group.conflicts.excuse("c", 28)
    assert group.flagged() == ["b"]


def test_our_only_peer_is_not_excused_for_having_our_address():
    group = Group(b=1)
    group.members.heard("b", 11)
    assert not group.conflicts.excuse("b", 12)


def test_three_acks_in_a_row_switch_the_transport():
    group = Group(b=2)
    paths = Paths(group.outbox)
    used = ""
    for transport in "TTUTTTUUTUUU":
        paths.answered("b", 20, by_stream=transport == "T")
        used += "T" if "b" in group.outbox.over_stream else "U"
    assert used == "UUUUUTTTTTTU"


def test_three_members_without_udp_point_to_our_own_firewall():
    group = Group(b=2, c=3, d=4)
    paths = Paths(group.outbox)
    for name in "bbbcccddd":
        paths.answered(name, 20, by_stream=True)
    assert group.texts() == [
        "b is reachable over TCP but not UDP; check for a firewall that blocks UDP to or from it",
        "c is reachable over TCP but not UDP; check for a firewall that blocks UDP to or from it",
        "3 members are reachable over TCP but not UDP; check this host's firewall",
    ]
