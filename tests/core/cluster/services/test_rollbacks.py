"""Test what a rollback keeps of a service's access, and which revision holds its earlier weights."""

from contextlib import suppress
from functools import partial
from itertools import product

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted
from gpulayer.core.cluster.services import rollbacks
from gpulayer.core.cluster.services.updates import REVISIONS_KEPT
from gpulayer.core.gateway.catalog import services_of
from gpulayer.core.weights.wants import live_specs
from gpulayer.model import history
from gpulayer.model.access.closed_services import is_closed
from gpulayer.model.access.port_switches import is_closed_by_switch
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.services.access_options import ACCESS_OPTIONS
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.core.cluster.exposed_services import WEB, update
from tests.core.cluster.states import CANCELLED, Cluster, admit, service, submit
from tests.levels import first_level

NARROWING_LEVEL = first_level(history.narrows_rollbacks)
DELAYING_LEVEL = first_level(history.delays_wider_access)

NOT_ACCESS = {"keep_prefix", "balance", "hold_timeout_seconds", "max_wait_seconds", "drain_timeout_seconds"}
VALUES = {"models": [(), ("m",)], "expose_port": [None, 9000, 9001]}
A, B, C = (f"hf://org/{name}@{'0' * 40}" for name in "abc")


def started(level=NARROWING_LEVEL, **options):
    cluster = Cluster(admit("a"), cmd.RaiseFeatureLevel(level=level, nodes=frozenset({"n-a"})))
    cluster.do(submit(service(spread="any", **options)))
    return cluster


def every_access():
    for values in product(*(VALUES.get(name, [False, True]) for name in ACCESS_OPTIONS)):
        with suppress(InvalidRequest):
            spec = service(**dict(zip(ACCESS_OPTIONS, values, strict=True)))
            yield spec
            yield replace(spec, max_replicas=2, keep_prefix=True)


def ways_in(state, job, spec):
    """Return who can call the service, and how."""
    ways = {spec.expose_port} - {None}
    if not any(rule(state, replace(job, spec=spec)) for rule in (is_closed, is_closed_by_switch)):
        ways.add("the replica's port")
    if spec.expose or spec.models:
        callers = {"owner": True, "team": not spec.private, "users": spec.shared or spec.public, "all": spec.public}
        paths = ("/s", "/v1") if spec.models else ("/s",)
        ways |= {(caller, path) for caller, is_let_in in callers.items() if is_let_in for path in paths}
    return ways


def test_every_option_of_the_gateway_is_known_to_decide_access_or_not():
    assert {name for name, each in OPTIONS.items() if each.group == "gateway"} == {*ACCESS_OPTIONS, *NOT_ACCESS}


def test_no_requested_rollback_widens_access_or_opens_a_port():
    cluster = started(SUPPORTED_LEVEL)
    for current, earlier in product(every_access(), repeat=2):
        job = replace(cluster.job(), spec=current)
        ways = partial(ways_in, cluster.state, job)
        restored = rollbacks.restored_spec(cluster.state, job, earlier)
        assert ways(restored) <= ways(current), (current, earlier)
        assert ways(restored) == ways(earlier) or not ways(earlier) <= ways(current), (current, earlier)


@pytest.mark.parametrize(
    ("earlier", "current", "access", "closes"),
    [
        ("sh serve.sh", "sh serve.sh --api-key k1", {"expose_port": 9000}, True),
        ("sh serve.sh", "sh serve.sh --api-key=k1", {}, True),
        ("sh serve.sh --api-key k1", "sh serve.sh --api_key k2", {"expose": True, "public": True}, True),
        ("sh serve.sh --api-key k1 v1", "sh serve.sh --api-key k1 v2", {"expose_port": 9000}, False),
        ("sh serve.sh --api-key k1", "sh serve.sh", {"expose_port": 9000}, False),
        ("sh work.sh --api-key k1", "sh work.sh --api-key k2", {}, False),
    ],
)
@pytest.mark.parametrize("as_argv", [str.split, lambda script: ("sh", "-c", script)])
def test_a_rollback_that_takes_away_any_programs_key_closes_keyless_access(earlier, current, access, closes, as_argv):
    cluster = started(SUPPORTED_LEVEL)
    earlier, current = (replace(service(**access), argv=tuple(as_argv(each))) for each in (earlier, current))
    restored = rollbacks.restored_spec(cluster.state, replace(cluster.job(), spec=current), earlier)
    assert restored == (replace(earlier, expose=True, public=False, expose_port=None) if closes else earlier)


@pytest.mark.parametrize(("is_gateway_only", "closes_exposed"), [(False, False), (True, False), (True, True)])
def test_no_pair_of_revisions_widens_access(is_gateway_only, closes_exposed):
    cluster = started()
    policy = replace(cluster.state.policy, is_gateway_only=is_gateway_only, closes_exposed=closes_exposed)
    state = replace(cluster.state, policy=policy)
    for current, earlier in product(every_access(), repeat=2):
        job = replace(cluster.job(), spec=current)
        allowed = ways_in(state, job, current)
        restored = rollbacks.without_wider_access(state, job, earlier)
        assert ways_in(state, job, restored) <= allowed, (current, earlier)
        if ways_in(state, job, earlier) <= allowed:
            assert ways_in(state, job, restored) == ways_in(state, job, earlier), (current, earlier)
        for_weights = rollbacks.with_access_and_scaling(current, earlier)
        assert ways_in(state, job, rollbacks.without_wider_access(state, job, for_weights)) == allowed


def test_the_gateway_asks_for_a_key_if_the_restored_engine_does_not():
    cluster = started(models=("m",), public=True, env=(("VLLM_API_KEY", "k"),))
    earlier = replace(cluster.job().spec, env=())
    assert not rollbacks.without_wider_access(cluster.state, cluster.job(), earlier).public


def keys(*values):
    return {"argv": ("vllm", "--api-key", *values, "--seed", "1")}


def secret_key(version):
    return {"secrets": ("KEY=VLLM_API_KEY",), "secret_pins": (("KEY", version),)}


@pytest.mark.parametrize(
    ("earlier", "current", "stays_public"),
    [
        (keys("old"), keys("new"), False),
        (keys("a", "revoked"), keys("a"), False),
        ({"argv": ("vllm", "--api_key=old")}, {"argv": ("vllm", "--api_key=new")}, False),
        ({"env": (("LLAMA_API_KEY", "old"),)}, {"env": (("LLAMA_API_KEY", "new"),)}, False),
        (secret_key(1), secret_key(2), False),
        (secret_key(1), secret_key(1), True),
        (keys("a"), keys("a", "added"), True),
        (keys("a"), {"argv": ("vllm", "--api-key=a", "--seed", "2")}, True),
        (keys("a"), {}, True),
    ],
)
def test_a_replaced_key_of_the_engine_does_not_open_the_model_again(earlier, current, stays_public):
    cluster = started(models=("m",), public=True)
    spec = cluster.job().spec
    job = replace(cluster.job(), spec=replace(spec, **current))
    assert rollbacks.without_wider_access(cluster.state, job, replace(spec, **earlier)).public == stays_public


def change(cluster, *weights, failed=None, **options):
    needs = cluster.job().spec.requirements
    command = update(cluster, requirements=replace(needs, weights=weights or needs.weights), **options)
    assert isinstance(cluster.do(command).result, Accepted)
    cluster.do(cmd.EndRollout(job=WEB, revision=cluster.job().revision, failed=failed))
    cluster.do(cmd.EndRollout(job=WEB, revision=cluster.job().revision))


@pytest.mark.parametrize("level", [NARROWING_LEVEL - 1, NARROWING_LEVEL])
def test_the_earlier_weights_outlast_options_engines_and_a_failed_update(level):
    cluster = started(level, weights=(A,))
    change(cluster, B)
    for priority in range(REVISIONS_KEPT):
        change(cluster, priority=priority)
    change(cluster, B, "env://vllm")
    change(cluster, C, failed=CANCELLED)
    job = cluster.job()
    is_retained = any(A in spec.requirements.weights for spec in live_specs(job))
    assert is_retained == (level == NARROWING_LEVEL)
    if is_retained:
        assert rollbacks.with_other_weights(job, job.revision).number == 1
        assert len(job.past) == REVISIONS_KEPT + 1


def offered(cluster):
    return [
        (each.is_public, each.is_for_all_users, each.is_private, each.tcp_port) for each in services_of(cluster.state)
    ]


def serving(level=DELAYING_LEVEL, **options):
    cluster = started(level, **options)
    cluster.plan()
    return cluster


@pytest.mark.parametrize("ending", ["success", "failure", "no restart"])
@pytest.mark.parametrize(
    ("before", "change"),
    [
        ({"expose": True}, {"public": True}),
        ({"models": ("m",)}, {"shared": True}),
        ({"expose": True, "private": True}, {"private": False}),
        ({}, {"expose": True}),
        ({}, {"expose_port": 9000}),
        ({"expose": True}, {"expose_port": 9000}),
        ({"expose_port": 9000}, {"expose_port": 9001}),
    ],
)
def test_new_access_waits_for_the_success_of_its_update(before, change, ending):
    cluster = serving(**before)
    old, new = offered(cluster), offered(serving(**before | change))
    if ending != "no restart":
        cluster.do(update(cluster, argv=("v2",), **change))
        assert offered(cluster) == old
        cluster.do(cmd.EndRollout(job=WEB, revision=2, failed=CANCELLED if ending == "failure" else None))
    else:
        cluster.do(update(cluster, **change))
    assert offered(cluster) == (old if ending == "failure" else new)


def test_a_url_stays_until_the_port_that_replaces_it_has_worked():
    cluster = serving(expose=True)
    old = offered(cluster)
    cluster.do(update(cluster, argv=("v2",), expose=False, expose_port=9000))
    assert offered(cluster) == old
    cluster.do(cmd.EndRollout(job=WEB, revision=2, failed=CANCELLED))
    assert offered(cluster) == old


def test_during_an_update_only_those_can_call_whom_one_of_the_revisions_lets_in():
    cluster = serving()
    cluster.do(update(cluster, argv=("v2",)))
    state = replace(cluster.state, policy=replace(cluster.state.policy, is_gateway_only=True))
    for current, earlier in product(every_access(), repeat=2):
        job = replace(cluster.job(), spec=current, past=(replace(cluster.job().past[0], spec=earlier),))
        in_force = rollbacks.with_access_in_force(state, job).spec
        restored = rollbacks.without_wider_access(state, job, earlier)
        assert in_force.public <= current.public
        if not earlier.public and earlier.expose_port is None:
            for spec in (in_force, restored):
                callers = {way[0] for way in ways_in(state, job, spec) if isinstance(way, tuple)}
                assert callers <= {way[0] for way in ways_in(state, job, earlier) if isinstance(way, tuple)}
                assert spec.expose_port is None


@pytest.mark.parametrize("change", [{"public": False, "private": True}, {"expose_port": None}])
def test_narrower_access_applies_at_once_and_outlasts_a_failure(change):
    before = {"expose": True, "public": "public" in change, "expose_port": None if "public" in change else 9000}
    cluster = serving(**before)
    cluster.do(update(cluster, argv=("v2",), **change))
    during = offered(cluster)
    cluster.do(cmd.EndRollout(job=WEB, revision=2, failed=CANCELLED))
    assert during == offered(cluster) == offered(serving(**before | change))
