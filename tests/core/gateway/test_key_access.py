"""Which services a key opens, directly and through a shared route."""

import pytest
from msgspec.structs import replace

from gpulayer.core.gateway.catalog import keys_of
from gpulayer.core.gateway.key_access import covers, may_manage
from gpulayer.core.gateway.route_access import through_shared_route
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.serving.gateway import ExposedService, GatewayKey
from gpulayer.model.state.cluster import ClusterState, Token

SERVICES = [
    ExposedService(job="j-1", name="plain", owner="ann"),
    ExposedService(job="j-2", name="private", owner="ann", is_private=True),
    ExposedService(job="j-3", name="shared", owner="ann", is_for_all_users=True),
    ExposedService(job="j-4", name="ownerless"),
]


def key(service="", **rules):
    return GatewayKey(digest="d", service=service, rules=KeyRules(**rules))


def opened_by(rule, key, services=SERVICES):
    return " ".join(each.name for each in services if rule(key, each))


@pytest.mark.parametrize(
    ("rules", "called", "managed"),
    [
        ({"owner": "root"}, "plain shared ownerless", "plain shared ownerless"),
        ({"owner": "root", "service": "plain"}, "plain", "plain"),
        ({"owner": "root", "service": "private"}, "", ""),
        ({"owner": "ann", "is_own_only": True}, "plain private shared", "plain private shared"),
        ({"owner": "bob", "is_own_only": True}, "shared", ""),
        ({"owner": "", "is_own_only": True}, "shared", ""),
    ],
)
def test_sharing_a_service_opens_it_but_not_its_management(rules, called, managed):
    assert opened_by(covers, key(**rules)) == called
    assert opened_by(may_manage, key(**rules)) == ""
    assert opened_by(may_manage, key(**rules, manages=True)) == managed


def test_a_shared_route_opens_every_target_that_is_not_private():
    targets = map(through_shared_route, SERVICES)
    assert opened_by(covers, key(owner="bob", is_own_only=True), targets) == "plain shared ownerless"


@pytest.mark.parametrize(("owner", "opened"), [("ann", "plain private shared"), ("root", ""), ("", "")])
def test_a_key_for_own_models_opens_no_other_service(owner, opened):
    own = key(owner=owner, scope="own_models")
    models = [replace(service, models=("m",)) for service in SERVICES]
    assert opened_by(covers, own, models) == opened
    assert opened_by(covers, own, map(through_shared_route, models)) == opened
    assert opened_by(covers, own, SERVICES) == ""
    assert opened_by(may_manage, own, models) == ""


def test_a_gateway_that_knows_no_scope_opens_nothing_for_such_a_key():
    rules = KeyRules(owner="ann", scope="own_models")
    token = Token(id="t-1", role="invoke", digest="d", label="", created_at_utc=0, rules=rules)
    (sent,) = keys_of(ClusterState(tokens={token.id: token}))
    assert opened_by(covers, replace(sent, rules=replace(rules, scope=None))) == ""
    assert not NAME_PATTERN.fullmatch(sent.service)
