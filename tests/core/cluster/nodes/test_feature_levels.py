"""The feature level rises only when no member can be an older version, and nothing newer enters the log before."""

from functools import partial
from typing import Any, ClassVar, Literal

import msgspec
import pytest
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import MarkLost, RaiseFeatureLevel, RemoveNode, UpdateJob
from gpulayer.core.cluster.nodes import feature_levels
from gpulayer.core.cluster.nodes.feature_levels import (
    REFUSAL_CODE,
    RETRY_DELAY,
    LevelRaiser,
    level_to_pin,
    pause_rejection,
    rejection,
    waits_for_raise,
)
from gpulayer.core.replicated_state import Decided
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL, Feature, features_needed
from gpulayer.model.units import NEVER, Instant
from gpulayer.wire.codec import decode, encode, encode_large, parse
from tests.core.cluster.founding import founded, join, token
from tests.core.cluster.states import admit, capabilities, service, submit
from tests.core.single_voter import alone

N1, N2 = NodeId("n-n1"), NodeId("n-n2")
NEWER = replace(service(), env=(("URL", "${PW}"),), env_with_secrets=("URL",))
"""It needs this release's level."""
NOW = Instant(10.0)


class Part(Struct, frozen=True):
    WIRE_NAME: ClassVar[str] = "OldPart"

    size: int = msgspec.field(default=1, name="old_size")
    modes: tuple[Literal["slow", "fast"], ...] = ()


class Extra(Struct, frozen=True):
    pass


class Whole(Struct, frozen=True):
    parts: dict[str, Part | Extra] = {}


TABLE = (
    Feature(level=1, name="size", formats=("OldPart.old_size",)),
    Feature(level=2, name="fast", formats=("OldPart.modes=fast",)),
    Feature(level=3, name="extra", formats=("Extra",)),
)


@pytest.mark.parametrize(
    ("part", "above", "names"),
    [
        (Part(modes=("slow",)), 0, []),
        (Part(size=2, modes=("slow", "fast")), 0, ["size", "fast"]),
        (Part(size=2, modes=("slow", "fast")), 1, ["fast"]),
        (Extra(), 2, ["extra"]),
        (Extra(), 3, []),
    ],
)
def test_nested_fields_values_and_types_need_their_features(part: Part | Extra, above: int, names: list[str]) -> None:
    assert [feature.name for feature in features_needed(Whole({"a": part}), above=above, table=TABLE)] == names


def test_the_codec_uses_wire_names() -> None:
    whole = Whole({"a": Part(size=2)})
    assert parse(encode(whole)) == {"": "Whole", "parts": {"a": {"": "OldPart", "old_size": 2}}}
    assert decode(Whole, encode(whole)) == whole
    assert encode_large(Part(size=2)) == encode(Part(size=2))


def facts(supported: int, pinned: int = 0) -> NodeFacts:
    return NodeFacts(
        name="",
        advertise="10.0.0.1",
        capabilities=capabilities(),
        gpulayer_version=f"0.{supported + 1}.0",
        supported_level=supported,
        pinned_level=pinned,
    )


def seen(name: str, reported: NodeFacts | None, state: Any = "alive", **more: Any) -> NodeView:
    return NodeView(id=NodeId(f"n-{name}"), name=name, state=state, age_seconds=0.0, facts=reported, **more)


@pytest.mark.parametrize(
    ("other", "level"),
    [
        (seen("n2", facts(1)), 1),
        (seen("n2", facts(2)), 1),
        (seen("n2", facts(0)), 0),
        (seen("n2", None), 0),
        (seen("n2", facts(1), "silent"), 0),
        (seen("n2", facts(1), is_stale=True), 0),
        (seen("n2", facts(1, pinned=1), "silent"), 1),
        (seen("n2", facts(0), is_member=False), 1),
    ],
    ids=["same", "newer", "older", "unknown", "down", "restarted", "down-pinned", "removed"],
)
def test_a_node_pins_only_what_every_member_supports_for_certain(other: NodeView, level: int) -> None:
    assert level_to_pin(Table(seen_by=N1, nodes={N1: seen("n1", facts(1)), N2: other}, leader=N1)) == level


def test_a_node_without_the_registry_pins_nothing() -> None:
    assert level_to_pin(Table(seen_by=N1, nodes={N1: seen("n1", facts(1), is_member=False)}, leader=N1)) == 0


def test_the_leader_raises_once_every_member_has_pinned_and_retries_until_it_commits() -> None:
    cluster, raiser = founded(admit("n2")), LevelRaiser()
    raiser.observe(N1, facts(1, pinned=1))
    raiser.observe(N2, facts(1))
    assert raiser.due(cluster.state, NOW) == []

    raiser.observe(N2, facts(1, pinned=1))
    expected = [RaiseFeatureLevel(level=1, nodes=frozenset({N1, N2}))]
    assert raiser.due(cluster.state, NOW) == expected
    assert raiser.due(cluster.state, NOW) == []
    assert raiser.deadline == NOW + RETRY_DELAY
    assert raiser.due(cluster.state, raiser.deadline) == expected

    cluster.do(*expected)
    assert (cluster.state.feature_level, cluster.kinds) == (1, ["cluster.feature_level_raised"])
    assert (raiser.due(cluster.state, NOW), raiser.deadline) == ([], NEVER)


def test_a_removed_node_counts_only_while_it_still_receives_the_log() -> None:
    state, raiser = founded(admit("n2"), RemoveNode(node=N2)).state, LevelRaiser()
    raiser.observe(N1, facts(1, pinned=1))
    assert raiser.due(replace(state, standbys=frozenset({N2})), NOW) == []
    assert raiser.due(state, NOW) == [RaiseFeatureLevel(level=1, nodes=frozenset({N1}))]


def test_of_a_raise_and_an_old_node_that_joins_only_the_first_commits() -> None:
    raised = RaiseFeatureLevel(level=1, nodes=frozenset({N1}))
    joined_first, raised_first = founded(token(), join("n2"), raised), founded(token(), raised, join("n2"))
    assert (joined_first.state.feature_level, set(joined_first.state.nodes)) == (0, {N1, N2})
    assert (raised_first.state.feature_level, set(raised_first.state.nodes)) == (1, {N1})
    # The refusal has not used up the token.
    assert isinstance(raised_first.do(join("n2", supported_level=1)).result, Accepted)


def test_a_command_above_the_level_never_enters_the_log() -> None:
    node = alone()
    node.want(submit(service()))
    update = UpdateJob(job=JobId("j-web"), spec=NEWER, revision=1)
    last = node.machine.consensus.log.last
    refused = [node.want(submit(NEWER.named("other"))), node.want(update)]
    node.sync()
    assert node.machine.consensus.log.last == last
    for id in refused:
        answer = node.answers()[id]
        assert isinstance(answer, Decided)
        assert isinstance(answer.result, Rejected)
        assert answer.result.code == REFUSAL_CODE

    node.want(RaiseFeatureLevel(level=SUPPORTED_LEVEL, nodes=frozenset(node.machine.state.nodes)))
    node.want(update)
    node.sync()
    assert node.machine.state.jobs[JobId("j-web")].spec.env_with_secrets


def message_for(*nodes: NodeView) -> str:
    rejected = rejection(NEWER, 9, nodes)
    assert rejected is not None
    return rejected.message


def test_a_refusal_names_the_feature_and_the_nodes_that_hold_the_level_back() -> None:
    assert message_for(
        seen("d", None, "silent"),
        seen("c", facts(10), "unsupervised"),
        seen("b", facts(9)),
        seen("a", facts(10)),
        seen("removed", facts(9), is_member=False),
    ) == (
        "feature level 10 is required for secrets within variables, but the cluster is at level 9. "
        "Nodes to upgrade or remove: b (0.10.0), c (0.11.0, unsupervised), d (version unknown, silent)"
    )
    assert message_for(seen("a", facts(10, pinned=10)), seen("b", facts(10))).endswith("confirmation from b (0.11.0)")
    assert message_for(*(seen(f"n{number:03}", facts(9)) for number in range(500))).endswith("and 490 more")


def test_below_the_previous_release_only_the_raise_and_a_requested_removal_enter_the_log() -> None:
    state = ClusterState(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL - 1)
    lost = MarkLost(node=N1, generation=1, attempts=(), reason=Reason(code="node_lost"))
    held = [submit(service()), lost, replace(admit("n1"), only_if_known=True), RemoveNode(node=N1)]
    assert all(waits_for_raise(state, each, is_requested=False) for each in held)
    assert [waits_for_raise(state, each, is_requested=True) for each in held] == [True, False, True, False]
    assert not waits_for_raise(state, RaiseFeatureLevel(level=10, nodes=frozenset()), is_requested=False)
    assert not any(waits_for_raise(replace(state, feature_level=9), each, is_requested=False) for each in held)
    nodes = seen("a", facts(10)), seen("b", facts(6), "silent")
    assert pause_rejection(nodes).message.endswith("it waits for b (0.7.0, silent)")


def test_a_pause_says_whether_to_wait_or_to_upgrade() -> None:
    removed = seen("removed", facts(6), is_member=False)
    assert pause_rejection([seen("a", facts(10)), removed]).hint == "retry in a few seconds"
    assert pause_rejection([seen("a", facts(6))]).hint.startswith("upgrade these nodes and start their daemons")


def test_a_refusal_asks_for_the_highest_level_that_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_levels, "features_needed", partial(features_needed, table=TABLE))
    assert rejection(Part(size=2, modes=("fast",)), 0, [seen("a", facts(2, pinned=2))]) == Rejected(
        code=REFUSAL_CODE,
        message="feature level 2 is required for size and fast, but the cluster is at level 0",
        hint="retry in a few seconds; gpulayer cluster status shows the feature level",
    )
