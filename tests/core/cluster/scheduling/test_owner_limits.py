"""The limits of owners, and the names that belong to them."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import (
    DrainNode,
    SetOwnerLimits,
    SetPolicy,
    SetQuota,
    StopJob,
    UpdateBatch,
    UpdateJob,
)
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import obstacle, plan
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.owner_limits import EVERYONE, LIFTED, LIMITS
from gpulayer.model.scheduling.quota import limits_of
from tests.core.cluster.states import batch, service, submit
from tests.core.placement.shared_cluster import Shared, array, run_leader


def limited(*sizes, owner=EVERYONE, **limits):
    cluster = Shared(*sizes)
    cluster.do(SetOwnerLimits(owner=owner, changes={name: float(value) for name, value in limits.items()}))
    return cluster


def needing(spec, **needs):
    return replace(spec, requirements=replace(spec.requirements, **needs))


def refusal(cluster, command):
    result = cluster.do(command).result
    return result.message if isinstance(result, Rejected) else None


def test_defaults_are_lowered_to_the_limits_but_a_service_gets_no_timeout():
    cluster = limited(1, max_priority=30, max_timeout_seconds=60, max_stop_grace_seconds=5, max_sandbox_mib=100)
    cluster.do(SetPolicy(half_life_seconds=0))
    cluster.start("ann", batch(), service())
    train, web = cluster.job("j-train").spec, cluster.job().spec
    assert (train.priority, train.timeout_seconds, train.stop_grace_seconds, web.timeout_seconds) == (30, 60, 5, None)
    assert {copy.sandbox_mib_max for copy in cluster.of("ann")} == {100}


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (batch(priority=100), "priority: 100 exceeds the limit of 60 for ann"),
        (batch(timeout_seconds=7200.0), "timeout: 2h exceeds the limit of 1h for ann"),
        (service(stop_grace_seconds=61.0), "stop-grace: 61s exceeds"),
        (service(pre_stop="true", pre_stop_timeout_seconds=90.0), "pre-stop-timeout: 90s exceeds"),
        (needing(batch(), disk_mib=2048), "disk: 2GiB exceeds the limit of 1GiB"),
    ],
)
def test_a_value_above_a_limit_is_refused_unless_the_owner_is_exempt(spec, text):
    limits = {"max_priority": 60, "max_timeout_seconds": 3600, "max_stop_grace_seconds": 60, "max_sandbox_mib": 1024}
    cluster = limited(1, **limits)
    cluster.do(SetOwnerLimits(owner="bob", changes=dict.fromkeys(limits, LIFTED)))
    assert text in refusal(cluster, submit(spec, owner="ann"))
    assert refusal(cluster, submit(spec, owner="bob")) is None


def limits_in_effect(cluster, owner):
    """Return the limits as the code that enforces each of them reads it."""
    policy = cluster.state.policy
    found = {key: policy.limit(owner, key) for key in LIMITS}
    gpus_milli = limits_of(cluster.state, owner).get("gpus_milli")
    found["max_gpus"] = None if gpus_milli is None else gpus_milli / 1000
    found["max_memory_mib"] = policy.quota(owner, "memory_mib")
    found["max_cpus"] = (milli := policy.quota(owner, "cpus_milli")) and milli / 1000
    found["max_kept_mib"] = None if (kept := policy.kept_mib(owner)) == LIFTED else kept
    return found


@pytest.mark.parametrize("value", [LIFTED, 90, 5], ids=["lifted", "higher", "lower"])
@pytest.mark.parametrize("key", LIMITS)
def test_an_exception_changes_only_that_limit_of_that_owner(key, value):
    common = dict.fromkeys(LIMITS, 10)
    cluster = limited(1, **common)
    cluster.do(SetOwnerLimits(owner="ann", changes={key: value}))
    assert limits_in_effect(cluster, "ann") == common | {key: None if value == LIFTED else value}
    assert limits_in_effect(cluster, "bob") == common
    assert (refusal(cluster, submit(batch(priority=80), owner="ann")) is None) == (key == "max_priority" and value != 5)
    # Nor does a later exception undo an earlier one.
    other = next(each for each in LIMITS if each != key)
    cluster.do(SetOwnerLimits(owner="ann", changes={other: 20}), SetOwnerLimits(owner="ann", changes={key: None}))
    assert limits_in_effect(cluster, "ann") == common | {other: 20}


def test_an_update_cannot_exceed_a_limit_but_keeps_what_the_job_had():
    cluster = Shared(1)
    cluster.submit("ann", service(priority=90), batch(timeout_seconds=30.0))
    cluster.do(SetOwnerLimits(owner="ann", changes={"max_priority": 60.0, "max_timeout_seconds": 60.0}))
    assert refusal(cluster, UpdateJob(job="j-web", spec=service(priority=90, ports=2), revision=1)) is None
    assert "exceeds" in refusal(cluster, UpdateJob(job="j-web", spec=service(priority=91), revision=2))
    change = UpdateBatch(job="j-train", parallelism=None, priority=50, preemptible=False, timeout_seconds=0.0)
    assert "exceeds" in refusal(cluster, replace(change, priority=61))
    assert (refusal(cluster, change), cluster.job("j-train").spec.timeout_seconds) == (None, 60)


@pytest.mark.parametrize(
    ("limit", "needs", "text"),
    [
        ({"max_cpus": 2.5}, {"cpus_milli": 1000}, "the CPU limit of ann is 2.5: 2 in use, 1 more needed"),
        ({"max_memory_mib": 2048}, {"memory_mib": 1024}, "the memory limit of ann is 2GiB: 2GiB in use, 1GiB more"),
    ],
)
def test_work_above_a_limit_on_cpus_or_memory_waits_and_lets_others_pass(limit, needs, text):
    cluster = limited(4, owner="ann", **limit)
    cluster.submit("ann", needing(batch("sweep", completions=9), **needs))
    cluster.start("bob", needing(batch("other", completions=3), **needs))
    assert (len(cluster.of("ann")), len(cluster.of("bob"))) == (2, 3)
    assert text in cluster.reason("sweep", 2).text
    cluster.end(cluster.of("ann")[0])
    assert cluster.planned() == ["sweep"]
    large = needing(batch(), **{key: value * 3 for key, value in needs.items()})
    assert "at once" in obstacle(cluster.state, large, "ann").text


def test_a_job_above_its_cpu_limit_preempts_nothing_until_the_limit_is_raised():
    cluster = limited(1, owner="ann", max_cpus=0)
    cluster.start("bob", batch("low", gpus=1, priority=10, preemptible=True))
    cluster.submit("ann", needing(batch("high", gpus=1, priority=90), cpus_milli=1000))
    assert not plan(cluster.state, {}).preemptions
    cluster.do(SetOwnerLimits(owner="ann", changes={"max_cpus": None}))
    assert (bool(plan(cluster.state, {}).preemptions), cluster.state.policy.limits) == (True, {})


def one_cpu(spec):
    return needing(spec, cpus_milli=1000)


def test_preemption_makes_only_as_much_room_as_the_cpu_limit_allows_while_the_victims_stop():
    cluster = limited(4, owner="ann", max_cpus=1)
    cluster.start("bob", array("cheap", priority=10, preemptible=True))
    cluster.submit("ann", *(one_cpu(batch(f"urgent{each}", gpus=1, priority=90)) for each in range(4)))
    for _ in range(4):
        cluster.do(as_command(plan(cluster.state, {})))
    assert sum(bool(copy.withdrawn) for copy in cluster.of("bob")) == 1


def test_a_claim_keeps_its_cpus_from_the_owners_other_jobs():
    cluster = limited(1, owner="ann", max_cpus=1)
    cluster.start("bob", batch("cheap", gpus=1, priority=10, preemptible=True))
    cluster.submit("ann", one_cpu(batch("urgent", gpus=1, priority=90)))
    cluster.do(as_command(plan(cluster.state, {})))
    cluster.submit("ann", one_cpu(batch("cpu", priority=95)))
    assert cluster.planned() == []
    cluster.release_stopped()
    assert cluster.planned() == ["urgent"]


def test_a_claim_above_a_lowered_cpu_limit_keeps_no_gpu_idle():
    cluster = Shared(1)
    cluster.start("bob", batch("cheap", gpus=1, priority=10, preemptible=True))
    cluster.submit("ann", one_cpu(batch("urgent", gpus=1, priority=90)))
    cluster.do(as_command(plan(cluster.state, {})), SetOwnerLimits(owner="ann", changes={"max_cpus": 0}))
    cluster.release_stopped()
    assert cluster.planned() == ["cheap"]


@pytest.mark.parametrize("gpus", [0, 1])
@pytest.mark.parametrize(("replicas", "cpus"), [(1, 1), (3, 3), (4, 2), (3, 1)])
def test_a_rolling_update_at_the_cpu_limit_finishes_within_it(replicas, cpus, gpus):
    cluster, spec = limited(8, max_cpus=cpus), one_cpu(service(gpus=gpus, replicas=replicas, spread="any"))
    cluster.start("ann", spec)
    cluster.start("ann", one_cpu(array("more", gpus=0, priority=90)))
    cluster.do(UpdateJob(job="j-web", spec=replace(spec, argv=("/bin/new",)), revision=1))
    assert max(len(cluster.of("ann")) for _ in run_leader(cluster)) == cpus
    assert cluster.job().rollout is None
    assert [(copy.replica.job, copy.revision) for copy in cluster.of("ann")] == [("j-web", 2)] * cpus


def test_an_owner_at_the_cpu_limit_does_not_block_a_drain():
    cluster = limited(2, 2, max_cpus=1)
    cluster.start("ann", one_cpu(service(gpus=1)), one_cpu(array("more")))
    cluster.do(DrainNode(node="n-n1"))
    assert max(len(cluster.of("ann")) for _ in run_leader(cluster, 20)) == 2
    assert [(copy.replica.job, copy.node) for copy in cluster.of("ann")] == [("j-web", "n-n2")]


def gpu_limits(cluster):
    return [limits_of(cluster.state, owner).get("gpus_milli") for owner in ("ann", "bob")]


def test_a_quota_and_max_gpus_are_one_limit_and_the_last_change_wins():
    cluster = limited(1, max_gpus=2)
    assert gpu_limits(cluster) == [2000, 2000]
    for change, expected in (
        (SetQuota(owner="ann", gpus_milli=4000), 4000),
        (SetOwnerLimits(owner="ann", changes={"max_cpus": 1}), 4000),
        (SetOwnerLimits(owner="ann", changes={"max_gpus": LIFTED}), None),
        (SetQuota(owner="ann", gpus_milli=0), 0),
        (SetQuota(owner="ann", gpus_milli=None), 2000),
        (SetOwnerLimits(owner="ann", changes={"max_gpus": 0.5}), 500),
        (SetOwnerLimits(owner="ann", changes={"max_gpus": None}), 2000),
        (SetOwnerLimits(owner="ann", changes={"max_gpus": LIFTED}), None),
        (SetQuota(owner="ann", gpus_milli=None), 2000),
    ):
        assert refusal(cluster, change) is None
        assert gpu_limits(cluster) == [expected, 2000]
    assert refusal(cluster, SetQuota(owner="ann", gpus_milli=None)) is not None


def test_a_plan_from_before_a_gpu_limit_for_everyone_places_only_what_is_within_it():
    cluster = Shared(2)
    cluster.submit("ann", batch("one", gpus=1), batch("two", gpus=1))
    made = as_command(plan(cluster.state, {}))
    cluster.do(SetOwnerLimits(owner=EVERYONE, changes={"max_gpus": 1}), made)
    assert len(cluster.of("ann")) == 1


@pytest.mark.parametrize(
    ("limit", "needs", "option"),
    [
        ({"max_cpus": 1}, {"cpus_milli": 2500}, "--max-cpus 2.5"),
        ({"max_memory_mib": 1024}, {"memory_mib": 1537}, "--max-memory 1537MiB"),
        ({"max_gpus": 1}, {"gpus_milli": 2000}, "--max-gpus 2"),
    ],
)
def test_the_hint_has_the_command_that_raises_the_limit_in_the_way(limit, needs, option):
    """A job above --max-cpus was told to raise the quota, which has only GPUs."""
    cluster = limited(4, owner="ann", **limit)
    hint = obstacle(cluster.state, needing(batch(), **needs), "ann").hint
    assert f"`gpulayer policy set --owner ann {option}`" in hint


def test_only_jobs_that_wait_count_as_queued():
    cluster = limited(1, max_queued_jobs=1)
    cluster.start("ann", batch("runs", gpus=1))
    cluster.start("ann", batch("waits", gpus=1))
    assert "is 1, and 1 are queued" in refusal(cluster, submit(batch("more"), owner="ann"))
    assert refusal(cluster, submit(batch("more"), owner="bob")) is None


def test_two_people_can_each_have_a_job_with_one_name():
    cluster = Shared(1)
    for owner in ("ann", "bob"):
        assert refusal(cluster, submit(batch(), f"j-{owner}", owner=owner)) is None
        assert resolve_job(cluster.state, "train", Principal(owner=owner)).id == f"j-{owner}"
    with pytest.raises(InvalidRequest, match="2 owners have a job named train: j-ann of ann, j-bob of bob"):
        resolve_job(cluster.state, "train", Principal(owner="root"))
    for owner in ("ann", "token:t-1", ""):
        assert "already used" in refusal(cluster, submit(batch(), "j-other", owner=owner))
    cluster.do(StopJob(job="j-ann", reason=Reason(code="cancelled")))
    assert [resolve_job(cluster.state, "train", Principal(owner=each)).id for each in ("ann", "root")] == [
        "j-ann",
        "j-bob",
    ]


def test_a_url_keeps_its_service_and_names_are_global_while_an_older_node_remains():
    cluster = Shared(1)
    cluster.submit("ann", service(expose=True))
    assert "the URL /s/web/ is already used" in refusal(cluster, submit(service(expose=True), "j-2", owner="bob"))
    assert cluster.do(submit(service(expose=True), "j-2", owner="bob", name_is_derived=True)).result.name == "web-2"
    assert refusal(cluster, submit(service(), "j-3", owner="bob")) is None
    assert "the URL /s/web/" in refusal(cluster, UpdateJob(job="j-3", spec=service(expose=True), revision=1))
    assert resolve_job(cluster.state, "web", Principal(owner="root")).id == "j-web"
    cluster = Shared(1)
    cluster.state = replace(cluster.state, feature_level=1)
    cluster.submit("ann", batch())
    assert "already used" in refusal(cluster, submit(batch(), "j-2", owner="bob"))
