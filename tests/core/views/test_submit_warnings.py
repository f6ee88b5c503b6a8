"""Show the notes that a submit gets about a repeated command and about idle reserved GPUs."""

from types import SimpleNamespace

from msgspec.structs import replace

from gpulayer.core.views.idle_reservations import is_worth_an_outlook, warning_for
from gpulayer.core.views.submit_notes import notes_on
from tests.core.case_texts import check_cases
from tests.core.cluster.states import batch, service, succeeded
from tests.core.sketch import NOW, job, reserved, state

SMALL = job(batch("small", gpus=1))
LARGE = job(batch("large", gpus=2), reservation=reserved("a01"))
RUNNING = job(batch(gpus=1), "a0")


def test_a_repeated_command_names_the_earlier_job(snapshot):
    again = replace(job(batch()), id="j-again", name="train-2")

    def notes(*others):
        return notes_on(state(again, *others), again, "train", lambda job: False)

    check_cases(
        snapshot,
        {
            "alone": notes(),
            "queued": notes(job(batch())),
            "running": notes(job(batch(), "a")),
            "under a numbered name": notes(replace(job(batch()), name="train-3")),
            "stopping": notes(job(batch(), "a", stopping=succeeded())),
            "of another owner": notes(job(batch(), owner="bob")),
            "another command": notes(job(replace(batch(), argv=("ls",)))),
        },
    )


def test_only_a_batch_job_that_may_meet_a_reservation_is_worth_an_outlook():
    assert is_worth_an_outlook(state(), LARGE, 64)
    assert is_worth_an_outlook(state(LARGE), SMALL, 0)
    assert not is_worth_an_outlook(state(), LARGE, 65)
    assert not is_worth_an_outlook(state(), SMALL, 0)
    assert not is_worth_an_outlook(state(LARGE), job(batch()), 0)
    assert not is_worth_an_outlook(state(LARGE), job(service(gpus=2)), 0)
    assert not is_worth_an_outlook(state(replace(LARGE, reservation=reserved("a01", start_by_utc=NOW))), SMALL, 0)


def test_idle_reserved_gpus_are_explained_to_both_jobs(snapshot):
    def warning(asking, *others, **outlook):
        usual = {"start": "unknown", "behind": (), "is_reserved": False, "nodes": (), "in_the_way": ()}
        return warning_for(state(asking, *others), asking, SimpleNamespace(**usual | outlook))

    endless = SimpleNamespace(job="j-train", how="ends", gone_by_utc=None)
    reserving = {"is_reserved": True, "nodes": ("a",), "in_the_way": (endless,)}
    check_cases(
        snapshot,
        {
            "behind an own job": warning(SMALL, LARGE, RUNNING, behind=("j-large",)),
            "behind another owner": warning(SMALL, replace(LARGE, owner="bob"), RUNNING, behind=("j-large",)),
            "no idle GPU": warning(SMALL, LARGE, job(batch(gpus=2), "a01"), behind=("j-large",)),
            "reserving": warning(LARGE, RUNNING, **reserving),
            "reserving as an agent": warning(replace(LARGE, agent="t-1"), RUNNING, **reserving),
            "not reserved": warning(LARGE, RUNNING, **reserving | {"is_reserved": False}),
            "starting now": warning(LARGE, RUNNING, **reserving | {"start": "now"}),
            "behind an equal job": warning(LARGE, job(batch(gpus=2), "a01"), **reserving),
        },
    )
