"""Which instance has never worked in its directory, and so may try another one."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.services.directory_trials import has_only_failed, may_change_directory
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus, Streaks
from tests.core.cluster.states import CANCELLED, service
from tests.core.sketch import job


def status(*, run, failed_starts=0, start_failed=False):
    attempt = AttemptId(ReplicaId("j-web", 0), 1)
    streaks = Streaks(failed_starts=failed_starts)
    return ReplicaStatus(attempt=attempt, state="backing_off", run=run, start_failed=start_failed, streaks=streaks)


@pytest.mark.parametrize(
    ("spec", "reported", "has_failed"),
    [
        (service(port=True), status(run=1, start_failed=True), True),
        (service(port=True), status(run=2, failed_starts=2), False),
        (service(port=False), status(run=1, failed_starts=1), True),
        (service(port=False), status(run=3, failed_starts=2), False),
        (service(port=False), status(run=0), False),
        (service(port=False, setup="make"), status(run=3, failed_starts=2), True),
        (service(port=False, setup="make"), status(run=1), False),
    ],
)
def test_without_a_port_every_run_of_the_command_must_have_failed(spec, reported, has_failed):
    assert has_only_failed(spec, reported) == has_failed


def beside(**fields):
    other = replace(job(service(), "b").replica(0).assignment, attempt=2, **fields)
    return job(service(), "a", replica={"others": (other,)})


@pytest.mark.parametrize(
    ("web", "may_change"),
    [
        (job(service(workdir="/srv"), "a"), True),
        (job(service(setup="make"), "a"), True),
        (job(service(workdir="/srv", setup="make"), "a"), False),
        (beside(withdrawn=CANCELLED), True),
        (beside(), False),
        (job(service(), "a", revision=2), False),
        (job(service(), "a", instance={"held": True}), False),
        (job(service(), "a", instance={"leaving": True}), False),
    ],
)
def test_only_a_settled_instance_changes_its_directory(web, may_change):
    assert may_change_directory(web, web.replica(0).assignment) == may_change
