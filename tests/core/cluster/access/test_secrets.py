"""Test which version of a secret each revision gets, what is retained, and the limits."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Accepted
from gpulayer.core.cluster.commands import (
    EndRollout,
    KeepInstance,
    RemoveSecret,
    ReplaceReplicas,
    ScaleJob,
    SetSecret,
    UpdateJob,
)
from gpulayer.core.orders.changes import all_orders, bytes_of, order_changes
from gpulayer.model.jobs import secret
from gpulayer.model.jobs.secret import Sealed
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.states import Cluster, admit, ended, service, submit, succeeded

WEB = service(secrets=("hf=HF_TOKEN",), spread="any")
REMOVE = RemoveSecret(owner="ann", name="hf")


def stored(value, name="hf", owner="ann"):
    return SetSecret(owner=owner, name=name, value=Sealed(key_id="cluster", nonce=bytes(12), ciphertext=value))


def running():
    cluster = Cluster(admit("n1"), admit("n2"), stored(b"one"), submit(WEB, owner="ann"))
    cluster.plan()
    return cluster


def update(cluster, spec=WEB, **more):
    return cluster.do(UpdateJob(job="j-web", spec=spec, revision=cluster.job().revision, **more)).result


def start_replacement(cluster):
    cluster.do(ReplaceReplicas(job="j-web", revision=cluster.job().revision, replicas=(0,)))
    cluster.plan()


def finish_update(cluster):
    start_replacement(cluster)
    old = cluster.job().replicas[0].assignment.attempt
    cluster.do(KeepInstance(job="j-web", replica=0, attempt=old + 1), ended(succeeded(), attempt=old))
    cluster.do(EndRollout(job="j-web", revision=cluster.job().revision))


def values(cluster):
    """Return the values in the assignments, by replica and attempt."""
    orders = sorted((id, order) for own in all_orders(cluster.state).values() for id, order in own.items())
    return [each.value.ciphertext for _, order in orders for each in order.secrets]


def retained(cluster):
    return [each.value.ciphertext for each in cluster.state.secrets["ann"]["hf"].versions]


def test_a_new_value_changes_no_assignment_and_reaches_no_replica_of_the_revision():
    cluster = running()
    before = cluster.state
    cluster.do(stored(b"two"))
    assert order_changes(before, cluster.state) == {}
    assert update(cluster) == Accepted(job="j-web", name="web")
    assert cluster.job().revision == 1
    update(cluster, replace(WEB, priority=60))
    assert cluster.job().rollout is None, "an update in place must stay one"
    cluster.do(ScaleJob(job="j-web", replicas=2))
    cluster.plan()
    assert values(cluster) == [b"one", b"one"]


def test_a_renewal_takes_the_current_value_and_its_failure_returns_to_the_old_one():
    cluster = running()
    cluster.do(stored(b"two"))
    update(cluster, renews=True)
    start_replacement(cluster)
    assert values(cluster) == [b"one", b"two"]
    cluster.do(stored(b"three"), EndRollout(job="j-web", revision=2, failed=Reason(code="exit_nonzero")))
    cluster.do(ended(succeeded(), attempt=2), ScaleJob(job="j-web", replicas=2))
    cluster.plan()
    assert values(cluster) == [b"one", b"one"]


@pytest.mark.parametrize(("is_recreated", "expected"), [(False, b"one"), (True, b"new")])
def test_a_rollback_restores_the_value_unless_the_secret_was_removed(is_recreated, expected):
    cluster = running()
    first = cluster.job().spec
    update(cluster, replace(WEB, secrets=()))
    assert cluster.do(REMOVE).result.code == "refused", "the old revision is still running"
    finish_update(cluster)
    cluster.do(stored(b"two"))
    if is_recreated:
        assert cluster.do(REMOVE).state.secrets == {}
        assert update(cluster, first, back_to=1).code == "not_found"
        cluster.do(stored(b"other"), stored(b"new"))
    update(cluster, first, back_to=1)
    finish_update(cluster)
    assert values(cluster) == [expected]


def test_names_belong_to_their_owner():
    cluster = running()
    assert cluster.do(submit(replace(WEB, name="b"), owner="bob")).result.code == "not_found"
    assert cluster.do(submit(replace(WEB, name="b"))).result.code == "refused"
    cluster.do(stored(b"bob's", owner="bob"))
    assert cluster.do(RemoveSecret(owner="bob", name="hf")).result == Accepted(name="hf")
    assert values(cluster) == [b"one"]


def test_a_request_cannot_choose_a_version():
    cluster = running()
    cluster.do(stored(b"two"))
    cluster.do(submit(replace(cluster.job().spec, name="x"), owner="ann"))
    cluster.plan()
    assert values(cluster) == [b"one", b"two"]


def test_counts_and_sizes_are_bounded():
    cluster = Cluster(*(stored(b"x", name=f"s{number}") for number in range(secret.PER_OWNER_MAX)))
    assert cluster.do(stored(b"x")).result.code == "refused"
    assert cluster.do(stored(b"y", name="s0")).result == Accepted(name="s0")
    assert "secrets of ann" in cluster.do(stored(bytes(secret.OWNER_BYTES_MAX), name="s0")).result.message
    large = bytes(secret.OWNER_BYTES_MAX - 256)
    owners = range(secret.CLUSTER_BYTES_MAX // secret.OWNER_BYTES_MAX)
    assert "secrets of the cluster" in cluster.do(*(stored(large, owner=f"o{each}") for each in owners)).result.message


def test_the_size_of_an_assignment_includes_its_secrets():
    names = [f"{'n' * 60}{number}" for number in range(secret.PER_JOB_MAX)]
    spec = service(secrets=tuple(f"{name}={name.upper()}" for name in names))
    commands = [stored(bytes(secret.VALUE_BYTES_MAX + 16), name=name) for name in names]
    cluster = Cluster(admit("n1"), *commands, submit(spec, owner="ann"))
    cluster.plan()
    (order,) = all_orders(cluster.state)["n-n1"].values()
    assert len(order.secrets) == len(names)
    assert len(encode(order)) <= bytes_of(order)


def test_secrets_survive_a_snapshot():
    state = running().state
    assert decode(ClusterState, encode(state)) == state
