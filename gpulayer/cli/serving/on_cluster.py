"""Finish `gpulayer serve` on a cluster: update the model's job if it exists, wait for it, and print how to call it.

The leader's *plan* has the job's specification, and as `service` the job that an earlier `serve` has made, if any. With
a `service`, commands/serve.py calls `serve_again`. Otherwise it submits the job itself, and calls `follow`.

An *idle* model has no replica until a request *wakes* it. A *parked* one stays at zero until it is scaled. For example,
repeating `serve` leaves an idle model that has worked unloaded, but starts it if its processes change, to test them.
After a failed start, `_after_failure` rolls the job back, parks it, or lets it retry. A *placeholder* is the plan for
weights that another job has yet to write.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import NamedTuple

from gpulayer.cli.errors import Interrupted
from gpulayer.cli.gateway.urls import open_port_lines, url_lines
from gpulayer.cli.jobs.follow import restored_name
from gpulayer.cli.jobs.preflight import secret_notes
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.serving.model_access import ModelAccess, access_to, access_to_own_models, access_without_key
from gpulayer.cli.serving.report import print_access
from gpulayer.cli.serving.start import ModelStart, StartFailed, has_been_ready
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.cli.weights.pending_weights import wait_for_weights
from gpulayer.client.methods.model_calls import update_for
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, JobEnded
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.serving.stand_in import cpu_sizes_of
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.system import console
from gpulayer.wire.api.job_spec import spec_from_json
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.access import ListedToken
lazy from gpulayer.wire.api.responses.job_actions import UpdatedJson
lazy from gpulayer.wire.api.responses.models import ModelPlanJson, ServedModelJson

_KEY_LABEL = "gpulayer serve"
_READY = "is ready"
_IDLE = "is idle, and loads for the next request"
_ON_CPU = "waits for a GPU, and answers on a CPU"


class Change(NamedTuple):
    """What this command has done to a service that it found."""

    before: JobStatusJson
    revision: int = 0
    """The new revision, if it has made one."""
    is_started: bool = False
    """It has started a service that had no replicas."""


def serve_again(
    client: Client, request: JobRequest, plan: ModelPlanJson, wait_seconds: float | None, *, detach: bool, json: bool
) -> None:
    service = plan["service"]
    assert service is not None
    job = Job(client, service["id"], service["name"])
    change = _brought_in_line(client, job, service, request)
    if not detach:
        follow(client, job, plan, wait_seconds, change, json=json)
        return
    if json:
        revision = change.revision or service["revision"]
        print_json({"id": job.id, "name": job.name, "revision": revision, "replayed": False, "warning": None})
    else:
        print_line(job.id)
    for line in url_lines(job, wait=True):
        note(line)


def note_changes(service: ServedModelJson, verb: str) -> None:
    note(f"{verb} {service['name']}{'' if service['restarts'] else ', without a restart'}:")
    for line in service["changes"]:
        note(f"  {line}")


def _brought_in_line(client: Client, job: Job, service: ServedModelJson, request: JobRequest) -> Change:
    """Give a model's existing service the requested options, and start it if it must prove them or was stopped."""
    before = job.status()
    arguments = update_for(service, request)
    client.on_upload = UploadPrinter()
    if arguments is not None and request.spec.requirements.has_job_paths:
        note(f"{job.name} stays as it is until the new weights are there")
        job.update(**arguments, min_healthy=0.0)
        return Change(before)
    if service["changes"]:
        note_changes(service, "updating")
        for text in secret_notes(dict(request.spec.env)):
            note(f"note: {text}")

    was_stopped = before["state"] in ("idle", "parked")
    is_failing = not (before["ready"] or was_stopped or _is_waking(before))
    # A rolling update would wait for replicas that serve nothing, and might roll back to them.
    stops_first = service["restarts"] and is_failing
    with _stopped(job, before) if stops_first else nullcontext():
        # A model is proven once it passes its check, which it does only when it is loaded.
        revision = 0 if arguments is None else _new_revision(job.update(**arguments, min_healthy=0.0))
    has_only_new_files = bool(revision) and not service["changes"]
    if has_only_new_files:
        note(f"updating {job.name}, because its local files have changed")

    has_new_processes = has_only_new_files or (bool(revision) and service["restarts"])
    # An idle model that has worked stays unloaded, because loading it could displace another.
    may_rest = before["state"] == "idle" and has_been_ready(before) and not has_new_processes
    is_at_zero = was_stopped or stops_first
    if may_rest or not is_at_zero:
        return Change(before, revision)
    job.scale(request.spec.replicas_at_start)
    return Change(before, revision, is_started=True)


@contextmanager
def _stopped(job: Job, before: JobStatusJson) -> Iterator[None]:
    """Stop a service for a change, and start it again if that change is refused."""
    job.scale(0)
    try:
        yield
    except GpulayerError:
        with suppress(GpulayerError):
            job.scale(_least_replicas(before))
        raise


def _new_revision(response: UpdatedJson) -> int:
    """Announce the update's outage, if it has one. Return 0 if it has changed nothing."""
    if "outage" in response:
        note(f"note: {response['outage']}")
    return response["revision"] if response["revision"] != response["was"] else 0


def _is_waking(status: JobStatusJson) -> bool:
    """Return whether a model that has worked is only waiting for room, or loading."""
    is_on_its_way = all(replica["last_exit"] is None for replica in status["replicas"])
    return has_been_ready(status) and is_on_its_way and not status["crash_looping"]


def _has_narrowed_access(before: JobStatusJson, after: JobStatusJson) -> bool:
    old = before["gateway"]
    new = after["gateway"]
    if not old or not new:
        return False
    is_closed = any(old.get(key) and not new.get(key) for key in ("public", "shared"))
    return is_closed or bool(new.get("private") and not old.get("private"))


def _least_replicas(status: JobStatusJson) -> int:
    scaling = status["autoscaling"]
    return max(1, scaling["min_replicas"] if scaling else sum(not each["rank"] for each in status["replicas"]))


def follow(
    client: Client,
    job: Job,
    plan: ModelPlanJson,
    wait_seconds: float | None,
    change: Change | None = None,
    *,
    json: bool,
) -> None:
    """Wait for the model, and print how to call it. Without a `change`, this command has submitted the job."""
    try:
        if any(map(is_job_path, plan["spec"].get("weights", ()))):
            wait_seconds = wait_for_weights(job, wait_seconds)
            plan, change = _as_settled(job, plan, change)
        status, state = _wait_until_callable(client, job, change, wait_seconds)
    except StartFailed as failure:
        for line in failure.error_lines:
            note(f"  {line}")
        log = f"see its whole output with: gpulayer job logs {job.name}" if failure.output else ""
        failure.hint = "; ".join(filter(None, (failure.hint, _after_failure(client, job, failure, change), log)))
        raise
    except KeyboardInterrupt:
        hint = f"repeat the command to wait again, or stop it with: gpulayer job cancel {job.name}"
        raise Interrupted(f"job {job.name} ({job.id}) keeps running", hint=hint) from None
    access = _access(client, job, status, is_for_person=console.is_terminal(1) and not json)
    service = plan.get("service")
    if state != _READY and service and service["restarts"]:
        note(f"note: the change is untested until the next request; to undo it: gpulayer job rollback {job.name}")
    for line in open_port_lines(status):
        note(line)
    print_access(
        access, plan, status, f"{plan['model']} {state} at {access.base_url}, as the job {job.name}", json=json
    )


def _as_settled(job: Job, plan: ModelPlanJson, change: Change | None) -> tuple[ModelPlanJson, Change | None]:
    """Return what the leader has made of a placeholder. An idle model is started, as after any change."""
    spec = dict(job.spec())
    status = job.status()
    del spec["revision"]
    if record := record_in(job.spec()["env"]):
        plan = plan | {"model": record.model, "engine": record.engine, "task": record.task, "spec": spec}
        note(f"{record.model}: {record.task} with {record.engine}")
    if change is None or status["revision"] == change.before["revision"]:
        return plan, change
    is_idle = status["state"] == "idle"
    if is_idle:
        job.scale(1)
    return plan, Change(change.before, status["revision"], is_started=is_idle)


def _wait_until_callable(
    client: Client, job: Job, change: Change | None, wait_seconds: float | None
) -> tuple[JobStatusJson, str]:
    """Return the model's status, and the words for its state."""
    if change is None:
        status = ModelStart(client, job).until_ready(wait_seconds)
        return status, _IDLE if status["state"] == "idle" else _READY
    status = job.status()
    if status["state"] == "idle" and not change.is_started:
        return status, _IDLE
    # An update ends the job on the CPU, and the next request starts another.
    if change.before.get("on_cpu") and not status["ready"] and _may_use_cpu(job):
        return status, _ON_CPU
    try:
        return ModelStart(client, job, revision=change.revision, before=change.before).until_ready(wait_seconds), _READY
    except JobEnded:
        # A wake that has found no room ends when its last client has left.
        status = job.status()
        if status["state"] != "idle" or change.is_started or not _is_waking(change.before):
            raise
        return status, _IDLE


def _may_use_cpu(job: Job) -> bool:
    document = {key: value for key, value in job.spec().items() if key != "revision"}
    return bool(cpu_sizes_of(spec_from_json(document)))


def _after_failure(client: Client, job: Job, failure: StartFailed, change: Change | None) -> str:
    """Keep a start that cannot succeed from holding GPUs, and return what has become of the job."""
    with suppress(GpulayerError):
        status = job.status()
        if status["ended_at_utc"] is not None:
            return ""
        if failure.is_undone:
            return f"{restored_name(status['rolled_back'])} is restored"
        has_worked = change is not None and has_been_ready(change.before)
        if change is not None and change.revision and has_worked and change.before["state"] != "parked":
            if _has_narrowed_access(change.before, status):
                return f"{job.name} keeps trying, because gpulayer job rollback {job.name} would also reopen it"
            job.rollback(change.before["revision"], min_healthy=0.0)
            return "the previous revision is restored"
        # The cluster moves a replica that keeps failing on one node.
        may_recover = not failure.is_of_request and len(client.nodes()) > 1
        is_in_use = status["ready"] or (has_worked and change is not None and not change.is_started)
        if not may_recover and not is_in_use:
            job.scale(0)
            return f"{job.name} is parked until you run serve again"
    return f"{job.name} keeps trying until gpulayer job cancel {job.name}"


def _access(client: Client, job: Job, status: JobStatusJson, *, is_for_person: bool) -> ModelAccess:
    """Create a key only if `serve` has printed none for this job. The cluster does not keep a key's secret.

    A person pastes each `export` line over the last, so their key opens all their models. A script may hand its key to
    somebody else, so that opens only this service.
    """
    is_for_owner = is_for_person and client.whoami()["name"] == status["owner"]
    printed = _printed_keys(client, status["owner"])
    for_job = [key for key in printed if key["job"] == job.name]
    for_models = [key for key in printed if is_for_owner and key.get("scope") == "own_models"]
    gateway = status["gateway"]
    # A public model needs no key, but its placeholder would replace the key of the other models.
    if gateway and gateway["public"] and not for_models:
        return access_to(client, job.id, label=_KEY_LABEL)
    earlier = [key["id"] for key in for_job + for_models if key["created_at_utc"] >= status["submitted_at_utc"]]
    if not earlier and is_for_owner:
        return access_to_own_models(client, job.id, label=_KEY_LABEL)
    if not earlier:
        return access_to(client, job.id, label=_KEY_LABEL)
    problem = (
        f"use the key that serve printed before ({earlier[-1]}), or one from: "
        f"gpulayer token create --role invoke --job {job.name}"
    )
    return access_without_key(client, job.id, problem)


def _printed_keys(client: Client, owner: str | None) -> list[ListedToken]:
    """Return the keys that `serve` has printed for this owner's models, and that this caller may have seen."""
    printed = [key for key in client.tokens() if key["label"] == _KEY_LABEL and key["user"] in (None, owner)]
    # A person has not seen the keys that were printed for their agent.
    if any(key.get("made_by_agent") for key in printed) and client.whoami()["role"] != "agent":
        return [key for key in printed if not key.get("made_by_agent")]
    return printed
