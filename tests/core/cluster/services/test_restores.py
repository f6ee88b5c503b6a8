"""When a restored stateful replica may start, and which attempt numbers it uses."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.services import restores
from gpulayer.core.views.restore_problems import restore_problems
from gpulayer.model import history
from gpulayer.model.jobs.files.directories import Directory
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.model.jobs.files.restores import FoundDirectory
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import Cluster, admit, gpu, service, submit
from tests.levels import first_level

LEVEL = first_level(history.searches_after_restores)

WEB = "j-web"


def backed_up(*, stateful=True, level=LEVEL, is_prepared=True):
    cluster = Cluster(admit("a", gpu("a0")), admit("b", gpu("b0")))
    cluster.state = replace(cluster.state, feature_level=level)
    cluster.do(submit(service(gpus=1, stateful=stateful)))
    cluster.plan()
    if is_prepared:
        cluster.do(cmd.ReplicaPrepared(job=WEB, replica=0, attempt=1))
    return cluster


def restored(seconds_later=0.0, **options):
    cluster = backed_up(**options)
    cluster.state = restores.restored(cluster.state, cluster.state.time_utc + seconds_later)
    return cluster


def found(attempt, last_attempt, node="n-b", job=WEB):
    directory = Directory(node=node, attempt=attempt, revision=1)
    return FoundDirectory(job=job, job_name="web", replica=0, directory=directory, last_attempt=last_attempt)


def report(cluster, node, *directories):
    cluster.do(cmd.NoteDirectories(node=node, path="/data/sandboxes", found=directories))


def waits(cluster):
    return cluster.job().replica(0).assignment.restore_wait is not None


def problems(cluster):
    return [(each.code, each.severity) for each in restore_problems(cluster.state)]


def test_a_replica_waits_until_every_member_has_reported():
    cluster = restored()
    report(cluster, "n-a", found(1, 5, "n-a"))  # later attempts have only used the backup's directory
    assert (waits(cluster), problems(cluster)) == (True, [("awaits_members", "warning")])
    report(cluster, "n-b")
    assert (waits(cluster), problems(cluster)) == (False, [])


@pytest.mark.parametrize("command", [cmd.EndRestoreWait(), cmd.RemoveNode(node="n-b")])
def test_the_time_limit_or_a_removal_ends_the_wait(command):
    cluster = restored()
    report(cluster, "n-a")
    cluster.do(command)
    assert not waits(cluster)


@pytest.mark.parametrize("options", [{"stateful": False}, {"level": LEVEL - 1}])
def test_other_services_and_earlier_backups_do_not_wait(options):
    assert not waits(restored(**options))


def test_a_choice_outlasts_the_time_limit_and_the_owners_limit_but_not_a_discard():
    cluster = restored()
    report(cluster, "n-b", found(2, 2))
    cluster.do(cmd.NoteLeftFiles(job=WEB, replica=0, files=LeftFiles(node="n-b", attempt=2, revision=1)))
    cluster.do(cmd.EndRestoreWait())
    release = cmd.ReleaseLeftFiles(job=WEB, replica=0, attempt=2, cause="over_limit")
    assert isinstance(cluster.do(release).result, Rejected)
    assert (waits(cluster), problems(cluster)) == (True, [("newer_files", "error")])
    cluster.do(replace(release, cause="discarded"))
    assert (waits(cluster), problems(cluster)) == (False, [])


def test_a_late_report_is_a_problem_and_holds_nothing_back():
    cluster = restored()
    cluster.do(cmd.EndRestoreWait())
    report(cluster, "n-b", found(2, 2))
    assert (waits(cluster), problems(cluster)) == (False, [("newer_files", "warning")])


def test_a_directory_that_was_still_behind_its_gate_in_the_backup_is_newer():
    cluster = restored(is_prepared=False)
    report(cluster, "n-a", found(1, 1, "n-a"))
    assert ("newer_files", "error") in problems(cluster)


def test_a_second_restore_of_one_backup_skips_the_numbers_of_the_first():
    attempts = []
    for seconds_later in (60, 120):
        cluster = restored(seconds_later)
        cluster.do(cmd.ReplicaRefused(job=WEB, replica=0, attempt=1, reason=Reason(code="cancelled")))
        cluster.plan()
        assert waits(cluster)
        attempts.append(cluster.job().replica(0).assignment.attempt)
    assert attempts == [162, 222]


def test_an_unknown_job_is_protected_until_its_node_reports_that_it_has_no_directory():
    cluster = restored()
    assert cluster.state.restore.protects("n-b", "j-batch")
    report(cluster, "n-b", found(1, 1, job="j-late"))
    assert [cluster.state.restore.protects("n-b", job) for job in ("j-batch", "j-late")] == [False, True]
    report(cluster, "n-b")
    assert not cluster.state.restore.protects("n-b", "j-late")


def offered(cluster):
    return [each.attempt for each in cluster.job().replica(0).restored.newer]


def test_a_second_restore_keeps_what_the_first_has_found():
    cluster = restored()
    first_backup_utc = cluster.state.restore.backup_at_utc
    report(cluster, "n-b", found(2, 2))
    assert restores.restored(cluster.state, 50.0).restore.backup_at_utc == cluster.state.time_utc

    report(cluster, "n-a", found(1, 1, node="n-a", job="j-unknown"))
    report(cluster, "n-b")
    cluster.state = restores.restored(cluster.state, 50.0)
    assert (cluster.state.restore.backup_at_utc, offered(cluster)) == (first_backup_utc, [2])


def test_only_an_attempt_that_the_restore_has_skipped_is_newer():
    cluster = restored()
    last = cluster.job().skipped_attempts
    report(cluster, "n-b", found(7, 1), found(8, last), found(9, last + 1))
    assert offered(cluster) == [8]


def test_a_service_that_is_not_stateful_is_offered_no_newer_directory():
    cluster = restored(stateful=False)
    report(cluster, "n-b", found(2, 2))
    assert offered(cluster) == []


def test_a_replica_that_was_added_after_the_restore_does_not_wait():
    cluster = restored()
    cluster.do(cmd.ScaleJob(job=WEB, replicas=2))
    cluster.plan()
    report(cluster, "n-b", replace(found(2, 2), replica=1))
    added = cluster.job().replica(1)
    assert (added.restored, added.assignment.restore_wait, added.left) == (None, None, ())


def test_a_newer_directory_is_listed_once_and_stays_until_it_is_discarded():
    cluster = restored()
    for attempt in (2, 5):
        files = LeftFiles(node="n-b", attempt=attempt, revision=1)
        cluster.do(cmd.NoteLeftFiles(job=WEB, replica=0, files=files))
    cluster.do(cmd.ReleaseLeftFiles(job=WEB, replica=0, attempt=2, cause="discarded"))
    report(cluster, "n-b", found(2, 2), found(3, 3))
    cluster.do(cmd.ReleaseLeftFiles(job=WEB, replica=0, attempt=5, cause="over_limit"))
    cluster.do(cmd.ReleaseLeftFiles(job=WEB, replica=0, attempt=3, cause="discarded"))
    states = sorted((each.attempt, each.state) for each in cluster.job().replica(0).left)
    assert (offered(cluster), states) == ([2], [(2, "unreported"), (3, "discarded"), (5, "released")])


@pytest.mark.parametrize(
    ("options", "advice"), [({}, "the newer files are in its --workdir on b"), ({"image": "redis"}, "--restore 2`")]
)
def test_newer_files_in_a_workdir_on_the_host_can_only_be_copied(options, advice):
    cluster = restored()
    report(cluster, "n-b", found(2, 2))
    job = replace(cluster.job(), spec=service(stateful=True, workdir="/srv", **options))
    assert advice in restores.reason_to_choose(cluster.state, job, job.replica(0)).hint


def test_a_wait_names_five_nodes():
    state = backed_up().state
    assert restores.awaited_members(state) == set()
    assert restores.named_nodes(state, "abcde") == "a, b, c, d, e"
    assert restores.named_nodes(state, "abcdef") == "a, b, c, d, e and others"
