"""Which directory a service's new instance gets, and where a stateful replica may run."""

import math
import random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.nodes.shutdowns import wait_seconds
from gpulayer.core.cluster.services import directory_trials
from gpulayer.core.cluster.services.returned_copies import SOON_SECONDS, with_the_work
from gpulayer.core.placement.plan import obstacle
from gpulayer.model import history
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import Cluster, admit, batch, ended, failed, gpu, service, submit, succeeded
from tests.levels import first_level

LEVEL = first_level(history.records_directories)
TRIALS_LEVEL = first_level(history.tries_other_directories)

STOPPED = Outcome(result="cancelled", reason=Reason(code="moved"))
WEB = "j-web"


def hosts(count=2, level=LEVEL):
    cluster = Cluster(*(admit(name, gpu(f"{name}0")) for name in "abc"[:count]))
    cluster.state = replace(cluster.state, feature_level=level)
    return cluster


def started(count=2, level=LEVEL, **options):
    cluster = hosts(count, level)
    cluster.do(submit(service(gpus=1, **options)))
    settle(cluster)
    return cluster


def settle(cluster):
    """Do what the nodes and the planner would do."""
    for _ in range(3):
        for each in cluster.state.instances():
            where = {"job": each.replica.job, "replica": each.replica.index, "attempt": each.attempt}
            if each.withdrawn is not None:
                cluster.do(ended(STOPPED, **where))
            elif each.gate == "closed":
                cluster.do(cmd.ReplicaPrepared(**where))
        cluster.plan()


def own(cluster, index=0):
    return cluster.job().replica(index).assignment


def place_of(cluster, index=0):
    """Return the node of the instance, and the attempt whose directory it works in."""
    instance = own(cluster, index)
    return instance and (instance.node, instance.directory_attempt)


def maintain(cluster, node="n-a"):
    cluster.do(cmd.DrainNode(node=node, by_utc=0.0), cmd.StopDrained(node=node))
    settle(cluster)
    cluster.do(cmd.UncordonNode(node=node))
    settle(cluster)


def update(cluster, *, renews=False, back_to=0, **changes):
    job = cluster.job()
    spec = job.spec_of(back_to) if back_to else replace(job.spec, **changes)
    cluster.do(cmd.UpdateJob(job=WEB, spec=spec, revision=job.revision, renews=renews, back_to=back_to, is_patch=True))
    if cluster.job().rollout is not None:
        cluster.do(cmd.ReplaceReplicas(job=WEB, revision=job.revision + 1, replicas=(0,), stops_first=True))


def finish_update(cluster):
    settle(cluster)
    cluster.do(cmd.EndRollout(job=WEB, revision=cluster.job().revision))


def move(cluster, node, *, index=0, empty=False):
    current = cluster.job().replica(index).directory
    source = None if empty else current
    return cluster.do(cmd.RestartWithFiles(job=WEB, replica=index, current=current, source=source, node=node))


def lose(cluster, node="n-a"):
    attempts = tuple(each.id for each in cluster.state.assignments(node))
    generation = cluster.state.nodes[node].generation + 1
    cluster.do(cmd.MarkLost(node=node, generation=generation, attempts=attempts, reason=Reason(code="node_lost")))
    return attempts


def bring_back(cluster, attempts, seconds_later=1.0, node="n-a"):
    generation = cluster.state.nodes[node].generation
    cluster.do(cmd.Reconcile(node=node, generation=generation, found=attempts), seconds_later=seconds_later)


# --- other services ---


def test_a_replica_that_starts_again_on_its_host_gets_its_directory_back():
    cluster = started(1)
    maintain(cluster)
    maintain(cluster)
    assert (own(cluster).attempt, place_of(cluster), own(cluster).gate) == (3, ("n-a", 1), "open")


def after_failed_starts(cluster, *, is_requested=False):
    cluster.do(cmd.TryOtherDirectory(attempt=own(cluster).id, is_requested=is_requested))
    settle(cluster)
    return place_of(cluster)[1]


def test_a_failing_replica_tries_a_new_directory_once_and_again_after_a_stop_or_maintenance():
    cluster = started(1, TRIALS_LEVEL)
    assert (after_failed_starts(cluster), own(cluster).attempt) == (1, 1)
    maintain(cluster)
    assert [after_failed_starts(cluster) for _ in range(3)] == [3, 1, 1]
    assert [each.attempt for each in cluster.job().replica(0).left] == [3]
    assert [after_failed_starts(cluster, is_requested=True) for _ in range(2)] == [5, 1]
    maintain(cluster)
    assert after_failed_starts(cluster) == 8
    maintain(cluster)
    assert [after_failed_starts(cluster) for _ in range(2)] == [10, 8]


def test_a_trial_keeps_the_gpu_from_a_queued_job():
    cluster = started(1, TRIALS_LEVEL)
    maintain(cluster)
    cluster.do(submit(batch("queued", gpus=1)))
    assert [after_failed_starts(cluster) for _ in range(2)] == [3, 1]


def test_a_trial_overrules_neither_a_restore_nor_a_discard():
    cluster = started(1, TRIALS_LEVEL)
    maintain(cluster)
    first = cluster.job().replica(0).directory
    assert after_failed_starts(cluster) == 3
    cluster.do(cmd.RestartWithFiles(job=WEB, replica=0, current=cluster.job().replica(0).directory, source=first))
    settle(cluster)
    assert (after_failed_starts(cluster), after_failed_starts(cluster, is_requested=True)) == (1, 5)
    cluster.do(cmd.ReleaseLeftFiles(job=WEB, replica=0, attempt=1, cause="discarded"))
    assert (after_failed_starts(cluster), own(cluster).attempt) == (5, 5)


def test_nothing_is_inherited_below_the_level_but_a_running_service_is_recorded_when_that_is_reached():
    cluster = started(1, LEVEL - 1)
    maintain(cluster)
    assert (own(cluster).inherits, cluster.job().replica(0).directory) == (None, None)
    cluster.do(cmd.RaiseFeatureLevel(level=LEVEL, nodes=frozenset({"n-a"})))
    maintain(cluster)
    assert place_of(cluster) == ("n-a", 2)


@pytest.mark.parametrize(
    ("changes", "directory"), [({"argv": ("new",)}, 2), ({"renews": True}, 2), ({"priority": 9}, 1)]
)
def test_only_a_revision_that_runs_alike_gets_the_directory(changes, directory):
    cluster = started(1)
    cluster.do(cmd.DrainNode(node="n-a"), cmd.StopDrained(node="n-a"))
    update(cluster, **changes)
    maintain(cluster)
    assert place_of(cluster) == ("n-a", directory)


def test_a_waiting_replica_prefers_the_host_of_its_directory():
    cluster = hosts(3)
    cluster.do(cmd.CordonNode(node="n-a"), cmd.CordonNode(node="n-b"), submit(service(gpus=1)))
    settle(cluster)
    cluster.do(cmd.DrainNode(node="n-c"), cmd.StopDrained(node="n-c"))
    settle(cluster)
    cluster.do(*(cmd.UncordonNode(node=node) for node in cluster.state.nodes))
    settle(cluster)
    assert place_of(cluster) == ("n-c", 1)


@pytest.mark.parametrize(
    ("seconds", "original", "staying"),
    [(30, "from_use", 1), (SOON_SECONDS + 60, "from_use", 2), (30, "from_start", 2), (30, "none", 2)],
)
def test_an_original_that_returns_soon_with_work_stays_whatever_its_replacement_has_written(seconds, original, staying):
    cluster = started()
    attempts = lose(cluster)
    settle(cluster)
    bring_back(cluster, attempts, seconds)
    cluster.do(cmd.FilesFound(job=WEB, replica=0, attempt=2, files="from_use"))
    if seconds < SOON_SECONDS:
        assert not with_the_work(cluster.job().replica(0).instances), "the original has not answered"
    cluster.do(cmd.FilesFound(job=WEB, replica=0, attempt=1, files=original))
    assert [each.attempt for each in with_the_work(cluster.job().replica(0).instances)] == [staying]


# --- stateful services ---


@pytest.mark.parametrize(
    "options", [{"movable": True}, {"preemptible": True}, {"max_replicas": 2, "expose": True}, {"reuse": "k"}]
)
def test_stateful_is_refused_with_options_that_give_up_files(options):
    with pytest.raises(InvalidRequest, match="cannot be combined"):
        service(stateful=True, **options)


def test_a_drain_stops_it_and_it_gets_its_gpu_back_before_the_queue():
    cluster = started(stateful=True)
    cluster.do(cmd.DrainNode(node="n-a"))
    settle(cluster)
    assert own(cluster) is None, "n-b is free, but lacks its files"
    cluster.do(submit(batch(gpus=1, completions=9, priority=90)))
    settle(cluster)
    cluster.do(cmd.UncordonNode(node="n-a"))
    settle(cluster)
    assert place_of(cluster) == ("n-a", 1)


def test_each_replica_returns_to_its_own_host_and_none_waits_behind_another():
    cluster = started(3, stateful=True, replicas=2)
    before = [place_of(cluster, index) for index in (0, 1)]
    cluster.do(cmd.ParkJob(job=WEB), cmd.CordonNode(node=before[0][0]))
    settle(cluster)
    cluster.do(cmd.ScaleJob(job=WEB, replicas=3))
    settle(cluster)
    assert [place_of(cluster, index) for index in (0, 1, 2)] == [None, before[1], ("n-c", 1)]
    assert obstacle(cluster.state, cluster.job().spec) is None
    cluster.do(cmd.UncordonNode(node=before[0][0]))
    settle(cluster)
    assert place_of(cluster) == before[0]


@pytest.mark.parametrize(
    ("options", "seconds"),
    [({}, math.inf), ({"lost_after_seconds": 3600}, 3600), ({"lost_after_silent_seconds": 9}, 9)],
)
def test_it_waits_for_its_host_unless_its_owner_has_set_a_limit(options, seconds):
    cluster = started(stateful=True, **options)
    node, spec, instance = cluster.state.nodes["n-a"], cluster.job().spec, own(cluster)
    assert wait_seconds(node, spec, instance) == seconds
    assert not wait_seconds(node, spec, replace(instance, gate="closed")), "it has written nothing yet"
    assert not wait_seconds(node, spec, replace(instance, withdrawn=Reason(code="cancelled")))


@pytest.mark.parametrize(("seconds", "place"), [(30, ("n-a", 1)), (SOON_SECONDS + 60, ("n-b", 2))])
@pytest.mark.parametrize("options", [{}, {"stop_after_seconds": 30.0}])
def test_after_its_limit_it_starts_empty_and_an_original_that_returns_soon_takes_over(seconds, place, options):
    cluster = started(stateful=True, lost_after_seconds=120, **options)
    attempts = lose(cluster)
    settle(cluster)
    assert (place_of(cluster), own(cluster).inherits) == (("n-b", 2), None)
    bring_back(cluster, attempts, seconds)
    settle(cluster)
    assert (place_of(cluster), len(cluster.state.instances())) == (place, 1)


def test_an_update_and_its_rollback_keep_the_directory_and_the_declaration():
    cluster = started()
    update(cluster, stateful=True, argv=("new",))
    settle(cluster)
    assert place_of(cluster) == ("n-a", 1)
    cluster.do(ended(failed(), attempt=2))
    settle(cluster)
    job = cluster.job()
    assert (job.revision, job.spec.argv, job.spec.stateful, place_of(cluster)) == (3, ("/bin/true",), True, ("n-a", 1))


def test_becoming_stateful_restarts_nothing_and_only_a_rollback_of_just_that_takes_it_back():
    cluster = started()
    update(cluster, stateful=True)
    assert (own(cluster).attempt, own(cluster).withdrawn, cluster.job().rollout) == (1, None, None)
    update(cluster, back_to=1)
    assert not cluster.job().spec.stateful
    update(cluster, stateful=True, argv=("new",))
    finish_update(cluster)
    update(cluster, back_to=1)
    settle(cluster)
    assert (cluster.job().spec.stateful, place_of(cluster)) == (True, ("n-a", 1))


def test_a_move_waits_for_room_and_the_directory_moves_only_when_it_has_arrived():
    cluster = started(stateful=True)
    cluster.do(submit(batch(gpus=1)))
    settle(cluster)
    move(cluster, "n-b")
    settle(cluster)
    assert (place_of(cluster), own(cluster).withdrawn) == (("n-a", 1), None)

    cluster.do(ended(succeeded(), job="j-train"))
    cluster.plan()
    replica = cluster.job().replica(0)
    assert (own(cluster).node, own(cluster).gate, replica.instance(1).withdrawn.code) == ("n-b", "closed", "moved")
    assert replica.directory.node == own(cluster).inherits.node == "n-a"
    settle(cluster)
    assert (cluster.job().replica(0).directory.node, cluster.job().replica(0).next_start) == ("n-b", None)


def test_a_move_whose_copy_has_not_finished_can_return_to_the_directory():
    cluster = started(stateful=True)
    move(cluster, "n-b")
    cluster.plan()
    move(cluster, "n-a")
    settle(cluster)
    assert place_of(cluster) == ("n-a", 1)


@pytest.mark.parametrize("seed", range(25))
def test_no_sequence_of_events_starts_a_stateful_replica_without_its_latest_files(seed):
    chance = random.Random(seed)
    cluster = started(3, stateful=True, replicas=2, spread=chance.choice(["node", "any"]))
    latest = {each.replica: (each.node, each.directory_attempt) for each in cluster.state.instances()}
    for _ in range(80):
        node = chance.choice(sorted(cluster.state.nodes))
        index = chance.randrange(2)
        job = cluster.job()
        instances = cluster.state.instances()
        instance = chance.choice(instances) if instances else None
        where = instance and {"job": WEB, "replica": instance.replica.index, "attempt": instance.attempt}
        match chance.randrange(12):
            case 0:
                cluster.do(cmd.DrainNode(node=node))
            case 1 | 2:
                cluster.do(cmd.UncordonNode(node=node))
            case 3:
                move(cluster, node, index=index)
            case 4:
                update(cluster, argv=(str(job.revision),))
            case 5:
                cluster.do(cmd.ScaleJob(job=WEB, replicas=index + 1), cmd.StopReplica(job=WEB, replica=index))
            case 6 if job.rollout is not None:
                cluster.do(cmd.EndRollout(job=WEB, revision=job.revision, failed=chance.choice([None, STOPPED.reason])))
            case 7 | 8 if instance and instance.withdrawn:
                cluster.do(ended(STOPPED, **where))
            case 9 | 10 if instance and not instance.withdrawn and instance.gate == "closed":
                assert (instance.inherits.node, instance.inherits.attempt) == latest[instance.replica]
                cluster.do(cmd.ReplicaPrepared(**where))
                latest[instance.replica] = instance.node, instance.directory_attempt
            case _:
                cluster.plan()
        for replica in cluster.job().replicas:
            assert sum(each.withdrawn is None for each in replica.instances) <= 1


@pytest.mark.parametrize(
    ("changes", "stage"), [({}, "returned"), ({"node": "n-b"}, None), ({"held": True}, None), ({"leaving": True}, None)]
)
def test_a_trial_returns_only_on_the_same_node_and_only_if_nothing_else_concerns_the_instance(changes, stage):
    cluster = started(1, TRIALS_LEVEL)
    maintain(cluster)
    after_failed_starts(cluster)
    instance = replace(own(cluster), **changes)
    job = replace(cluster.job(), replicas=(replace(cluster.job().replica(0), assignment=instance),))
    trial = directory_trials.next_trial(cluster.state, job, instance, is_requested=False)
    assert (trial and trial.stage) == stage


def test_an_instance_that_must_not_run_twice_is_stopped_if_it_returns_on_a_drained_node():
    cluster = started(1, stop_after_seconds=60)
    attempts = lose(cluster)
    cluster.do(cmd.DrainNode(node="n-a"))
    bring_back(cluster, attempts)
    [returned] = cluster.job().replica(0).instances
    assert (own(cluster), returned.withdrawn.code, returned.leaving) == (None, "moved", False)
