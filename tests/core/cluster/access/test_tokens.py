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


def test_the_limit_on_keys_does_not_keep_an_admin_from_a_token(monkeypatch):
    cluster = founded(token("t-1", "invoke", rules=KeyRules()))
    monkeypatch.setattr(keys, "UNSHARDED_KEYS_MAX", 0)
    cluster.do(token("t-2", "invoke"), token("t-3", "admin"))
    assert ids_in(cluster) == ["t-1", "t-3"]
