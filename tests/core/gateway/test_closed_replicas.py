"""Which replicas only gateways may reach, how they reach them, and which are reported as still open."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.nodes.feature_levels import raise_level
from gpulayer.core.gateway.tunnels import members_of, own_runs, with_way
from gpulayer.core.placement.cluster.allowed_nodes import is_allowed
from gpulayer.core.views.gossiped_jobs import KnownReplica
from gpulayer.core.views.open_ports import open_port
from gpulayer.model import history
from gpulayer.model.access.closed_services import (
    closing_of,
    is_closed,
    is_closed_on_node,
    must_rebind,
    require_closable,
)
from gpulayer.model.access.port_switches import is_closed_by_switch, may_use_loopback, starts_on_loopback
from gpulayer.model.errors import Refused
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Endpoint, Listener, ReplicaStatus
from gpulayer.model.nodes.accounts import Accounts
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.record import ReplicaRecord
from gpulayer.model.nodes.software import PORT_FILTER
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.serving.gateway import Catalog, ExposedService, GatewayFacts, Target, Tunnel
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.states import service
from tests.core.sketch import facts, job, node, seen, state, table
from tests.levels import first_level
from tests.sim.small_models import served

ON = ClusterPolicy(is_gateway_only=True)
OFF = ClusterPolicy()
ATTEMPT = AttemptId(ReplicaId("j-chat", 0), 1)
LOCAL = Endpoint(address="127.0.0.1", port=80)
ADVERTISED = Endpoint(address="10.0.0.1", port=80)
ON_ALL = Listener(address="127.0.0.1", is_on_network=True)
ONLY_LOCAL = Listener(address="127.0.0.1", is_on_network=False)
MODEL = served()
PRIVATE = service("chat", expose=True, private=True)
CATALOG = Catalog(services=(ExposedService(job="j-chat", name="chat", stand_in="j-cpu", is_closed=True),))


def record(*, is_on_loopback=False, filtered="nothing", **fields):
    status = replace(ReplicaStatus(attempt=ATTEMPT, state="ready", port=80, endpoint=LOCAL), **fields)
    return ReplicaRecord(
        status=status, job_name="chat", kind="service", is_on_loopback=is_on_loopback, filtered=filtered
    )


def with_argument(spec, argument):
    return replace(spec, argv=(*spec.argv, argument))


@pytest.mark.parametrize(
    ("spec", "policy", "closed", "on_loopback"),
    [
        (MODEL, ON, True, True),
        (MODEL, OFF, False, False),
        (PRIVATE, ON, True, False),
        (replace(MODEL, public=True, shared=False), ON, False, False),
        (replace(MODEL, env=()), ON, False, False),
        (service("chat", env=MODEL.env), ON, False, False),
        (replace(MODEL, nodes=2), ON, True, False),
        (with_argument(replace(MODEL, nodes=2), "$GPULAYER_ADDRESS"), ON, True, True),
    ],
)
def test_a_switch_has_closed_a_served_model_and_its_stand_in_alike(spec, policy, closed, on_loopback):
    cluster = state(job(spec), job(service("cpu"), stands_in_for="j-chat"), policy=policy)
    for each in cluster.jobs.values():
        assert (is_closed_by_switch(cluster, each), starts_on_loopback(cluster, each)) == (closed, on_loopback)


@pytest.mark.parametrize(
    ("options", "by_gateway_only", "by_close_exposed"),
    [
        ({}, False, False),
        ({"models": ("m",)}, True, True),
        ({"models": ("m",), "public": True}, False, False),
        ({"models": ("m",), "expose_port": 9000}, True, False),
        ({"expose": True}, False, True),
        ({"expose": True, "private": True}, True, True),
        ({"expose": True, "public": True}, False, False),
        ({"expose": True, "expose_port": 9000}, False, False),
    ],
)
def test_who_may_call_a_service_decides_which_setting_closes_it(options, by_gateway_only, by_close_exposed):
    new = job(service("chat", **options), closes_by_access=True)
    for setting, closed in (("is_gateway_only", by_gateway_only), ("closes_exposed", by_close_exposed)):
        cluster = state(new, policy=ClusterPolicy(**{setting: True}))
        keeps_address = setting == "is_gateway_only" and "models" not in options
        assert is_closed_by_switch(cluster, new) == closed
        assert may_use_loopback(cluster, new) == (closed and not keeps_address)
        assert not may_use_loopback(cluster, replace(new, closes_by_access=False))


@pytest.mark.parametrize(
    ("spec", "works"),
    [
        (with_argument(PRIVATE, "jupyter lab"), False),
        (with_argument(PRIVATE, "jupyter lab --ServerApp.allow_remote_access=True"), True),
        (replace(PRIVATE, nodes=2), False),
    ],
)
def test_a_command_that_would_fail_on_loopback_keeps_its_address(spec, works):
    new = job(spec, closes_by_access=True)
    assert may_use_loopback(state(new, policy=ClusterPolicy(closes_exposed=True)), new) == works


def host(name, *, filters=False, address="10.0.0.1", **has):
    made = node(name, advertise=address)
    software = ((PORT_FILTER, ""),) if filters else ()
    return replace(made, capabilities=replace(made.capabilities, software=software, **has))


def today(*parts):
    return replace(state(*parts), feature_level=SUPPORTED_LEVEL)


@pytest.mark.parametrize(
    ("spec", "closing"),
    [
        (MODEL, "loopback"),
        (replace(MODEL, expose_port=9000), "loopback"),
        (replace(MODEL, nodes=2), "filter"),
        (replace(MODEL, public=True, shared=False), ""),
        (PRIVATE, "filter"),
        (service("chat", expose=True, expose_port=9000), "filter"),
        (service("chat", expose_port=9000), ""),
        (service("chat"), ""),
    ],
)
def test_whatever_needs_a_key_is_closed_and_only_an_earlier_revision_keeps_its_host(spec, closing):
    cluster = today(job(spec), job(service("cpu"), stands_in_for="j-chat"))
    before = replace(cluster, feature_level=first_level(history.closes_every_port) - 1)
    raised = raise_level(before, cmd.RaiseFeatureLevel(level=SUPPORTED_LEVEL, nodes=frozenset())).state
    for id in cluster.jobs:
        found = [
            (is_closed(each, each.jobs[id]), closing_of(each, each.jobs[id])) for each in (cluster, before, raised)
        ]
        assert found == [(bool(closing), closing), (False, ""), (bool(closing), "")]


@pytest.mark.parametrize(
    ("current", "wanted", "filters", "instance", "rebinds"),
    [
        (service("chat"), PRIVATE, False, {}, True),
        (service("chat"), PRIVATE, True, {}, False),
        (service("chat", expose=True), PRIVATE, False, {"may_use_loopback": True}, False),
        (PRIVATE, service("chat", expose=True, public=True), False, {"may_use_loopback": True}, True),
        (PRIVATE, service("chat", expose=True, public=True), False, {"is_on_loopback": True}, False),
        (PRIVATE, service("chat"), False, {"may_use_loopback": True}, True),
        (PRIVATE, service("chat"), True, {"may_use_loopback": True}, False),
        (PRIVATE, service("chat"), False, {}, False),
    ],
)
def test_an_update_restarts_only_what_needs_another_host(current, wanted, filters, instance, rebinds):
    placed = job(current, "a", instance=instance)
    assert must_rebind(today(host("a", filters=filters), placed), placed, wanted) == rebinds


def test_what_breaks_on_loopback_runs_only_where_its_host_stays():
    spec = with_argument(PRIVATE, "jupyter lab")
    nodes = host("a"), host("b", filters=True), host("c", address="127.0.0.1")

    def allowed(placed):
        return [is_allowed(today(*nodes, placed), placed.spec, placed.owner, each) for each in nodes]

    assert allowed(job(spec)) == [False, True, True]
    assert allowed(job(spec, open_revisions=(1,))) == allowed(job(PRIVATE)) == [True, True, True]
    require_closable(today(*nodes), spec)
    for refused in (replace(spec, node="a"), replace(PRIVATE, nodes=3)):
        with pytest.raises(Refused):
            require_closable(today(*nodes), refused)


@pytest.mark.parametrize(
    ("id", "spec", "closed"),
    [
        ("j-chat", None, True),
        ("j-cpu", None, True),
        ("j-new", None, False),
        ("j-new", MODEL, True),
        ("j-new", service(), False),
    ],
)
def test_a_node_follows_the_catalog_and_closes_what_that_does_not_list_yet(id, spec, closed):
    assert is_closed_on_node(CATALOG, id, spec) == closed


@pytest.mark.parametrize(("closed", "on_loopback"), [(True, False), (False, True)])
def test_a_closed_replica_is_reached_only_through_its_own_gateway(closed, on_loopback):
    def way(**fields):
        known = KnownReplica(attempt=1, node=seen("a", **fields), reported=record(is_on_loopback=on_loopback))
        return with_way(Target(endpoint=LOCAL, replica=0), known, is_closed=closed)

    gateway = Address(host="10.0.0.1", port=9)
    tunnel = Tunnel(node="a", gateway=gateway, run="j-chat/0/1/0")
    assert way(facts=facts(gateway=GatewayFacts(chooser=gateway))).tunnel == tunnel
    assert way(is_self=True) == Target(endpoint=ADVERTISED, replica=0, is_on_loopback=on_loopback)
    assert [way(facts=each) for each in (None, facts(), facts(gateway=GatewayFacts()))] == [None] * 3


def test_an_open_replica_is_reached_directly():
    target = Target(endpoint=LOCAL, replica=0)
    assert with_way(target, KnownReplica(attempt=1, node=seen("a"), reported=record()), is_closed=False) == target


@pytest.mark.parametrize(
    ("catalog", "reported", "own_facts", "endpoints"),
    [
        (CATALOG, record(), facts(), [ADVERTISED]),
        (CATALOG, record(is_on_loopback=True), facts(), [LOCAL]),
        (Catalog(), record(), facts(), []),
        (CATALOG, record(state="backing_off"), facts(), []),
        (CATALOG, record(port=None), facts(), []),
        (CATALOG, record(), None, []),
    ],
)
def test_a_tunnel_leads_only_to_a_running_exposed_replica(catalog, reported, own_facts, endpoints):
    assert list(own_runs(catalog, seen("a", replicas={ATTEMPT: reported}, facts=own_facts)).values()) == endpoints


def test_only_members_may_open_a_tunnel():
    others = seen("b", is_member=False), seen("c", "left")
    assert members_of(table(seen("a"), *others)) == {"a"}
    assert members_of(table(*others)) == {"b"}


def still_open(spec=MODEL, level=SUPPORTED_LEVEL, accounts=None, nodes=None, listener=ON_ALL, **reported):
    placed = job(spec, "a")
    nodes = nodes or table(seen("a", replicas={ATTEMPT: record(listener=listener, **reported)}))
    return open_port(replace(state(host("a", accounts=accounts), placed), feature_level=level), nodes, placed)


@pytest.mark.parametrize(
    ("case", "open_to", "step"),
    [
        ({"level": first_level(history.closes_every_port) - 1}, "other machines", "upgrade every node"),
        ({}, "other machines", "--renew"),
        ({"state": "unready", "endpoint": None}, "other machines", "--renew"),
        ({"spec": with_argument(PRIVATE, "--host=0.0.0.0")}, "other machines", "replace 0.0.0.0 with $HOST"),
        ({"spec": with_argument(PRIVATE, "jupyter lab")}, "other machines", "allow_remote_access"),
        ({"listener": ONLY_LOCAL, "accounts": Accounts()}, "other users' jobs", "install nftables"),
    ],
)
def test_an_open_replica_is_reported_with_the_step_that_closes_it(case, open_to, step):
    found = still_open(**case)
    assert open_to in found.text
    assert step in found.hint


@pytest.mark.parametrize(
    "case",
    [{"spec": service("chat")}, {"filtered": "machines"}, {"listener": ONLY_LOCAL}, {"nodes": table()}],
)
def test_no_other_replica_is_reported(case):
    assert still_open(**case) is None
