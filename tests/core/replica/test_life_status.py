"""A status says what its replica is waiting for, where a phase alone does not."""

import pytest
from msgspec.structs import replace

from gpulayer.core.replica import life_status
from gpulayer.core.replica.life_state import BackingOff, Ended, Process, Stopping
from gpulayer.model.reasons.checkpoints import saving_before
from gpulayer.model.reasons.exits import unkillable
from tests.core.replica.story import CANCELLED, Story, service

STUCK = {"unkillable": (7,)}
UNKILLABLE = unkillable((7,))
STOPPING = Stopping(process=Process(pid=1, port=None, started=0, started_at_utc=0), reason=CANCELLED, cancelled=True)


def backing_off(*, gone, counts):
    return BackingOff(until=0, next_start_at_utc=None, gone=gone, counts=counts, reason=CANCELLED, cause="")


def status_of(phase, **fields):
    return life_status.status(replace(Story(service()).life, phase=phase, **fields))


@pytest.mark.parametrize(
    ("phase", "fields", "state", "reason"),
    [
        (STOPPING, {}, "stopping", CANCELLED),
        (STOPPING, {"is_saving": True}, "stopping", saving_before(CANCELLED)),
        (STOPPING, {"is_saving": True, **STUCK}, "stopping", UNKILLABLE),
        (backing_off(gone=False, counts=True), {}, "backing_off", CANCELLED),
        (backing_off(gone=False, counts=True), STUCK, "stopping", UNKILLABLE),
        (backing_off(gone=False, counts=False), {}, "stopping", CANCELLED),
        (backing_off(gone=True, counts=False), {}, "backing_off", CANCELLED),
        (Ended(outcome=None, gone=False), STUCK, "stopping", UNKILLABLE),
    ],
)
def test_a_save_or_a_remaining_process_shows_in_the_status(phase, fields, state, reason):
    status = status_of(phase, **fields)
    assert (status.state, status.reason) == (state, reason)


def test_an_attempt_whose_processes_are_gone_has_ended_although_one_was_stuck():
    assert status_of(Ended(outcome=None, gone=True), **STUCK).state == "ended"
