"""Which sandboxes and copies of a checkpoint the nodes must keep, and for which job."""

import pytest

from gpulayer.core.cluster.checkpoints import checkpoints, resumption
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.state.replicas import Replica, Tasks
from tests.core.cluster.states import batch, failed, succeeded
from tests.core.sketch import job, node, reserved, state

SANDBOX = Saved(node="a", attempt=2)
OLDER = Saved(node="b", attempt=1)
SAVED = {"checkpoints": (SANDBOX,)}
SAVING = batch(checkpoint="ck")
GANG = batch(checkpoint="ck", nodes=2, replicas=2)


@pytest.mark.parametrize(
    ("train", "places"),
    [
        (job(SAVING, "a", replica=SAVED, instance={"gate": "closed", "checkpoints": (OLDER,)}), {SANDBOX, OLDER}),
        (job(SAVING, "a", replica=SAVED, instance={"checkpoints": (OLDER,)}), {SANDBOX}),
        (job(SAVING, replica=SAVED | {"outcome": succeeded()}), set()),
        (job(GANG, replica=SAVED | {"outcome": succeeded()}), {SANDBOX}),
    ],
    ids=["restoring", "restored", "ended", "its gang may start again"],
)
def test_a_place_is_kept_while_an_attempt_may_restore_from_it(train, places):
    assert checkpoints.needed(train, train.replica(0)) == places


@pytest.mark.parametrize(
    ("outcome", "stopping", "places"),
    [(failed(), None, (SANDBOX,)), (succeeded(), failed(), ()), (None, failed(), (SANDBOX,)), (None, None, ())],
)
def test_a_task_can_be_resumed_by_its_own_outcome(outcome, stopping, places):
    sweep = job(batch(checkpoint="ck", completions=1), stopping=stopping)
    assert checkpoints.ended_with(sweep, Replica(index=0, outcome=outcome, **SAVED)) == places


def test_a_running_replica_without_a_checkpoint_names_no_attempt():
    assert checkpoints.latest_attempt(job(SAVING, "a").replica(0)) == 0


def test_a_node_has_only_the_progress_of_jobs_with_a_checkpoint():
    saving = job(SAVING, replica=SAVED)
    left = checkpoints.left_on(state(node("a"), saving, job(batch("plain"), replica=SAVED)), "a")
    assert [each.id for each, _ in left] == [saving.id]


def test_reserved_room_is_promised_too():
    assert checkpoints.promised_nodes(job(GANG, reservation=reserved("a", "b"))) == ["a", "b"]


def test_an_array_inherits_only_the_checkpoints_of_tasks_that_are_still_pending():
    earlier = (Saved(node="a", attempt=1, job="j-old"),)
    tasks = Tasks(pending=(1, 2), succeeded=(0, 1), checkpoints=((0, earlier), (1, earlier)))
    sweep = job(batch(checkpoint="ck", completions=2), resumes="j-old", tasks=tasks, replicas=())
    assert resumption.heirs(state(sweep, job(batch("other")))) == {("j-old", 1): sweep}
