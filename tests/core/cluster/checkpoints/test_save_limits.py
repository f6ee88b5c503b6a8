"""Whose save is cut short, and for whom."""

import pytest

from gpulayer.core.cluster.checkpoints.save_limits import cut_for_claims, cut_for_preemption
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import Autoscaling, Decision
from tests.core.cluster.states import batch
from tests.core.sketch import NOW, claim, job, model, reserved, state

STOPPING = {"withdrawn": Reason(code="cancelled")}


def saving(on, instance):
    return job(batch(checkpoint="out"), on, instance=instance, save_seconds_max=900)


@pytest.mark.parametrize(
    ("on", "instance", "seconds"),
    [("a01", STOPPING, 300), ("a01", {}, None), ("a1", STOPPING, None), ("a0", STOPPING | {"node": "c"}, None)],
)
def test_a_waking_model_cuts_only_the_saves_in_its_room(on, instance, seconds):
    woken = Autoscaling(decision=Decision(was=0, replicas=1, cause="request"))
    chat = model(replica={}, is_idle=False, autoscaling=woken, claims=(claim("a0"), claim("b0")))
    (after,) = cut_for_claims(state(chat, saving(on, instance)), chat.id).instances()
    assert after.grace_seconds_max == seconds


@pytest.mark.parametrize(
    ("lender", "reservation", "seconds"),
    [
        ("j-large", reserved("a0", start_by_utc=NOW + 105), 100),
        ("j-large", reserved("a0", start_by_utc=NOW + 905), None),
        ("j-large", None, None),
        (None, reserved("a0", start_by_utc=NOW + 105), None),
    ],
)
def test_a_promised_start_cuts_only_the_save_of_a_borrower(lender, reservation, seconds):
    victim = saving("a0", {"borrowed_from": lender})
    after = cut_for_preemption(victim, victim.replicas[0].assignment, job(batch("large"), reservation=reservation), NOW)
    assert after.replicas[0].assignment.grace_seconds_max == seconds
