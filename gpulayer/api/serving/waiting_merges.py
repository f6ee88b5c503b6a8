"""Merge `serve --update` into an update that still waits for another job's files, so that neither loses a setting."""

from collections.abc import Sequence

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.files.pending_weights import PendingWeights
from gpulayer.model.serving.plan_record import record_in, waiting_request
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_to_json
from gpulayer.wire.api.model_settings import merge_settings, settings_of

_NO_CHANGE: Json = {"engine": None, "declaration": None, "families": (), "lora": (), "arguments": (), "options": {}}


def waiting_model(own: Sequence[Job], request: Json, usual_name: str) -> Job | None:
    """Return the model that a merge means, if the request can be added to its waiting update."""
    name = request["options"].get("name")
    for job in own:
        pending = unfulfilled(job)
        waiting = None if pending is None else waiting_request(pending.spec)
        if waiting is None or _has_local_files(waiting):  # this client may not have those
            continue
        names_only_the_job = request["model"] in (job.name, *job.spec.models) and name in (None, job.name)
        names_new_weights = is_job_path(request["model"]) and job.name == (name or usual_name)
        if names_new_weights or (names_only_the_job and job.pending is not None):
            return job
    return None


def unfulfilled(job: Job) -> PendingWeights | None:
    """Return the update that waits, or the one whose training has failed."""
    return job.pending if job.missing_update is None else job.missing_update.pending


def _has_local_files(request: Json) -> bool:
    weights = request["options"].get("weights") or ()
    is_local = any(source.get("facts") for source in (request, *request["lora"]))
    return is_local or any(reference.startswith("file://") for reference in weights)


def waiting_settings(job: Job) -> Json | None:
    """Return the request of the waiting update, with the options that have been changed since."""
    pending = unfulfilled(job)
    if pending is None or (waiting := waiting_request(pending.spec)) is None:
        return None
    patches = spec_to_json(job.spec, [OPTIONS[name] for name in pending.patched])
    del patches["kind"]
    return merge_settings(waiting, _NO_CHANGE | {"options": patches, "unset": ()})


def combined_request(job: Job, request: Json) -> Json:
    """Return one request with the effect of the waiting one, followed by this one. Raises InvalidRequest."""
    waiting = waiting_settings(job)
    assert waiting is not None

    # A merge builds on the revision that serves, so that one may have a setting too.
    record = record_in(dict(job.spec.env))
    serving = settings_of(job.spec, record) if record and not job.serving.is_placeholder else None
    of_serving = [item for item in request["unset"] if serving is not None and _has_setting(serving, item)]
    of_waiting = [item for item in request["unset"] if item not in of_serving or _has_setting(waiting, item)]

    # `--lora NAME` keeps the version that waits.
    awaited = {each["name"]: each for each in waiting["lora"]}
    adapters = [each if each["name"] else awaited.get(each["model"], each) for each in request["lora"]]

    combined = merge_settings(waiting, request | {"unset": of_waiting, "lora": adapters})
    combined["options"] = combined["options"] | {"name": job.name}
    combined |= {"update": True, "merge": True}  # the waiting request may have had neither
    combined["unset"] = list(dict.fromkeys((*waiting["unset"], *of_serving)))
    if is_job_path(request["model"]):
        combined["model"] = request["model"]
    return combined


def _has_setting(settings: Json, item: str) -> bool:
    try:
        merge_settings(settings, _NO_CHANGE | {"unset": (item,)})
    except InvalidRequest:
        return False
    return True
