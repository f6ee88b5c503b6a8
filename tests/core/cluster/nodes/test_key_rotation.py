"""Test that the keys of a removed host are replaced and retired."""

from itertools import count

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.cluster.access.credentials import key_id
from gpulayer.core.cluster.commands import CreateCluster, ForgetJobs, FoundTrust, InstallKey, MarkLost, RemoveNode
from gpulayer.core.cluster.nodes.key_rotation import (
    AFTER_REMOVAL_SECONDS,
    OLD_KEY_SECONDS,
    STRAGGLER_SECONDS,
    next_step,
)
from gpulayer.core.membership.key_ring import key_ids, may_send
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.access.trust import Authority, GossipKey
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import Cluster, admit


class Keyed(Cluster):
    def __init__(self, level=1):
        self._serial = count(1)
        authority = Authority(certificate_pem="c", private_key_pem="k")
        super().__init__(CreateCluster(cluster_id="c-1", feature_level=level), *(admit(f"n{n}") for n in range(1, 7)))
        self.do(FoundTrust(authority=authority, key=self.new_key()))

    def new_key(self):
        secret = bytes([next(self._serial)]) * 32
        return GossipKey(id=key_id(secret), secret=secret)

    @property
    def keys(self):
        return key_ids(self.state.key_ring)

    def step(self, seconds, **held):
        """Commit the step that is due after `seconds`, and return its name. Nodes not in `held` have the ring."""
        held = dict.fromkeys(self.state.nodes, self.keys) | {f"n-{name}": keys for name, keys in held.items()}
        command = next_step(self.state, held, self.state.time_utc + seconds, self.new_key)
        if command is not None:
            assert self.do(command, seconds_later=seconds).events
        return command and type(command).__name__


def test_a_removal_replaces_the_key_after_the_goodbye_and_without_the_removed_node():
    cluster = Keyed()
    old = cluster.keys
    cluster.do(RemoveNode(node="n-n2"))
    assert cluster.step(AFTER_REMOVAL_SECONDS - 1) is None
    assert cluster.step(AFTER_REMOVAL_SECONDS) == "InstallKey"
    assert cluster.step(0, n3=old) is None
    assert cluster.step(0, n2=old) == "UseKey"
    assert cluster.step(0, n3=cluster.keys[::-1]) is None
    assert cluster.step(0, n2=old) == "RetireKey"
    assert cluster.step(OLD_KEY_SECONDS) is None
    assert old[0] not in cluster.keys


def test_a_live_node_that_never_takes_the_key_delays_the_retirement_for_a_bounded_time():
    cluster = Keyed()
    old = cluster.keys
    cluster.do(RemoveNode(node="n-n2"))
    assert [cluster.step(STRAGGLER_SECONDS, n3=old) for _ in range(3)] == ["InstallKey", "UseKey", "RetireKey"]


def test_a_manual_rotation_waits_for_every_live_node_and_keeps_the_old_key_for_a_day():
    cluster = Keyed()
    old = cluster.keys
    cluster.do(InstallKey(key=cluster.new_key()))
    assert cluster.step(2 * OLD_KEY_SECONDS, n3=old) is None
    assert [cluster.step(seconds) for seconds in (0, OLD_KEY_SECONDS - 1, OLD_KEY_SECONDS)] == [
        "UseKey",
        None,
        "RetireKey",
    ]


def test_forgetting_a_lost_node_exposes_the_key():
    cluster = Keyed()
    cluster.do(MarkLost(node="n-n2", generation=1, attempts=(), reason=Reason(code="node_lost")))
    assert cluster.state.key_ring.exposed == ()
    cluster.do(ForgetJobs(nodes=("n-n2",)))
    assert cluster.state.key_ring.exposed == cluster.keys


def test_at_level_0_a_removal_leaves_the_ring_alone():
    cluster = Keyed(level=0)
    before = cluster.state.key_ring
    assert cluster.do(RemoveNode(node="n-n2")).state.key_ring == before


def test_no_new_key_counts_as_safe_while_a_removed_node_replicates_the_log():
    cluster = Keyed()
    cluster.state = replace(cluster.state, standbys=frozenset({"n-n2"}))
    cluster.do(RemoveNode(node="n-n2"))
    assert cluster.step(OLD_KEY_SECONDS) is None
    cluster.do(InstallKey(key=cluster.new_key()))
    assert set(cluster.state.key_ring.exposed) == set(cluster.keys)


def test_a_node_that_has_missed_the_removal_gives_out_no_keys():
    cluster = Keyed()
    before = OrderStamp.of(cluster.state)
    after = OrderStamp.of(cluster.do(RemoveNode(node="n-n2")).state)
    cluster.step(AFTER_REMOVAL_SECONDS)
    assert not may_send(cluster.state.key_ring, peer_version=1, is_member=True, registry_as_of=before)
    assert may_send(cluster.state.key_ring, peer_version=1, is_member=True, registry_as_of=after)


@given(st.lists(st.sampled_from(["remove", "rotate", "step", "step"]), max_size=14))
def test_removals_at_any_point_of_any_rotation_end_with_keys_that_no_removed_host_knew(acts):
    cluster, known = Keyed(), set()
    for act in acts:
        if act == "remove" and len(cluster.state.nodes) > 1:
            known.update(cluster.keys)
            cluster.do(RemoveNode(node=max(cluster.state.nodes)))
        elif act == "rotate":
            cluster.do(InstallKey(key=cluster.new_key()))
        else:
            cluster.step(AFTER_REMOVAL_SECONDS)
        assert set(cluster.state.key_ring.exposed) == known.intersection(cluster.keys)
    for _ in range(5):
        cluster.step(AFTER_REMOVAL_SECONDS)
    assert known.isdisjoint(cluster.keys)
