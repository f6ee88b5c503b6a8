"""Test that the packet filter accepts each authentic datagram once, and rejects replays."""

import random
from collections.abc import Iterator
from timeit import timeit

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gpulayer.core.gossip.messages import Message, Nack, Ping, Received
from gpulayer.model.access.trust import GossipKey, KeyRing, Rotation
from gpulayer.model.ids import NodeId, node_id
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.wire.codec import EncodeError
from gpulayer.wire.peer import packet_filter
from gpulayer.wire.peer.datagram import (
    ANSWER,
    CHALLENGE,
    DATAGRAM_BYTES_MAX,
    HEADER_BYTES,
    OVERHEAD,
    RunKeys,
    read_header,
)
from gpulayer.wire.peer.gossip import HEAD_BYTES, size_of
from gpulayer.wire.peer.packet_filter import Opened, PacketFilter
from gpulayer.wire.peer.replay import WINDOW_PACKETS, ReplayWindow
from tests.wording import pin

N1, N2, N3 = (node_id(bytes([number]) * 8) for number in (1, 2, 3))
A1, A2, A3 = (Address(f"10.0.0.{number}", 7451) for number in (1, 2, 3))
KEY, NEWER = (GossipKey(id=number, secret=bytes([number]) * 32) for number in (17, 18))
NOTHING = Opened()


def ring(*keys: GossipKey, rotation: Rotation = "") -> KeyRing:
    return KeyRing(version=1, keys=keys or (KEY,), rotation=rotation)


def gate_of(
    node: NodeId, epoch: int = 1, run_id: int = 1, *, cluster: str = "c-1", keys: KeyRing | None = None
) -> PacketFilter:
    return PacketFilter(Run(node, epoch, run_id), cluster, keys or ring(), bytes([run_id % 256]) * 32)


def said(number: int) -> tuple[Message, ...]:
    return (Nack(seq=number),)


def heard(opened: Opened) -> list[int]:
    return [message.seq for received in opened.received for message in received.messages if isinstance(message, Nack)]


def answer(challenged: PacketFilter, challenge: bytes, at: Address, now: float) -> bytes:
    (reply,) = challenged.open(challenge, at, now).replies
    return reply


def meet(here: PacketFilter, there: PacketFilter, at: Address = A2, now: float = 0.0, own: NodeId = N1) -> Opened:
    """Make `here`, the filter of node `own`, learn the run of `there` through a challenge."""
    (challenge,) = here.open(there.seal((), own), at, now).replies
    return here.open(answer(there, challenge, A1, now), at, now)


@pytest.fixture
def here() -> Iterator[PacketFilter]:
    made = gate_of(N1)
    yield made
    made.check()


# --- unknown runs ---


def test_a_packet_of_an_unknown_run_counts_only_when_it_has_shown_that_it_lives(here: PacketFilter) -> None:
    there = gate_of(N2)
    first = here.open(there.seal(said(1), N1), A2, 0.0)
    assert first.received == ()
    (challenge,) = first.replies
    opened = here.open(answer(there, challenge, A1, 0.001), A2, 0.002)
    assert opened.received == (Received(source=Run(N2, 1, 1), messages=said(1), at=A2),)
    assert heard(here.open(there.seal(said(2), N1), A2, 0.003)) == [2]
    assert here.is_known(Run(N2, 1, 1))


def test_what_came_before_the_answer_is_kept_in_its_order(here: PacketFilter) -> None:
    there = gate_of(N2)
    packets = [there.seal(said(number), N1) for number in range(6)]
    replies = [here.open(packet, A2, 0.0).replies for packet in packets]
    assert [len(each) for each in replies] == [1, 0, 0, 0, 0, 0]
    opened = here.open(answer(there, replies[0][0], A1, 0.0), A2, 0.0)
    assert heard(opened) == [0, 1, 2, 3]
    assert here.counters()["kept_too_many"] == 2


def test_a_run_that_has_nothing_to_say_is_known_by_its_answer_all_the_same(here: PacketFilter) -> None:
    there = gate_of(N2)
    (challenge,) = here.open(there.seal(said(1), N1), A2, 0.0).replies
    opened = here.open(answer(there, challenge, A1, 2.5), A2, 2.5)  # the held packet has expired
    assert [received.messages for received in opened.received] == [()]


def test_a_recording_of_an_old_run_changes_nothing(here: PacketFilter) -> None:
    """A restarted node challenges the replayed run, which is dead and cannot respond."""
    dead = gate_of(N2)
    capture = [dead.seal(said(number), N1) for number in range(100)]
    for number, packet in enumerate(capture):
        opened = here.open(packet, A2, number * 0.01)
        assert opened.received == ()
        assert not here.is_known(Run(N2, 1, 1))


def test_what_was_sent_before_a_long_silence_is_old_when_it_ends(here: PacketFilter) -> None:
    """After a suspension or silence, the sender does not know when it sent each packet."""
    there = gate_of(N2)
    meet(there, gate_of(N3), A3, 0.0, own=N2)
    old = there.seal(said(1), N1)
    (challenge,) = here.open(old, A2, 0.0).replies
    assert heard(here.open(answer(there, challenge, A1, 40.0), A2, 0.0)) == []
    assert heard(here.open(old, A2, 0.1)) == []
    assert heard(here.open(there.seal(said(2), N1), A2, 0.1)) == [2]


def test_an_old_recording_of_a_living_run_is_not_let_in_with_its_answer(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(there, gate_of(N3), A3, 0.0, own=N2)
    old = there.seal(said(1), N1)
    for tenth in range(700):  # it keeps receiving, and so keeps tracking when it sent each packet
        there.open(gate_of(N3, run_id=tenth + 2).seal((), N2), A3, 600.0 + tenth / 10)
    (challenge,) = here.open(old, A2, 0.0).replies
    fresh = there.seal(said(2), N1)
    here.open(fresh, A2, 0.0)
    assert heard(here.open(answer(there, challenge, A1, 670.0), A2, 0.0)) == [2]
    assert heard(here.open(old, A2, 0.1)) == []
    assert here.counters()["replayed"] == 1


def test_what_went_to_the_run_before_is_a_recording_for_its_successor() -> None:
    """The packet was sent just before the challenge response, and would otherwise be accepted within the window."""
    there, restarted = gate_of(N2), gate_of(N1, epoch=2, run_id=9)
    old, late = there.seal(said(1), N1), there.seal(said(2), N1)
    (challenge,) = restarted.open(there.seal(said(3), N1), A2, 1.0).replies
    assert heard(restarted.open(answer(there, challenge, A1, 1.0), A2, 1.0)) == [3]
    assert heard(restarted.open(late, A2, 1.1)) == [2], "overtaken on its way"
    assert heard(restarted.open(old, A2, 2.0)) == []
    assert restarted.counters()["replayed"] == 1


def test_an_answer_that_was_recorded_makes_nobody_known_later(here: PacketFilter) -> None:
    there = gate_of(N2)
    (challenge,) = here.open(there.seal(said(1), N1), A2, 0.0).replies
    capture = answer(there, challenge, A1, 0.0)
    here.open(capture, A2, 0.0)
    here.forget(N2)
    assert here.open(capture, A2, 2 * packet_filter.TOKEN_SECONDS) == NOTHING
    restarted = gate_of(N1, epoch=2, run_id=9)
    assert restarted.open(capture, A2, 0.0) == NOTHING
    assert restarted.counters()["wrong_token"] == 1


def test_an_answer_from_elsewhere_counts_for_nothing(here: PacketFilter) -> None:
    there = gate_of(N2)
    (challenge,) = here.open(there.seal(said(1), N1), A2, 0.0).replies
    assert here.open(answer(there, challenge, A1, 0.0), A3, 0.0) == NOTHING
    assert not here.is_known(Run(N2, 1, 1))


def test_a_challenge_can_be_answered_by_nobody_but_whom_it_asks(here: PacketFilter) -> None:
    there, other = gate_of(N2), gate_of(N3)
    (challenge,) = here.open(there.seal(said(1), N1), A2, 0.0).replies
    assert other.open(challenge, A1, 0.0) == NOTHING


def test_a_packet_for_another_node_is_nothing_here(here: PacketFilter) -> None:
    """Otherwise a captured packet could be shown to other nodes as a sign of life after its sender has died."""
    there = gate_of(N2)
    meet(here, there)
    assert here.open(there.seal(said(1), N3), A2, 0.0) == NOTHING
    assert here.counters()["forged"] == 1


def test_a_packet_that_somebody_else_sent_on_gives_no_address_to_answer_to(here: PacketFilter) -> None:
    there = gate_of(N2)
    caught = there.seal(said(1), N1)
    here.open(caught, A3, 0.0)
    (challenge,) = here.open(there.seal(said(2), N1), A2, 0.2).replies
    opened = here.open(answer(there, challenge, A1, 0.2), A2, 0.2)
    assert [(received.at, received.messages) for received in opened.received] == [(A2, said(2))]


def test_challenges_are_few(here: PacketFilter) -> None:
    there = gate_of(N2)
    replies = [here.open(there.seal((), N1), A2, number / 100).replies for number in range(100)]
    assert sum(map(len, replies)) == 10


def test_a_challenge_of_an_unknown_run_is_answered_but_not_over_and_over(here: PacketFilter) -> None:
    """A replayed challenge must not amplify traffic, and a response is never longer than its challenge."""
    there = gate_of(N2)
    (challenge,) = there.open(here.seal((), N2), A1, 0.0).replies
    replies = [here.open(challenge, A2, number / 100).replies for number in range(20)]
    assert sum(map(len, replies)) == 2
    assert all(len(reply) <= len(challenge) for some in replies for reply in some)


def test_a_challenge_that_was_answered_while_its_run_was_unknown_is_not_answered_again(here: PacketFilter) -> None:
    """The challenge is in no replay window yet, but a replay must get no response."""
    there = gate_of(N2)
    (challenge,) = there.open(here.seal((), N2), A1, 0.0).replies
    assert here.open(challenge, A2, 0.0).replies
    meet(here, there, now=0.2)
    assert here.open(challenge, A3, 0.3) == NOTHING


def test_two_that_do_not_know_each_other_lose_nothing() -> None:
    a, b = gate_of(N1), gate_of(N2)
    way: list[tuple[PacketFilter, Address, bytes]] = [(b, A1, a.seal(said(1), N2)), (a, A2, b.seal(said(2), N1))]
    came: list[int] = []
    while way:
        to, source, packet = way.pop(0)
        opened = to.open(packet, source, 0.0)
        came += heard(opened)
        way += [(a, A2, reply) if to is b else (b, A1, reply) for reply in opened.replies]
    assert sorted(came) == [1, 2]


def test_unknown_runs_take_a_bounded_place(here: PacketFilter) -> None:
    for number in range(2 * packet_filter.UNKNOWN_MAX):
        other = gate_of(node_id((number + 1000).to_bytes(8, "big")))
        here.open(other.seal(said(1), N1), A2, 0.0)
        here.check()
    # The newest runs are kept.
    (challenge,) = here.open(other.seal(said(2), N1), A2, 0.2).replies
    assert heard(here.open(answer(other, challenge, A1, 0.2), A2, 0.2)) == [1, 2]


def test_known_runs_take_a_bounded_place_and_the_most_silent_one_goes(
    here: PacketFilter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packet_filter, "KNOWN_MAX", 3)
    others = [gate_of(node_id(bytes([number + 10]) * 8)) for number in range(4)]
    for number, other in enumerate(others[:3]):
        meet(here, other, now=float(number))
    assert heard(here.open(others[0].seal(said(1), N1), A2, 5.0)) == [1]
    meet(here, others[3], now=6.0)
    assert [here.is_known(Run(node_id(bytes([number + 10]) * 8), 1, 1)) for number in range(4)] == [
        True,
        False,
        True,
        True,
    ]


# --- known runs ---


def test_each_packet_counts_once(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    packets = [there.seal(said(number), N1) for number in range(50)]
    shuffled = random.Random(1).sample(packets * 3, 150)
    came = [number for packet in shuffled for number in heard(here.open(packet, A2, 0.0))]
    assert sorted(came) == list(range(50))
    assert here.counters()["replayed"] == 100


def test_a_forged_packet_leaves_room_for_the_true_one(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    true = there.seal(said(1), N1)
    forged = true[:-1] + bytes([true[-1] ^ 1])
    ahead = true[: HEADER_BYTES - 8] + (2**40).to_bytes(8, "big") + true[HEADER_BYTES:]
    assert here.open(forged, A2, 0.0) == here.open(ahead, A2, 0.0) == NOTHING
    assert heard(here.open(true, A2, 0.0)) == [1]


@given(st.lists(st.integers(1, 3000), max_size=200), st.integers(0, 2000))
@settings(max_examples=300)
def test_the_window_lets_each_counter_through_once_and_none_too_old(counters: list[int], above: int) -> None:
    window = ReplayWindow(above)
    seen: set[int] = set()
    top = above
    for counter in counters:
        is_new = counter > above and counter not in seen and counter > top - WINDOW_PACKETS
        assert window.is_fresh(counter) == is_new
        assert window.accept(counter) == is_new
        assert not window.is_fresh(counter)
        seen.add(counter)
        top = max(top, counter)


def test_a_counter_far_ahead_costs_nothing() -> None:
    window = ReplayWindow(0)
    assert window.accept(2**64 - 1)
    assert not window.accept(1)
    assert window.accept(2**64 - 2)


def test_a_link_makes_a_run_known_and_what_it_sent_before_is_a_recording(here: PacketFilter) -> None:
    there = gate_of(N2)
    before = there.seal(said(1), N1)
    assert here.link_verified(Run(N2, 1, 1), there.datagrams_sent)
    assert here.open(before, A2, 0.0) == NOTHING
    assert heard(here.open(there.seal(said(2), N1), A2, 0.0)) == [2]


def test_a_second_hello_of_a_run_opens_nothing_again(here: PacketFilter) -> None:
    there = gate_of(N2)
    here.link_verified(Run(N2, 1, 1), 0)
    packet = there.seal(said(1), N1)
    here.open(packet, A2, 0.0)
    assert here.link_verified(Run(N2, 1, 1), 0)
    assert here.open(packet, A2, 0.0) == NOTHING


def test_the_next_run_of_a_node_takes_the_place_of_the_old_one(here: PacketFilter) -> None:
    old, new = gate_of(N2), gate_of(N2, epoch=2, run_id=2)
    meet(here, old)
    assert here.open(new.seal(said(1), N1), A2, 0.0).received == ()
    # The new run has not proven that it is live, so the old one still counts.
    assert heard(here.open(old.seal(said(2), N1), A2, 0.0)) == [2]
    meet(here, new, now=1.0)
    assert here.open(old.seal(said(3), N1), A2, 1.0) == NOTHING
    assert here.counters()["old_epoch"] == 1
    assert not here.link_verified(Run(N2, 1, 1), 0)


def test_two_living_runs_with_one_id_and_epoch_are_told(here: PacketFilter) -> None:
    """A cloned data directory: the clone answers the challenge while the original is known."""
    first, copy = gate_of(N2), gate_of(N2, run_id=2)
    meet(here, first)
    opened = meet(here, copy, A3, 1.0)
    assert opened == Opened(duplicate=Run(N2, 1, 2))
    assert here.is_known(Run(N2, 1, 1))
    assert not here.link_verified(Run(N2, 1, 2), 0)
    assert here.open(copy.seal(said(1), N1), A3, 2.0).received == ()


@pytest.mark.parametrize("epoch", [1, 2, 9])
def test_a_living_run_with_our_own_id_is_told_whatever_its_epoch(here: PacketFilter, epoch: int) -> None:
    copy = gate_of(N1, epoch=epoch, run_id=2)
    assert meet(here, copy, A3, 1.0) == Opened(duplicate=Run(N1, epoch, 2))
    assert not here.link_verified(Run(N1, epoch, 2), 0)


def test_a_recording_of_our_own_earlier_run_is_no_duplicate() -> None:
    before = gate_of(N1)
    now = gate_of(N1, epoch=2, run_id=2)
    assert all(now.open(before.seal(said(1), N2), A1, second).duplicate is None for second in range(10))
    assert now.open(now.seal(said(1), N2), A1, 0.0) == NOTHING


# --- allowed senders ---


def test_who_is_not_in_the_registry_is_not_opened(here: PacketFilter) -> None:
    there = gate_of(N2)
    here.set_allowed(frozenset({N1, N3}).__contains__)
    assert here.open(there.seal(said(1), N1), A2, 0.0) == NOTHING
    assert here.counters() == {"sealed": 0, "not_allowed": 1}
    here.set_allowed(None)
    assert here.open(there.seal(said(1), N1), A2, 0.0).replies


def test_who_is_forgotten_must_answer_again(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    here.forget(N2)
    opened = here.open(there.seal(said(1), N1), A2, 1.0)
    assert opened.received == ()
    assert len(opened.replies) == 1


def test_nothing_foreign_is_heeded_or_answered(here: PacketFilter) -> None:
    there = gate_of(N2)
    good = there.seal(said(1), N1)
    channel = RunKeys(KEY, "c-1").cipher(Run(N2, 1, 1)).seal(0, 99, b"\x99\0\0", N1)
    strangers = {
        "forged": gate_of(N2, cluster="c-2").seal(said(1), N1),
        "truncated": good[: OVERHEAD - 1],
        "other_protocol": b"d1:ad2:id20:" + bytes(80),
        "other_version": good[:2] + b"\x02" + good[3:],
        "other_channel": channel[:3] + b"\x02" + channel[4:],
        "oversize": good + bytes(DATAGRAM_BYTES_MAX),
    }
    for reason, packet in strangers.items():
        assert here.open(packet, A2, 0.0) == NOTHING
        assert here.counters()[reason] == 1
    assert here.open(good[:-3], A2, 0.0) == NOTHING
    assert here.open(gate_of(N2, keys=ring(GossipKey(id=KEY.id, secret=bytes(32)))).seal((), N1), A2, 0.0) == NOTHING
    assert here.counters()["sealed"] == 0


@given(st.binary(max_size=200))
@settings(max_examples=300)
def test_unauthenticated_bytes_get_no_answer(data: bytes) -> None:
    here = gate_of(N1)
    good = gate_of(N2).seal(said(1), N1)
    for candidate in (data, good[:HEADER_BYTES] + data, good[: len(data) % HEADER_BYTES] + data):
        if candidate != good:
            opened = here.open(candidate, A2, 0.0)
            assert (opened.received, opened.replies) == ((), ())


def test_a_packet_that_cannot_be_read_is_counted_and_the_next_one_is_heard(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    bad = RunKeys(KEY, "c-1").cipher(Run(N2, 1, 1))
    for number, body in enumerate((b"", b"\x81\x82\x05\x01", b"\xff" * 40), start=100):
        assert here.open(bad.seal(0, number, body, N1), A2, 0.0) == NOTHING
    assert here.open(bad.seal(9, 200, b"", N1), A2, 0.0) == NOTHING
    assert here.open(bad.seal(CHALLENGE, 201, b"short", N1), A2, 0.0).replies == ()
    assert here.open(bad.seal(ANSWER, 202, b"short", N1), A2, 0.0).replies == ()
    assert here.counters()["undecodable"] == 4
    assert here.counters()["unknown_kind"] == 1
    assert heard(here.open(there.seal(said(7), N1), A2, 0.0)) == [7]


def test_messages_of_a_later_version_are_passed_over_and_counted(here: PacketFilter) -> None:
    meet(here, gate_of(N2))
    later = RunKeys(KEY, "c-1").cipher(Run(N2, 1, 1)).seal(0, 100, b"\x82\x81\x18\x63\x82\x04\x05", N1)
    assert heard(here.open(later, A2, 0.0)) == [5]
    assert here.counters()["unknown_messages"] == 1


# --- keys -------------------------------------------------------------------------------------------------------


def test_a_key_that_is_being_installed_opens_but_does_not_seal() -> None:
    installing = gate_of(N1, keys=ring(KEY, NEWER, rotation="installing"))
    header = read_header(installing.seal(said(1), N2))
    assert not isinstance(header, str)
    assert header.key_id == KEY.id
    assert installing.open(gate_of(N2, keys=ring(NEWER)).seal(said(1), N1), A2, 0.0).replies


def test_a_rotation_breaks_nothing_off() -> None:
    here, there = gate_of(N1), gate_of(N2)
    meet(here, there)
    steps = [
        ring(KEY, NEWER, rotation="installing"),
        ring(NEWER, KEY, rotation="using"),
        ring(NEWER),
    ]
    for number, step in enumerate(steps):
        here.set_ring(step)
        assert heard(here.open(there.seal(said(number), N1), A2, 1.0)) == [number]
        there.set_ring(step)
        assert heard(here.open(there.seal(said(number + 10), N1), A2, 1.0)) == [number + 10]
        here.check()


def test_a_key_that_is_not_on_the_ring_is_told_once_a_second_and_not_answered(here: PacketFilter) -> None:
    there = gate_of(N2, keys=ring(NEWER))
    opened = [here.open(there.seal(said(1), N1), A2, tenth / 10) for tenth in range(20)]
    assert [each.unknown_key for each in opened if each.unknown_key] == [NEWER.id, NEWER.id]
    assert all((each.received, each.replies) == ((), ()) for each in opened)
    assert here.counters()["unknown_key"] == 20


def test_a_removed_key_opens_nothing_any_more(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    here.set_ring(ring(NEWER))
    assert here.open(there.seal(said(1), N1), A2, 0.0).received == ()


# --- sending ---


def test_no_packet_is_longer_than_it_may_be(here: PacketFilter) -> None:
    ping = Ping(seq=2**32, target=N2, epoch=1)
    fits = next(count for count in range(200) if _length(here, (ping,) * (count + 1)) > DATAGRAM_BYTES_MAX)
    assert len(here.seal((ping,) * fits, N2)) <= DATAGRAM_BYTES_MAX
    with pytest.raises(EncodeError) as caught:
        here.seal((ping,) * (fits + 1), N2)
    pin(caught.value)


def _length(here: PacketFilter, messages: tuple[Message, ...]) -> int:
    return OVERHEAD + HEAD_BYTES + sum(map(size_of, messages))


def test_no_counter_is_used_twice_whatever_the_kind_and_the_key(here: PacketFilter) -> None:
    sent = [here.seal(said(1), N2)]
    there = gate_of(N2)
    sent += here.open(there.seal((), N1), A2, 0.0).replies
    here.set_ring(ring(NEWER, KEY))
    sent.append(here.seal(said(2), N2))
    (challenge,) = there.open(sent[0], A1, 0.0).replies
    sent += here.open(challenge, A2, 0.0).replies
    headers = [read_header(packet) for packet in sent]
    assert [header.counter for header in headers if not isinstance(header, str)] == [1, 2, 3, 4]
    assert here.datagrams_sent == 4


def test_only_what_we_have_sent_is_ours(here: PacketFilter) -> None:
    packet = here.seal(said(1), N2)
    assert here.is_own(packet)
    assert not here.is_own(packet[:20])
    assert not here.is_own(packet[: HEADER_BYTES - 8] + (2).to_bytes(8, "big") + packet[HEADER_BYTES:])
    assert not here.is_own(gate_of(N1, run_id=2).seal(said(1), N1))
    assert not here.is_own(b"")


def test_garbage_costs_less_than_a_packet() -> None:
    """Garbage takes about 1 µs and a valid packet 10; the test only compares them."""
    here, there = gate_of(N1), gate_of(N2)
    meet(here, there)
    packets = iter([there.seal(said(number), N1) for number in range(3000)])
    garbage = random.Random(1).randbytes(600)
    dear = timeit(lambda: here.open(next(packets), A2, 0.0), number=3000)
    cheap = min(timeit(lambda: here.open(garbage, A2, 0.0), number=3000) for _ in range(3))
    assert cheap < dear


def test_a_payload_in_parts_is_read_once_in_any_order_and_never_in_part(here: PacketFilter) -> None:
    there = gate_of(N2)
    meet(here, there)
    messages = [Nack(seq=2**32 + number) for number in range(300)]
    incomplete, whole = there.seal_in_parts(messages, N1), there.seal_in_parts(messages, N1)
    assert len(whole) == 3
    assert max(map(len, whole)) <= DATAGRAM_BYTES_MAX
    opened = [heard(here.open(packet, A2, 1.0)) for packet in (*incomplete[:2], *whole[::-1], *whole, incomplete[2])]
    assert opened == [[]] * 4 + [[each.seq for each in messages]] + [[]] * 4


def test_the_parts_of_an_unknown_run_are_read_after_its_challenge(here: PacketFilter) -> None:
    there = gate_of(N2)
    messages = [Nack(seq=2**32 + number) for number in range(300)]
    (challenge,) = [reply for part in there.seal_in_parts(messages, N1) for reply in here.open(part, A2, 0.0).replies]
    assert heard(here.open(answer(there, challenge, A1, 0.0), A2, 0.0)) == [each.seq for each in messages]
