"""Which replicas only gateways may reach, how they reach them, and which are reported as still open."""

import pytest
from msgspec.structs import replace

from gpulayer.core.gateway.tunnels import members_of, own_runs, with_way
from gpulayer.core.views.gossiped_jobs import KnownReplica
from gpulayer.core.views.open_replicas import needs_closing, notes_on_open_port, open_replicas, port_warning
from gpulayer.model.access.closed_services import is_closed, is_closed_on_node, may_use_loopback, starts_on_loopback
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replica import Endpoint, Listener, ReplicaStatus
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.record import ReplicaRecord
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.serving.gateway import Catalog, ExposedService, GatewayFacts, Target, Tunnel
from tests.core.cluster.states import service
from tests.core.sketch import facts, job, node, seen, state, table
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
def test_a_served_model_and_its_stand_in_are_closed_alike(spec, policy, closed, on_loopback):
    cluster = state(job(spec), job(service("cpu"), stands_in_for="j-chat"), policy=policy)
    for each in cluster.jobs.values():
        assert (is_closed(cluster, each), starts_on_loopback(cluster, each)) == (closed, on_loopback)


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
        assert (is_closed(cluster, new), may_use_loopback(cluster, new)) == (closed, closed and not keeps_address)
        assert is_closed_on_node(Catalog(**{setting: True}), new.id, new.spec, is_on_loopback=False) == closed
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


@pytest.mark.parametrize(
    ("spec", "address", "policy", "step"),
    [
        (MODEL, "10.0.0.1", OFF, "--gateway-only"),
        (MODEL, "10.0.0.1", ON, None),
        (MODEL, "127.0.0.1", OFF, None),
        (replace(MODEL, expose_port=9000), "10.0.0.1", ON, "--unset expose-port"),
        (service("chat", expose=True), "10.0.0.1", ON, "--close-exposed"),
        (service("chat", expose_port=9000), "10.0.0.1", ON, None),
    ],
)
def test_a_port_that_will_be_open_is_named_before_the_service_runs(spec, address, policy, step):
    waiting = job(spec)
    found = port_warning(state(node("a", advertise=address), waiting, policy=policy), table(), waiting)
    assert found is None if step is None else step in found.hint


@pytest.mark.parametrize(
    ("id", "spec", "is_on_loopback", "closed"),
    [
        ("j-chat", None, False, True),
        ("j-cpu", None, False, True),
        ("j-new", None, False, False),
        ("j-new", None, True, True),
        ("j-new", MODEL, False, True),
        ("j-new", service(), False, False),
    ],
)
def test_a_node_follows_the_catalog_and_closes_what_that_does_not_list_yet(id, spec, is_on_loopback, closed):
    assert is_closed_on_node(replace(CATALOG, is_gateway_only=True), id, spec, is_on_loopback=is_on_loopback) == closed
    assert not is_closed_on_node(CATALOG, id, spec, is_on_loopback=is_on_loopback)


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


@pytest.mark.parametrize(
    ("spec", "address", "policy", "warns"),
    [
        (MODEL, "10.0.0.1", OFF, True),
        (MODEL, "10.0.0.1", ON, False),
        (MODEL, "127.0.0.1", OFF, False),
        (replace(MODEL, public=True, shared=False), "10.0.0.1", OFF, False),
    ],
)
def test_only_a_port_that_bypasses_a_key_causes_a_warning(spec, address, policy, warns):
    nodes = node("a", advertise=address), node("b", advertise="127.0.0.1")
    cluster = state(*nodes, job(spec), job(service()), policy=policy)
    assert needs_closing(cluster) == bool(notes_on_open_port(cluster, spec)) == warns


def still_open(spec=MODEL, policy=ON, address="10.0.0.1", on_loopback=False, nodes=None, **reported):
    placed = job(spec, "a", instance={"is_on_loopback": on_loopback})
    nodes = nodes or table(seen("a", replicas={ATTEMPT: record(**reported)}))
    return list(open_replicas(state(node("a", advertise=address), placed, policy=policy), nodes))


@pytest.mark.parametrize(
    ("case", "open_to", "step"),
    [
        ({"policy": OFF}, "other machines", "--gateway-only"),
        ({}, "other machines", "--renew"),
        ({"spec": PRIVATE}, "other machines", "nftables"),
        ({"spec": with_argument(MODEL, "--host=::"), "on_loopback": True}, "other machines", "nftables"),
        ({"spec": with_argument(MODEL, "0.0.0.0"), "on_loopback": True}, "other machines", "nftables"),
        ({"on_loopback": True}, "other accounts", "nftables"),
        ({"address": "127.0.0.1"}, "other accounts", "nftables"),
        ({"on_loopback": True, "listener": ON_ALL}, "other machines", "$HOST"),
        ({"state": "unready", "endpoint": None, "listener": ON_ALL}, "other machines", "--renew"),
        ({"spec": with_argument(MODEL, "--host"), "listener": ONLY_LOCAL}, "other accounts", "nftables"),
        ({"filtered": "machines"}, "other accounts", "Unix account"),
    ],
)
def test_an_open_replica_is_reported_with_the_step_that_closes_it(case, open_to, step):
    (found,) = still_open(**case)
    assert found.open_to == open_to
    assert step in found.hint


@pytest.mark.parametrize(
    "case", [{"spec": service("chat")}, {"filtered": "machines and accounts"}, {"endpoint": None}, {"nodes": table()}]
)
def test_no_other_replica_is_reported(case):
    assert still_open(**case) == []
