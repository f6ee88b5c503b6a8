"""Which API tokens and join tokens the log accepts, and what a revocation removes."""

import math

import pytest

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.gateway import keys
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.access.trust import JOIN_SECONDS_MAX, JOIN_USES_MAX
from tests.core.cluster.founding import founded
from tests.core.cluster.founding import token as join_token
from tests.core.cluster.states import Cluster

NOW = founded().state.time_utc + 1


def token(id="t-1", role="read", digest="d", **more):
    return cmd.CreateToken(token=id, role=role, digest=digest, **more)


def ids_in(cluster):
    return [*cluster.state.tokens, *cluster.state.join_tokens]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (token(), "token t-1 with role read created"),
        (token(role="user", user="ann", label="laptop"), "token t-1 (laptop) with role user created for ann"),
        (token(role="invoke", job="web"), "token t-1 with role invoke created for service web"),
        (join_token(lasts=NOW + 1), "join token t-1 created for 1 host, valid for 1s"),
        (join_token(lasts=NOW + 1, node="n-n1"), "join token t-1 created for node n1 to rejoin, valid for 1s"),
    ],
)
def test_a_new_token_is_recorded_with_its_scope(command, text):
    cluster = founded(command)
    assert (ids_in(cluster), [each.text for each in cluster.applied[-1].events]) == (["t-1"], [text])


def test_a_join_token_may_have_the_most_uses_and_the_longest_life():
    assert ids_in(founded(join_token(uses=JOIN_USES_MAX, lasts=NOW + JOIN_SECONDS_MAX))) == ["t-1"]


@pytest.mark.parametrize(
    "command",
    [
        token(role="emperor"),
        token(role="admin", job="web"),
        token(role="invoke", job="no name"),
        token(role="user"),
        token(role="consumer"),
        token(user="0"),
        token(id=""),
        token(digest=""),
        token(max_gpus_milli=-1),
        join_token(""),
        join_token(uses=0),
        join_token(uses=JOIN_USES_MAX + 1),
        join_token(uses=2, node="n-n1"),
        join_token(lasts=NOW),
        join_token(lasts=NOW + JOIN_SECONDS_MAX + 1),
        join_token(lasts=math.nan),
    ],
)
def test_an_invalid_token_is_not_stored(command):
    cluster = founded()
    assert (cluster.do(command).result.code, ids_in(cluster)) == ("invalid_request", [])


def test_a_join_token_needs_an_authority_and_a_known_node():
    assert Cluster().do(join_token()).result.code == "refused"
    assert founded().do(join_token(node="n-other")).result.code == "not_found"


@pytest.mark.parametrize("first", [token(), join_token()])
@pytest.mark.parametrize("second", [token(role="admin"), join_token(uses=9)])
def test_a_token_cannot_replace_another(first, second):
    assert founded(first).do(second).result.code == "refused"


def test_a_token_with_a_limit_sets_its_owners_quota():
    assert founded(token(user="ann", max_gpus_milli=2000), token("t-2", user="ann")).state.quotas == {"ann": 2000}


def test_the_limit_on_keys_does_not_keep_an_admin_from_a_token(monkeypatch):
    cluster = founded(token("t-1", "invoke", rules=KeyRules()))
    monkeypatch.setattr(keys, "UNSHARDED_KEYS_MAX", 0)
    cluster.do(token("t-2", "invoke"), token("t-3", "admin"))
    assert ids_in(cluster) == ["t-1", "t-3"]


def test_a_revocation_removes_only_its_token():
    cluster = founded(token("t-1"), token("t-2"), join_token("t-3"), join_token("t-4"))
    cluster.do(cmd.RevokeToken(token="t-1"), cmd.RevokeToken(token="t-3"))
    assert ids_in(cluster) == ["t-2", "t-4"]
    assert cluster.do(cmd.RevokeToken(token="t-1")).result.code == "not_found"
