"""Remember that a model lacks the weights that its owner has asked for, and decide what that means for `--uses`.

    pending ── its training fails, or its files cannot be served ──> missing
    updating ── rolled back automatically ──> missing
    missing ── a rerun of the training ──> pending (renewed_updates.py)
    missing ── AcceptWeights, a rollback, or an update that is more than a patch ──> as if nothing had been asked

The old revision keeps answering all the while.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import AcceptWeights
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.core.cluster.weights.source_jobs import failed_sources, may_renew
from gpulayer.model import history
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.files.pending_weights import MissingUpdate
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX, JobWarning
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.exits import TIMEOUT
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job

# After that, the owner has either seen the failure or moved on, and a forgotten state must not block their scripts.
REFUSAL_SECONDS = 86400.0


def after_drop(state: ClusterState, model: Job, why: Reason) -> MissingUpdate | None:
    """Return the state of a model whose pending revision is given up."""
    assert model.pending is not None
    if not history.records_missing_updates(state):
        return None
    failed = failed_sources(state, model.pending.spec)
    was_cancelled = bool(failed) and all(outcome.result == "cancelled" for _, outcome in failed)
    hint = "; ".join(filter(None, (why.hint, _way_to_new_weights(state, model), _way_to_old_weights(model))))
    refuses_until_utc = None if was_cancelled else state.time_utc + REFUSAL_SECONDS
    return MissingUpdate(reason=replace(why, hint=hint), refuses_until_utc=refuses_until_utc, pending=model.pending)


def after_rollback(state: ClusterState, model: Job, restored: JobSpec, why: Reason) -> MissingUpdate | None:
    """Return the state of a model whose current revision has failed."""
    lost = [
        each for each in model.revisions.sources_of(model.revision) if each.weights not in restored.requirements.weights
    ]
    if not lost or model.pending is not None:
        return model.missing_update
    text = f"revision {model.revision}, with the weights from {lost[0].name}, failed: {why.text or why.code:.300}"
    again = f"see `gpulayer job logs {model.id}`, and then repeat your `gpulayer serve` command"
    reason = DEPENDENCY_FAILED.reason(text, hint=f"{again}; {_way_to_old_weights(model)}")
    return MissingUpdate(reason=reason, refuses_until_utc=state.time_utc + REFUSAL_SECONDS)


def after_patch(model: Job, changed_options: Sequence[str]) -> MissingUpdate | None:
    """Return the state of a model after a change of single options, which a renewed update must not undo."""
    missing = model.missing_update
    if missing is None or missing.pending is None:
        return missing
    if all(OPTIONS[name].in_place for name in changed_options):
        patched = tuple(sorted({*missing.pending.patched, *changed_options}))
        return replace(missing, pending=replace(missing.pending, patched=patched))
    # Options such as `env` and `command` hold the plan for the old weights, so they cannot be carried over.
    again = "for new weights, train again and repeat your `gpulayer serve` command, because its options have changed"
    reason = replace(missing.reason, hint=f"{again}; {_way_to_old_weights(model)}")
    return replace(missing, reason=reason, pending=None)


def with_way_on(state: ClusterState, placeholder: Job, why: Reason) -> Reason:
    """Add a hint to the failure of a model that has never run."""
    if not history.records_missing_updates(state) or placeholder.spec.kind != "service":
        return why
    return replace(why, hint="; ".join(filter(None, (why.hint, _way_to_new_weights(state, placeholder)))))


def _way_to_new_weights(state: ClusterState, model: Job) -> str:
    assert model.pending is not None
    failed = [job for job, _ in failed_sources(state, model.pending.spec) if may_renew(job, model)]
    if not failed:
        return "for new weights, correct that, and repeat your `gpulayer serve` command"
    source = failed[0]
    option = " --failed" if source.tasks is not None else ""
    if source.spec.can_resume and source.outcome is not None and source.outcome.reason.code == TIMEOUT.code:
        option = " --resume"
    rerun = f"for new weights, run `gpulayer job rerun {source.id}{option}`"
    if source.spec.bundle is not None:
        rerun += ", with `--bundle .` if you have corrected its code or data"
    elif source.spec.snapshot is not None:
        rerun += ", with `--current-code` if you have corrected its code"
    # The failed job may be pruned by the time that this is read.
    return f"{rerun}; if you submit a new training instead, repeat your `gpulayer serve` command"


def _way_to_old_weights(model: Job) -> str:
    return f"to keep the old weights, run `gpulayer model accept {model.name}`"


def accept_weights(state: ClusterState, command: AcceptWeights) -> Applied:
    model = state.jobs.get(command.job)
    if model is None or model.stopping is not None or model.spec.kind != "service":
        name = command.job if model is None else model.name
        return rejected(state, "refused", f"{name} is not a live model", "see gpulayer job list")
    if model.pending is not None:
        hint = f"to give that update up, run gpulayer job rollback {model.name}"
        return rejected(state, "refused", f"{model.name} is waiting for new weights", hint)
    if model.missing_update is None and model.dropped_update is None:
        return finish(state, model, ())
    event = event_of(state, "job.weights_accepted", f"{model.name} keeps its old weights", job=model.id)
    return finish(state, replace(model, missing_update=None, dropped_update=None), (event,))


def refusal_of_use(state: ClusterState, owner: str, spec: JobSpec, now_utc: float) -> Rejected | None:
    """Refuse a job that would report on other weights than its owner has just asked for."""
    for model, missing in _missing_updates(state, spec):
        if model.owner == owner and now_utc < (missing.refuses_until_utc or 0.0):
            message = f"uses: {model.name} still has its old weights, because {missing.reason.text}"
            return Rejected(code="refused", message=message, hint=missing.reason.hint, field="uses")
    return None


def warnings_of_use(state: ClusterState, spec: JobSpec) -> tuple[JobWarning, ...]:
    texts = (
        f"it was submitted for the old weights of {model.name}, whose update is missing because {missing.reason.text}"
        for model, missing in _missing_updates(state, spec)
    )
    return tuple(JobWarning(code="old_weights", text=text[:TEXT_LENGTH_MAX], replicas=()) for text in texts)


def _missing_updates(state: ClusterState, spec: JobSpec) -> list[tuple[Job, MissingUpdate]]:
    models = (state.jobs.get(id) for id in dict.fromkeys(used.job for used in spec.used_models))
    return [(model, model.missing_update) for model in models if model and model.missing_update]
