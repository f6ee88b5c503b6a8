"""What follows a model to its new owner and back, and what keeps it from being given."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.owner_changes import obstacle_to_giving
from gpulayer.core.cluster.access.secrets import assigned_secrets
from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.gateway.model_routes import resolver_of
from gpulayer.core.cluster.gateway.route_bindings import bound
from gpulayer.core.gateway.key_access import covers
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.usage.meter import hold_changes
from gpulayer.model.access.keys import KeyRules
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.applied_set import SetMember
from tests.core import sketch
from tests.core.cluster.exposed_services import WEB, update
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, gpu, service, submit, succeeded
from tests.core.gateway.catalogs import catalog_of

FAIL = cmd.EndRollout(job=WEB, revision=2, failed=CANCELLED)
ROUTE = ModelRoute(name="chat", targets=(("web@ann", 1),))


def secret(owner, value):
    return cmd.SetSecret(owner=owner, name="S", value=Sealed(key_id="cluster", nonce=bytes(12), ciphertext=value))


def key(letter, job="", **rules):
    return cmd.CreateToken(token=f"t-{letter}", role="invoke", digest=letter * 64, job=job, rules=KeyRules(**rules))


def serving(**options):
    spec = service(**{"gpus": 1, "models": ("m",), "expose": True, "shared": True, "secrets": ("S",)} | options)
    cluster = Cluster(cmd.CreateCluster(cluster_id="c-1", feature_level=6), admit("n1", gpu("g0"), gpu("g1")))
    cluster.do(secret("ann", b"hers"), secret("bob", b"his"), submit(spec, owner="ann"))
    cluster.plan()
    return cluster


def give(cluster):
    job = cluster.job()
    return cluster.do(cmd.GiveJob(job=WEB, owner="bob", spec=job.spec, revision=job.revision)).result


def opening(cluster):
    catalog = catalog_of(cluster.state)
    return [each.id for each in catalog.keys if covers(each, catalog.services[0])]


def test_keys_and_routes_follow_the_model_there_and_back():
    cluster = serving()
    cluster.do(key("a", "web", owner="cy", job_owner="ann"), key("b", owner="ann", scope="own_models"))
    cluster.do(key("c", "web", owner="cy", job_owner="dan"), key("d", owner="cy", scope="own_models"))
    cluster.do(cmd.SetRoute(route=bound(cluster.state, ROUTE)))
    give(cluster)
    for owner in ("bob", "ann"):
        assert (cluster.job().owner, opening(cluster)) == (owner, ["t-a", "t-b"])
        assert [leaf.job for leaf in resolver_of(cluster.state).leaves("chat")] == [WEB]
        assert bound(cluster.state, ROUTE) == cluster.state.routes["chat"]
        cluster.do(FAIL)


def test_the_new_owner_can_shut_the_former_one_out():
    cluster = serving()
    cluster.do(key("b", owner="ann", scope="own_models"))
    give(cluster)
    cluster.do(cmd.ParkJob(job=WEB))
    cluster.do(update(cluster, shared=False))
    assert (cluster.job().owner, opening(cluster)) == ("bob", [])


def test_the_way_back_stays_open_during_the_update():
    cluster = serving()
    give(cluster)
    cluster.do(secret("ann", b"newer"))
    for command in (cmd.RemoveSecret(owner="ann", name="S"), submit(batch("web"), "j-2", owner="ann"), update(cluster)):
        assert isinstance(cluster.do(command).result, Rejected)
    values = [assigned_secrets(cluster.state, cluster.job(), revision)[0].value.ciphertext for revision in (1, 2)]
    assert values == [b"hers", b"his"]


def test_the_gpus_count_for_the_new_owner_and_no_set_prunes_the_model():
    cluster, index = serving(), Index()
    before = cluster.state = replace(cluster.state, sets={"s": {"services.web": SetMember(id=WEB, is_created=True)}})
    index.follow(before)
    assert isinstance(give(cluster), Accepted)
    index.follow(cluster.state)
    assert [index.used_by[owner, "gpus_milli"] for owner in ("ann", "bob")] == [0, 1000]
    assert [account.owner for each in hold_changes(before, cluster.state) for account, _ in each.held] == ["bob"]
    assert not cluster.state.sets["s"]["services.web"].is_created


@pytest.mark.parametrize(
    ("options", "commands", "why"),
    [
        ({"models": ()}, (), "not a served model"),
        ({"shared": False}, (), "not shared"),
        ({"stateful": True}, (), "stateful"),
        ({}, (submit(batch("web"), "j-2", owner="bob"),), "already has a job"),
        ({}, (cmd.SetQuota(owner="bob", gpus_milli=500),), "no room"),
        ({}, (key("b", owner="bob"), cmd.RemovePerson(name="bob")), "was removed"),
        ({"priority": 5}, (cmd.SetOwnerLimits(owner="bob", changes={"max_priority": 1}),), "exceeds the limit"),
    ],
)
def test_what_is_not_safe_is_refused(options, commands, why):
    cluster = serving(**options)
    cluster.do(*commands)
    assert why in give(cluster).message
    assert (cluster.job().owner, cluster.job().revision) == ("ann", 1)


@pytest.mark.parametrize(
    ("unfit", "problem"),
    [
        (sketch.model(stands_in_for="j-other"), "chat is not a served model"),
        (sketch.job(batch()), "train is not a served model"),
        (sketch.model(stopping=succeeded()), "chat is stopping, or has ended"),
    ],
)
def test_a_stand_in_a_batch_job_and_a_stopping_model_are_not_given(unfit, problem):
    assert obstacle_to_giving(sketch.state(unfit), unfit, "bob").message == problem
