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
    RemoveNode,
    RevokeToken,
    StopJob,
)
from gpulayer.core.leader.jobs.forgetting import JOIN_TOKENS_KEPT_SECONDS, LOST_NODES_KEPT_SECONDS, overdue
from gpulayer.model.access.trust import JoinToken
from gpulayer.model.ids import JobId, NodeId, TokenId
from gpulayer.model.reasons.reason import Reason
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.founding import SECRET, founded, join, token
from tests.core.cluster.states import CANCELLED, Cluster, admit, capabilities, ended, gpu, service, submit, succeeded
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


def test_a_host_with_a_token_becomes_a_node_and_spends_one_use() -> None:
    cluster = founded(token(uses=2), join("n2"))
    assert accepted(cluster).name == "n2"
    assert cluster.kinds == ["node.admitted"]
    assert uses_left(cluster) == 1
    assert cluster.state.nodes[NodeId("n-n2")].advertise == "10.0.0.9"


def test_a_token_is_refused_when_it_is_unknown_used_up_or_expired_and_the_code_says_which() -> None:
    cluster = founded(token(lasts=100.0))
    cluster.do(join("n2", token="t-9"))
    assert code(cluster) == "bad_token"
    cluster.do(join("n2"), join("n3"))
    assert code(cluster) == "token_used_up"
    cluster.do(token("t-2", lasts=100.0))
    cluster.do(join("n3", token="t-2"), seconds_later=200.0)
    assert code(cluster) == "token_expired"
    assert "n-n3" not in cluster.state.nodes


def test_a_refused_host_spends_nothing() -> None:
    cluster = founded(token(), join("n1", node="n-other"))
    assert code(cluster) == "duplicate_name"
    cluster.do(join("n2", capabilities=capabilities(gpu("g0"), gpu("g0"))))
    assert code(cluster) == "invalid_request"
    assert uses_left(cluster) == 1


def test_a_derived_name_in_use_gets_a_number_and_an_explicit_one_is_refused() -> None:
    cluster = founded(token(uses=3), join("n1", node="n-a", derived=True))
    assert accepted(cluster).name == "n1-2"
    cluster.do(join("n1", node="n-b", derived=True))
    assert accepted(cluster).name == "n1-3"
    cluster.do(join("n1", node="n-c"))
    assert code(cluster) == "duplicate_name"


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


def test_a_token_for_new_hosts_lets_nobody_in_as_a_member() -> None:
    """Otherwise any token holder could get the certificate of a member that is down."""
    cluster = founded(token(uses=3), join("n2", key_digest="k"))
    for key in ("", "another"):
        cluster.do(join("n2", key_digest=key))
        result = cluster.applied[-1].result
        assert isinstance(result, Rejected)
        assert result.code == "duplicate_id"
        assert "n-n2" in result.message
        assert " n2" in result.message
        assert "--join --node n2" in result.hint
    assert uses_left(cluster) == 2
    cluster.do(join("n1"), join("n2", token="t-9"))
    assert code(cluster) == "bad_token", "without a good token nobody hears who is a member"


def test_a_token_for_one_node_lets_nobody_else_in_and_does_not_say_whose_it_is() -> None:
    cluster = founded(token(uses=2), join("n2"), join("n3"), token("t-2", node="n-n2"))
    for stranger in (join("n4", token="t-2"), join("n3", token="t-2"), join("n2", node="n-x", token="t-2")):
        cluster.do(stranger)
        assert code(cluster) == "bad_token"
        assert "n2" not in repr(cluster.applied[-1].result)
    assert uses_left(cluster, "t-2") == 1


def test_a_token_for_one_node_is_for_a_member_and_has_one_use() -> None:
    cluster = founded(token(node="n-nobody"))
    assert code(cluster) == "not_found"
    cluster.do(token(node="n-n1", uses=2))
    assert code(cluster) == "invalid_request"
    assert not cluster.state.join_tokens


def test_a_token_for_a_node_that_is_removed_is_void_also_once_it_is_back() -> None:
    cluster = founded(token(uses=2), join("n2"), token("t-2", node="n-n2"), RemoveNode(node=NodeId("n-n2")))
    assert cluster.kinds == ["node.removed", "join_token.revoked"]
    assert list(cluster.state.join_tokens) == ["t-1"]
    cluster.do(join("n2", token="t-2"))
    assert code(cluster) == "bad_token"
    cluster.do(join("n2"))
    assert cluster.kinds == ["node.admitted"], "to the registry it is a new host, so any token is good"
    cluster.do(join("n2", token="t-2"))
    assert code(cluster) == "bad_token"


def test_who_lost_the_answer_asks_again_with_the_same_key_and_spends_nothing() -> None:
    cluster = founded(token(), join("n2", key_digest="k"))
    cluster.do(join("n2", key_digest="k"))
    assert accepted(cluster).name == "n2"
    assert uses_left(cluster) == 0
    cluster.do(join("n2", key_digest="other"))
    assert code(cluster) == "token_used_up", "a token that was spent certifies no other key"
    cluster.do(join("n3", key_digest="k"))
    assert code(cluster) == "token_used_up"


def test_who_was_removed_does_not_come_back_by_the_use_that_it_had_spent() -> None:
    """With its old key, it must not pass for a retry and receive the cluster's new keys."""
    cluster = founded(token(), join("n2", key_digest="k"), RemoveNode(node=NodeId("n-n2")))
    for key in ("k", ""):
        cluster.do(join("n2", key_digest=key))
        assert code(cluster) == "token_used_up"


def test_a_revoked_token_lets_nobody_in() -> None:
    cluster = founded(token(), RevokeToken(token=TokenId("t-1")))
    assert cluster.kinds == ["join_token.revoked"]
    cluster.do(join("n2"))
    assert code(cluster) == "bad_token"


def test_no_token_can_be_made_before_there_is_an_authority() -> None:
    cluster = Cluster(CreateCluster(cluster_id="c-1"), token())
    assert code(cluster) == "refused"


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


def test_no_event_and_no_refusal_has_a_secret_in_it() -> None:
    cluster = founded(token(), join("n2"), join("n3"), RevokeToken(token=TokenId("t-1")))
    told = repr([(applied.events, applied.result) for applied in cluster.applied])
    for secret in ("PRIVATE", "digest-t-1", repr(SECRET)[2:-1]):
        assert secret not in told


# --- leaving --------------------------------------------------------------------------------------------------------


def test_a_node_with_assignments_is_not_removed_and_one_without_is() -> None:
    cluster = founded(submit(service(gpus=1)))
    cluster.plan()
    cluster.do(RemoveNode(node=NodeId("n-n1")))
    assert code(cluster) == "refused"
    assert "web.0" in cluster.applied[-1].result.message  # type: ignore[union-attr]
    cluster.do(StopJob(job=JobId("j-web"), reason=CANCELLED), ended(succeeded()), RemoveNode(node=NodeId("n-n1")))
    assert cluster.kinds == ["node.removed"]
    assert not cluster.state.nodes
    cluster.do(RemoveNode(node=NodeId("n-n1")))
    assert code(cluster) == "not_found"


def test_a_removed_node_comes_back_as_a_new_one_with_a_new_token() -> None:
    cluster = founded(token(), join("n2"), RemoveNode(node=NodeId("n-n2")), token("t-2"), join("n2", token="t-2"))
    assert cluster.kinds == ["node.admitted"]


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
