"""The methods of `Job`, written once: each function has the public signature and returns the request to send.

Pure. sync.py and aio.py turn them into blocking and async methods, so their first parameter is the job's handle.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from gpulayer.client.methods.calls import (
    Call,
    Feed,
    array,
    body_of,
    document,
    event_feed,
    files_of,
    find_job,
    get,
    job_path,
    local_among,
    path_of,
    post,
)
from gpulayer.client.methods.waits import ENDED_STATES, seconds_at_most
from gpulayer.model.errors import InvalidRequest
lazy from gpulayer.client.methods.logs import LogLine, log_line
lazy from gpulayer.client.requests import JobRequest, changes_of
lazy from gpulayer.client.validation import arguments_of, bundle_source
lazy from gpulayer.wire.api.directories import DirectoryJson, DiscardedJson, RestoredJson
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.cluster import EventJson
lazy from gpulayer.wire.api.responses.endpoints import ReadyEndpoint, UrlJson
lazy from gpulayer.wire.api.responses.explain import ExplanationJson
lazy from gpulayer.wire.api.responses.job_actions import (
    AcceptedWeightsJson,
    CanaryJson,
    CancelledJson,
    HeldJson,
    KeptJson,
    ListedRevision,
    MovedJson,
    RerunJobJson,
    RestartedJson,
    ScaledJson,
    StoppedJson,
    UpdatedJson,
)
lazy from gpulayer.wire.api.responses.reported_results import FirstEndJson
lazy from gpulayer.wire.api.responses.specification import Specification
lazy from gpulayer.wire.api.responses.usage import JobSeriesJson


class Handle(Protocol):
    id: str


def status(self: Handle, task: int | None = None) -> Call[JobStatusJson]:
    """Return the job's `state`, `reason` and `replicas`, each with `state`, `reason`, `node`, `endpoint` and more.

    An array also has counts in `tasks`, and `task_indices`. Its `replicas` are the tasks in progress, the latest that
    failed, and `task`.
    """
    return find_job(self.id, None if task is None else _whole(task, "task"))


def result(self: Handle, task: int | None = None) -> Call[dict[str, Any] | None]:
    """Return what the job, or one of its tasks, has written to $GPULAYER_RESULT so far, or None. It does not wait."""

    def read(found: JobStatusJson) -> dict[str, Any] | None:
        if task is not None:
            return next((each.get("result") for each in found["replicas"] if each["index"] == task), None)
        if found.get("tasks"):
            raise InvalidRequest(f"{found['name']} is an array", hint="name a task, or use client.results()")
        return found["result"]

    return Call(path=status(self, task).path, read=read)


def first_end(jobs: Iterable[Handle], timeout: float | None) -> Feed[FirstEndJson]:
    return Feed(
        method="POST",
        path_after=lambda last: "/v1/first-end",
        body={"jobs": [job.id for job in jobs]},
        read=document,
        is_last=lambda news: news["ended"] is not None,
        is_resumed=True,
        seconds=seconds_at_most(timeout),
    )


def spec(self: Handle) -> Call[Specification]:
    """Return every key of the current specification, and its `revision`."""
    return get(f"{job_path(self.id)}/spec")


def explain(self: Handle, then: bool = False) -> Call[ExplanationJson]:
    """Explain each replica: its history, and where it can and cannot run, node by node.

    `then` adds each node's verdict at the time of the placement, if the log still has it.
    """
    return get(f"{job_path(self.id)}/explain" + ("?then=1" if then else ""))


def series(self: Handle, seconds: int | None = None) -> Call[JobSeriesJson]:
    """Return the last hour, or `seconds`, in arrays such as `requests_per_second`, `replicas` and `gpu_percent`.

    Each array has a value for every `step_seconds` from `start_utc`, and None for a gap.
    """
    return get(path_of(f"{job_path(self.id)}/series", seconds=seconds))


def history(self: Handle) -> Call[list[ListedRevision]]:
    """Return the revisions, newest first: `revision`, `state`, `since_utc`, `changed`, `reason`, `specification`."""
    return Call(path=f"{job_path(self.id)}/history", read=array)


def endpoint_documents(self: Handle) -> Call[list[ReadyEndpoint]]:
    """Return the ready replicas, each with `endpoint`, `replica`, `node`, `verified` and `age_seconds`."""
    return Call(path=f"{job_path(self.id)}/endpoints", read=array)


def endpoints(self: Handle) -> Call[list[str]]:
    """Request `host:port` of each ready replica, by index."""

    def read(response: object) -> list[str]:
        ready: list[ReadyEndpoint] = array(response)
        return [item["endpoint"] for item in sorted(ready, key=lambda item: item["replica"])]

    return Call(path=f"{job_path(self.id)}/endpoints", read=read)


def url(self: Handle, replica: int | None = None) -> Call[str]:
    """Return the gateway URL of an exposed service, or of one replica. Raises Refused if it is not exposed."""
    return Call(path=path_of(f"{job_path(self.id)}/url", replica=replica), read=lambda response: str(response["url"]))


def url_document(self: Handle, replica: int | None = None, *, wait: bool = True) -> Call[UrlJson]:
    """Return `url`, `public`, `models`, `base_url` (for OpenAI clients), `tcp`, and the addresses on all `nodes`.

    With `wait`, the daemon waits a few seconds for a gateway that is still starting.
    """
    return get(path_of(f"{job_path(self.id)}/url", replica=replica, wait=None if wait else 0))


# --- streams ----------------------------------------------------------------------------------------------------------


def watch(self: Handle, timeout: float | None = None) -> Feed[JobStatusJson]:
    """Yield the status now and after every change, until the job ends. Raises WaitTimeout after `timeout` seconds."""
    return Feed(
        path_after=lambda last: f"{job_path(self.id)}/watch",
        read=document,
        is_last=lambda status: status["state"] in ENDED_STATES,
        is_resumed=True,
        seconds=seconds_at_most(timeout),
    )


def watch_endpoints(self: Handle) -> Feed[list[ReadyEndpoint]]:
    """Yield the list of `endpoint_documents()` now and after every change, until the job ends."""
    return Feed(path_after=lambda last: f"{job_path(self.id)}/endpoints?watch=1", read=array, is_resumed=True)


def events(self: Handle, after: str | None = None, follow: bool = False) -> Feed[EventJson]:
    """Yield the job's events, as `Client.events` does."""
    return event_feed(f"{job_path(self.id)}/events", after, follow)


def logs(
    self: Handle,
    follow: bool = False,
    replica: int | None = None,
    previous: bool = False,
    since: float | None = None,
    tail: int | None = None,
    after: str | None = None,
    run: int | None = None,
    unfinished: bool = False,
    as_shown: bool = False,
) -> Feed[LogLine]:
    """Yield the log lines that are kept, oldest first.

    `previous` selects the runs that have ended, and `run` one run. `since` is in UTC seconds, `tail` a number of lines,
    and `after` a line's offset. With `follow`, continue until the job has ended, also across a daemon restart.
    `unfinished` then adds previews of lines that have no newline yet, such as progress bars. `as_shown` reduces each
    bar in the `tail` to its last state.
    """

    def path_after(last: Mapping[str, object] | None) -> str:
        return path_of(
            f"{job_path(self.id)}/logs",
            replica=replica,
            previous=1 if previous else None,
            run=run,
            since=since,
            tail=tail if last is None else None,
            as_shown=1 if as_shown and last is None else None,
            follow=1 if follow else None,
            unfinished=1 if unfinished else None,
            after=after if last is None else last["offset"],
        )

    return Feed(path_after=path_after, read=log_line, is_resumed=follow)


# --- changes ----------------------------------------------------------------------------------------------------------


def cancel(self: Handle, force: bool) -> Call[CancelledJson]:
    """Request that every replica is stopped."""
    if not isinstance(force, bool):
        raise InvalidRequest(f"force: {force!r:.80} is not True or False", hint="use force=True", field="force")
    return post(f"{job_path(self.id)}/cancel", {"force": True} if force else None)


def rerun_document(
    self: Handle,
    /,
    failed: bool = False,
    *,
    bundle: str | os.PathLike[str] | None = None,
    resume: bool = False,
    command: Sequence[str | os.PathLike[str]] | None = None,
    task: int | None = None,
    **resources: Any,
) -> Call[RerunJobJson]:
    """Rerun as `rerun` does, and return the API's response: `id`, `name`, `rerun_of`, `tasks`, `warning`."""
    source = None if bundle is None else bundle_source(bundle)
    body: dict[str, Any] = {"failed": failed}
    if resume:
        body["resume"] = True
    if resources:
        body["resources"] = changes_of(resources)
    if command is not None:
        body["command"] = list(arguments_of(command))
    if task is not None:
        body["task"] = task
    return Call(method="POST", path=f"{job_path(self.id)}/rerun", body=body, read=document, bundle=source)


def restart(self: Handle, replicas: Sequence[int] | None = None) -> Call[RestartedJson]:
    """Start a new run of each of `replicas` (default: all) on the same node."""
    if replicas is not None and (isinstance(replicas, str | bytes) or not isinstance(replicas, Sequence)):
        raise InvalidRequest(
            f"replicas: {replicas!r} is not a list of indexes", hint="use a list such as [0], or omit it"
        )
    if replicas is not None and not replicas:
        raise InvalidRequest(
            "replicas: the list is empty", hint="use a list such as [0], or omit it to restart all replicas"
        )
    return post(f"{job_path(self.id)}/restart", {} if replicas is None else {"replicas": list(replicas)})


def hold(self: Handle, replica: int | None = None) -> Call[HeldJson]:
    """Request that a replica (default: the first) stops its command and checks, but keeps its sandbox and GPUs.

    A batch job can be held while it is queued. It then does not start until `release`.
    """
    return post(f"{job_path(self.id)}/hold", {} if replica is None else {"replica": replica})


def release(self: Handle, replica: int | None = None) -> Call[HeldJson]:
    """Start the command of a held replica (default: of every held one) again, or queue a held batch job again.

    A job that is held because its code has changed runs today's code from now on.
    """
    return post(f"{job_path(self.id)}/release", {} if replica is None else {"replica": replica})


def move(self: Handle, node: str | None = None, *, replica: int | None = None, empty: bool = False) -> Call[MovedJson]:
    """Request that a stateful replica moves to `node` with its directory, or with `empty` starts without its files."""
    return post(f"{job_path(self.id)}/move", {"node": node, "replica": replica, "empty": empty})


def keep(self: Handle, kept: bool = True, *, task: int | None = None) -> Call[KeptJson]:
    """Keep the job, or one `task`, until `keep(False)` releases the job. Raises Refused above the owner's limit."""
    return post(f"{job_path(self.id)}/keep", {"kept": kept} if task is None else {"kept": kept, "task": task})


def directories(self: Handle, replica: int | None = None) -> Call[list[DirectoryJson]]:
    """Return the current and the earlier working directories of a service's replica (default: of all)."""

    def read(response: Any) -> list[DirectoryJson]:
        return [each for each in response["directories"] if replica in (None, each["replica"])]

    return Call(path=f"{job_path(self.id)}/directories", read=read)


def discard_directory(self: Handle, attempt: int, replica: int | None = None) -> Call[DiscardedJson]:
    """Delete the files that an attempt of a service has left behind. Raises Refused for a directory that is in use.

    `replica` may be omitted if the service has only one.
    """
    return post(f"{job_path(self.id)}/directories/discard", {"attempt": attempt, "replica": replica})


def restore_directory(self: Handle, attempt: int, replica: int | None = None) -> Call[RestoredJson]:
    """Request that a replica restarts with the files of an earlier directory. Its present one is left behind in turn.

    `replica` may be omitted if the service has only one.
    """
    return post(f"{job_path(self.id)}/directories/restore", {"attempt": attempt, "replica": replica})


def scale(self: Handle, replicas: int) -> Call[ScaledJson]:
    """Set a service's number of replicas, and return which are `added` or `stopped`. The others keep running.

    `endpoints(wait=…)` waits until all are ready. 0 parks the service until it is scaled again. Raises Refused for a
    batch, a job that has ended, or a number outside an autoscaled service's range.
    """
    return post(f"{job_path(self.id)}/scale", {"replicas": _whole(replicas, "replicas")})


def stop(self: Handle, replica: int, shrink: bool = False) -> Call[StoppedJson]:
    """Cancel one task of an array, or stop one replica of a service, which is replaced unless `shrink` is true."""
    return post(f"{job_path(self.id)}/stop", {"replica": _whole(replica, "replica"), "shrink": shrink})


def update(
    self: Handle,
    /,
    request: JobRequest | None = None,
    *,
    max_unavailable: int = 1,
    min_healthy: float | None = None,
    canary: int | None = None,
    renew: bool = False,
    revision: int | None = None,
    **changes: Any,
) -> Call[UpdatedJson]:
    """Start a rolling update of a service, and return its new `revision` and the keys that `changed`.

    `max_unavailable` replicas are replaced at a time, and each must be ready for `min_healthy` seconds before the next.
    The default is 5, but 10 for the first replica, or 60 if it has neither a port nor a check. If a replica of the new
    revision fails, the update is rolled back. With `canary`, it pauses after that many replicas, until `promote`.

    `changes` are arguments of `gl.service(…)`, including `command`. None resets a key to its default; inside `env` or
    `labels` it removes that name. Alternatively pass a whole `request`, with no other change than `replicas`. `renew`
    also replaces processes whose specification is unchanged, such as after a file that they read has changed.

    A batch job accepts only `parallelism`, `priority`, `preemptible` and `timeout_seconds`, which stop nothing.

    Raises Refused if the job is no longer at `revision`, or has ended.
    """
    changed = changes_of(changes) if changes or request is None else {}
    if request is None and not changed and not renew:
        raise InvalidRequest(
            "the update names no change",
            hint='use job.update(env={"MODEL": "v2"}) or job.update(gl.service(["python", "serve.py"]))',
        )
    if request is not None and changed.keys() - {"replicas"}:
        raise InvalidRequest(
            f"{next(iter(changed.keys() - {'replicas'}))} cannot be combined with a whole request",
            hint="set it in the request; only replicas may be passed separately, and it defaults to the current number",
        )
    body: dict[str, object]
    if request is None:
        body = {"changes": changed}
    else:
        # A request's default of one replica must not scale the service down.
        whole = {key: each for key, each in body_of(request).items() if key != "replicas"}
        body = {"spec": whole | changed}
    if renew:
        body["renew"] = True
    if revision is not None:
        body["revision"] = _whole(revision, "revision")
    if canary is not None:
        body["canary"] = _whole(canary, "canary")
    if request:
        bundle = files_of(request)
    elif changed.get("bundle"):
        bundle = bundle_source(changes["bundle"])
    else:
        bundle = None
    body |= _pace(max_unavailable, min_healthy)
    local = local_among(request.spec.requirements.weights if request else changed.get("weights") or ())
    path = f"{job_path(self.id)}/update"
    return Call(method="POST", path=path, body=body, read=document, bundle=bundle, local_weights=local)


def promote(self: Handle, *, revision: int | None = None) -> Call[UpdatedJson]:
    """Continue an update that has a canary. Raises Refused if there is none, or if it is not at `revision`."""
    return post(f"{job_path(self.id)}/promote", {} if revision is None else {"revision": _whole(revision, "revision")})


def canary(self: Handle) -> Call[CanaryJson]:
    """Return the requests, errors and latency of the `canary` and the `others`. Raises Refused without a canary."""
    return get(f"{job_path(self.id)}/canary")


def accept_weights(self: Handle) -> Call[AcceptedWeightsJson]:
    """Let a model keep its old weights after a failed training, so that jobs can use it again without a warning."""
    return post(f"{job_path(self.id)}/accept-weights", {})


def rollback(
    self: Handle, to: int | None = None, *, weights: bool = False, max_unavailable: int = 1, min_healthy: float = 5.0
) -> Call[UpdatedJson]:
    """Update the service to revision `to`, as `update` does.

    The default is the revision before the update in progress, or else the last one that all replicas ran and that was
    not rolled back. With `weights`, it is the last revision that had other weights, and the service keeps its access
    and scaling.

    A rollback never widens access. The result's `rollback` says what was kept, and whether the weights change.
    """
    body = _pace(max_unavailable, min_healthy) | ({} if to is None else {"to": _whole(to, "to")})
    if weights:
        body["weights"] = True
    return post(f"{job_path(self.id)}/rollback", body)


def give(
    self: Handle, owner: str, *, trust: bool = False, max_unavailable: int = 1, min_healthy: float = 5.0
) -> Call[UpdatedJson]:
    """Start giving a shared model to another owner, by a rolling update. Needs the role admin.

    An ended job becomes a kept result of that owner instead, and so does a notebook, which ends. The `warning` is then
    set if a node has yet to give the files to the owner's account.

    `trust` lets a user's job run under the account of the roles admin and submit.
    """
    return post(f"{job_path(self.id)}/give", _pace(max_unavailable, min_healthy) | {"owner": owner, "trust": trust})


def _pace(max_unavailable: int, min_healthy: float | None) -> dict[str, object]:
    pace: dict[str, object] = {"max_unavailable": _whole(max_unavailable, "max_unavailable")}
    return pace if min_healthy is None else pace | {"min_healthy_seconds": min_healthy}


def _whole(value: int, what: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidRequest(f"{what}: {value!r:.80} is not a whole number", hint=f"use a number such as {what}=2")
    return value
