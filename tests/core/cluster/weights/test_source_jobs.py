"""When the job that writes a model's weights has ended, and what a rerun of it submits again."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.serving.model_access import old_weights_warning
from gpulayer.core.cluster.weights.renewed_updates import placeholders_to_submit
from gpulayer.core.cluster.weights.source_jobs import failed_sources, job_paths_in, outcome_for
from gpulayer.model.jobs.files.pending_weights import MissingUpdate
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import batch, failed, service, succeeded
from tests.core.sketch import ENDED, job, model, state, user

(OF_TASK,) = job_paths_in(["job://j-train.0/out"])
CANCELLED = replace(failed(), result="cancelled")
WHY = Reason(code="dependency_failed", text="train has failed", hint="rerun it")
NEVER_STARTED = replace(failed(), reason=WHY)
WAITING = service("chat", models=("m",), weights=("job://j-train/out",))
RERUN = job(batch(), id="j-rerun", first_run="j-train")


def sweep(task_outcome, on="", *, workdir=None, outcome=None):
    spec = batch(completions=2, workdir=workdir)
    return job(spec, on, replica={"outcome": task_outcome}, stopping=outcome, outcome=outcome)


@pytest.mark.parametrize(
    ("source", "outcome"),
    [
        (sweep(None), None),
        (sweep(succeeded()), succeeded()),
        (sweep(succeeded(), "a"), None),
        (sweep(succeeded(), workdir="/p"), None),
        (sweep(succeeded(), workdir="/p", outcome=failed()), succeeded()),
        (sweep(CANCELLED, outcome=failed()), failed()),
    ],
    ids=["running", "ended", "not released", "others write there", "others have failed", "cancelled by its sweep"],
)
def test_the_named_task_decides_once_nothing_can_change_its_files(source, outcome):
    assert outcome_for(source, OF_TASK) == outcome


def test_a_pruned_job_is_no_failed_source():
    assert failed_sources(state(), WAITING) == []


def test_a_rerun_submits_the_model_that_has_failed_for_want_of_its_files():
    chat = job(WAITING, stopping=NEVER_STARTED, outcome=NEVER_STARTED)
    train = job(batch(), **ENDED)
    renewed = service("chat", models=("m",), weights=("job://j-rerun/out",))
    assert placeholders_to_submit(state(train, chat, RERUN), RERUN) == [(chat, renewed)]


@pytest.mark.parametrize(
    ("spec", "outcome", "rerun"),
    [
        (WAITING, None, RERUN),
        (WAITING, CANCELLED, RERUN),
        (service("chat", models=("m",)), NEVER_STARTED, RERUN),
        (WAITING, NEVER_STARTED, replace(RERUN, first_run="j-other")),
        (WAITING, NEVER_STARTED, replace(RERUN, spec=batch(user="ann"))),
    ],
    ids=["live", "cancelled", "with weights", "of another training", "with fewer rights"],
)
def test_a_rerun_submits_no_other_model(spec, outcome, rerun):
    assert placeholders_to_submit(state(job(spec, stopping=outcome, outcome=outcome), rerun), rerun) == []


@pytest.mark.parametrize(("owner", "hint"), [("ann", "rerun it"), ("bob", "ask ann about it")])
def test_only_its_owner_is_told_how_to_get_the_missing_weights(owner, hint):
    chat = model(missing_update=MissingUpdate(reason=WHY, refuses_until_utc=None))
    warning = old_weights_warning(state(chat), owner, user("eval", "pruned chat").spec)
    assert warning.text == "eval uses the old weights of chat, whose update was dropped, because train has failed"
    assert warning.hint == hint
