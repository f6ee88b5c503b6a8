"""Test joining, naming, join token limits and node removal."""

import cbor2
import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Accepted, Rejected
from gpulayer.core.cluster.commands import (
    CreateCluster,
    CreateJoinToken,
    ForgetJobs,
    LogEntry,
    MarkLost,
    Reconcile,
)
from gpulayer.core.leader.jobs.forgetting import JOIN_TOKENS_KEPT_SECONDS, LOST_NODES_KEPT_SECONDS, overdue
from gpulayer.model.access.trust import JoinToken
from gpulayer.model.ids import NodeId, TokenId
from gpulayer.model.reasons.reason import Reason
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.founding import founded, join, token
from tests.core.cluster.states import Cluster, admit, gpu
from tests.wording import pin


def accepted(cluster: Cluster) -> Accepted:
    result = cluster.applied[-1].result
    assert isinstance(result, Accepted), result
    return result


def code(cluster: Cluster) -> str:
    result = cluster.applied[-1].result
    assert isinstance(result, Rejected), result
    return result.code


def uses_left(cluster: Cluster, id: str = "t-1") -> int:
    return cluster.state.join_tokens[TokenId(id)].uses_left


# --- joining --------------------------------------------------------------------------------------------------------


def test_a_known_node_that_joins_again_keeps_its_name_and_its_time_of_admission() -> None:
    """A node rejoins when its certificate is lost or has expired."""
    cluster = founded(token(uses=3), join("n1", node="n-a", derived=True, key_digest="k"))
    first = cluster.state.nodes[NodeId("n-a")]
    cluster.do(token("t-2", node="n-a"))
    pin(cluster.applied[-1].events[0].text)
    cluster.do(join("n1", node="n-a", derived=True, token="t-2", key_digest="new"))
    assert accepted(cluster).name == "n1-2"
    assert cluster.kinds == ["node.rejoined"]
    assert cluster.state.nodes[NodeId("n-a")] == first
    assert (uses_left(cluster), uses_left(cluster, "t-2")) == (2, 0)
    cluster.do(join("n1", node="n-a", derived=True, token="t-2", key_digest="another"))
    assert code(cluster) == "token_used_up"


@pytest.mark.parametrize(
    "wrong",
    [
        token(uses=0),
        token(uses=1001),
        token(lasts=0.0),
        token(lasts=1e9),
        token(lasts=float("nan")),
        replace(token(), digest=""),
        replace(token(), token=TokenId("")),
    ],
)
def test_a_token_has_bounds(wrong: CreateJoinToken) -> None:
    cluster = founded(wrong)
    assert code(cluster) == "invalid_request"
    assert not cluster.state.join_tokens


def test_an_expired_token_is_forgotten_a_day_later_and_a_good_one_never() -> None:
    cluster = founded(token(lasts=100.0), token("t-2", lasts=20 * 86400.0))
    cluster.do(admit("n1"), seconds_later=100.0)
    assert overdue(cluster.state).join_tokens == ()
    cluster.do(admit("n1"), seconds_later=JOIN_TOKENS_KEPT_SECONDS)
    command = overdue(cluster.state)
    assert command.join_tokens == ("t-1",)
    cluster.do(replace(command, join_tokens=(TokenId("t-1"), TokenId("t-2"))))
    assert list(cluster.state.join_tokens) == ["t-2"]


# --- leaving --------------------------------------------------------------------------------------------------------


def test_a_lost_node_is_forgotten_after_a_year_and_its_name_is_free_again() -> None:
    """Dead hosts must not stay listed forever. A voter without a replacement stays."""
    cluster = founded(token(uses=2), join("n2"))
    for node in ("n-n1", "n-n2"):
        reason = Reason(code="node_lost", text="nothing on its host answers")
        cluster.do(MarkLost(node=NodeId(node), generation=1, attempts=(), reason=reason))
    cluster.do(admit("n1", gpu("g0")), seconds_later=LOST_NODES_KEPT_SECONDS - 10.0)
    assert overdue(cluster.state).nodes == ()
    cluster.do(admit("n1", gpu("g0")), seconds_later=10.0)
    command = overdue(cluster.state)
    assert command.nodes == ("n-n2",)
    cluster.do(replace(command, nodes=(NodeId("n-n2"), NodeId("n-n1"), NodeId("n-n9"))))
    assert list(cluster.state.nodes) == ["n-n1"]
    assert cluster.kinds == ["node.removed"]
    pin(cluster.applied[-1].events[0].text)
    cluster.do(token("t-2", lasts=LOST_NODES_KEPT_SECONDS + 600), join("n2", node="n-other", token="t-2"))
    assert accepted(cluster).name == "n2"


def test_a_lost_node_that_is_back_is_not_forgotten() -> None:
    cluster = founded(token(), join("n2"))
    node = NodeId("n-n2")
    cluster.do(MarkLost(node=node, generation=1, attempts=(), reason=Reason(code="node_lost")))
    cluster.do(admit("n1", gpu("g0")), seconds_later=LOST_NODES_KEPT_SECONDS)
    assert overdue(cluster.state).nodes == (node,)
    cluster.do(Reconcile(node=node, generation=1, found=()), ForgetJobs(nodes=(node,)))
    assert code(cluster) == "refused"
    assert node in cluster.state.nodes


# --- older stored data ----------------------------------------------------------------------------------------------


def test_a_state_without_trust_is_read_as_it_was() -> None:
    state = Cluster(CreateCluster(cluster_id="c-1"), admit("n1")).state
    assert state.authority is None
    assert b"authority" not in encode(state), "what was not there before is not written either"
    assert decode(type(state), encode(state)) == state


def test_a_state_with_trust_comes_back_from_its_bytes() -> None:
    state = founded(token(), join("n2", key_digest="k"), token("t-2", node="n-n2")).state
    assert decode(type(state), encode(state)) == state


def test_join_tokens_and_joins_are_read_as_they_were_stored_before_there_were_tokens_for_one_node() -> None:
    times = {"created_at_utc": 1.0, "expires_at_utc": 9.0}
    stored = {"": "JoinToken", "id": "t-1", "digest": "d", "uses_left": 1, "spent": [["n-1", "k"]], **times}
    read = decode(JoinToken, cbor2.dumps(stored))
    assert (read.node, read.spent) == (None, ((NodeId("n-1"), "k"),))
    made = {"": "CreateJoinToken", "token": "t-1", "digest": "d", "uses": 2, "expires_at_utc": 9.0}
    entry = {"": "LogEntry", "index": 1, "term": 1, "at_utc": 1.0, "command": made}
    assert decode(LogEntry, cbor2.dumps(entry)).command == replace(token(uses=2, lasts=9.0), digest="d")
    for plain in (read, token()):
        assert b"node" not in encode(plain), "what was not there before is not written either"


def test_an_older_log_comes_to_the_state_that_it_came_to() -> None:
    """In old logs a member could rejoin with any token, and replay must give the same results."""
    old = join("n2", key_digest="k", keeps_known_ids=False)
    assert b"keeps_known_ids" not in encode(old)
    cluster = founded(token(uses=2), old, replace(old, key_digest="another"))
    assert cluster.kinds == ["node.rejoined"]
    cluster.do(join("n3", keeps_known_ids=False))
    assert code(cluster) == "token_used_up"
