"""The JSON form of a job's status, and the functions that build it. Pure.

`job_summary` builds an entry of a list of jobs, and `full_status` the status of one job. Both take a `JobView`
(core/views/status_types.py). api/jobs/status_builder.py then applies `without_private` for a caller who may not read
the job's output. Each `doc(...)` goes into the API's reference. docs/reference/glossary.md has the terms.

An *attempt* is one placement of a replica on a node, with its own directory, the *sandbox*. A *run* is one execution of
its command, and a *revision* is one version of the job's specification. *Room* means free GPUs, CPUs and memory, or
disk space where results are concerned. A `Share` is a number of GPUs, such as 0.5. `ready` counts the ready replicas.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal, NotRequired, TypeAlias, TypedDict, cast, overload

from msgspec import Meta

from gpulayer.core.views.batches import TasksView
from gpulayer.core.views.status_types import JOB_STATES, JobView, ReplicaView, Successor
from gpulayer.model import ranges
from gpulayer.model.jobs.files.pending_weights import MissingUpdate
from gpulayer.model.jobs.files.retention import Retention
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.jobs.job import JobSpec, git_state_of
from gpulayer.model.jobs.replicas.replica import DeviceShare, Exit, SandboxState
from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.jobs.replicas.resource_use import ResourceUse
from gpulayer.model.jobs.run.code import Basis, Code
from gpulayer.model.jobs.run.start_hold import HoldCause
from gpulayer.model.jobs.services.check import CheckStage, status_to_json
from gpulayer.model.jobs.services.used_models import UsedModel
from gpulayer.model.jobs.services.used_services import UseKind
from gpulayer.model.jobs.warnings import WarningCode
from gpulayer.model.reasons.catalog import kind_of
from gpulayer.model.reasons.health import CHECK_FAILED, CHECK_PENDING
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.autoscaling import (
    Autoscaling,
    Cause,
    CurrentLoad,
    Wake,
    describe_decision,
    keep_seconds,
    replica_range,
    target_concurrency,
)
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.scheduling.pool import expected_wait_seconds, max_wait_seconds
from gpulayer.model.state.cluster import Job
from gpulayer.model.units import share
from gpulayer.wire.api.directories import DirectoryJson, directory_to_json
from gpulayer.wire.api.outlook import OtherJob, OutlookJson
from gpulayer.wire.api.schema import Count, Kind, Positive, Share, Utc, doc, one_of

JobState: TypeAlias = Annotated[str, one_of(JOB_STATES)]
ReservedStart: TypeAlias = Annotated[
    Utc | None, doc("The latest time at which it is placed, if it has a reservation and that time is known.")
]
ReportedValues: TypeAlias = Annotated[
    dict[str, Any] | None, doc("What it has written to $GPULAYER_RESULT. Only for a caller who may read its output.")
]
Failure: TypeAlias = Annotated[
    str | None, doc("The code of an error that was recognized in a failed run's output, such as gpu_out_of_memory.")
]
_COMMAND_CHARS_MAX = 200
# The reason that a replica has while its check is in this stage.
_REASON_OF_STAGE: Mapping[CheckStage, str] = {"starting": CHECK_PENDING.code, "unhealthy": CHECK_FAILED.code}


class Named(TypedDict):
    id: str
    name: str


class ReasonJson(TypedDict):
    code: Annotated[str, doc("Stable, for programs.")]
    headline: Annotated[str, doc("A few plain words for the code, such as Waiting for a GPU.")]
    text: str
    hint: str


class HeldDevice(TypedDict):
    uuid: str
    share: Share


class ExitJson(TypedDict):
    run: Count
    code: Count | None
    signal: Count | None
    ended_by: str  # such as itself, timeout or stop:<why>; see Exit in model/jobs/replicas/replica.py
    ended_at_utc: Utc
    uptime_seconds: float
    oom_peak_mib: Annotated[Count | None, doc("The peak memory, if a process was killed for lack of it; 0: unknown.")]
    text: str


class CheckResult(TypedDict):
    passed: bool
    at_utc: Utc
    latency_seconds: float
    status: Annotated[int | None, doc("The HTTP status, or the command's exit code.")]
    summary: str
    output: Annotated[str, doc("The start of the response body, or of the command's output.")]


class CheckStatusJson(TypedDict):
    stage: Annotated[CheckStage, doc("trial: the check was changed and has not passed yet.")]
    failures: Annotated[Count, doc("Consecutive failures. None are counted during start-up.")]
    restart_due: bool  # the check asks for a restart, which needs the leader's permit
    last: CheckResult | None


class SuccessorInstance(TypedDict):
    revision: Positive
    state: ReplicaState
    node: str | None
    reason: ReasonJson | None


class DrainingInstance(TypedDict):
    attempt: Count
    node: str
    reason: ReasonJson | None


class CheckpointJson(TypedDict):
    node: Annotated[str, doc("The node whose sandbox has the checkpoint.")]
    copy_node: Annotated[str | None, doc("The node that has its latest copy.")]
    copied_at_utc: Utc | None


class ReplicaJson(TypedDict):
    index: Count
    state: ReplicaState
    reason: ReasonJson | None
    next: Annotated[str | None, doc("What happens next.")]
    node: str | None
    endpoint: Annotated[str | None, doc("address:port, while the replica is ready.")]
    closed: NotRequired[Annotated[bool, doc("Other machines reach it only through the gateway.")]]
    endpoint_verified: Annotated[bool | None, doc("Whether its node is up and confirms the endpoint.")]
    attempt: Count
    attempts: Annotated[Count, doc("How many it has had so far. Each has a sandbox of its own.")]
    run: Count
    pid: Count | None
    restarts: Count
    started_at_utc: Utc | None
    ready_since_utc: Utc | None
    next_start_at_utc: Utc | None
    kill_at_utc: Annotated[Utc | None, doc("While it is stopping: the latest time at which it gets SIGKILL.")]
    devices: list[HeldDevice]
    last_exit: ExitJson | None
    warning: ReasonJson | None
    revision: Annotated[Positive | None, doc("The running revision; null if the replica is not placed.")]
    successor: Annotated[
        SuccessorInstance | None, doc("The instance of a newer revision that takes over when it is ready.")
    ]
    draining: Annotated[list[DrainingInstance], doc("Its previous instances that are finishing their requests.")]
    check: CheckStatusJson | None
    crash_looping: Annotated[bool, doc("Its runs keep ending early.")]
    surplus: Annotated[bool, doc("Removed by scaling and still stopping. It does not count towards the job.")]
    sandbox: Annotated[str | None, doc("A directory on its node.")]
    sandbox_state: Annotated[SandboxState | None, doc("Null without `reuse`, or if its node is unreachable.")]
    kept_files: Annotated[
        list[str], doc("Up to 10 files that it had changed, so that its bundle has not replaced them.")
    ]
    last_lines: list[str]
    failure: Failure
    result: ReportedValues
    result_note: Annotated[str | None, doc("Why the result is absent, or may mislead.")]
    retries: Annotated[Count, doc("How many of a batch job's retries it has used.")]
    preemptions: Count
    guest_of: Annotated[str | None, doc("The team whose host it has borrowed, and whose members can stop it.")]
    rank: Annotated[Count | None, doc("Its place in its gang or group. Rank 0 has a group's endpoint.")]
    checkpoint: Annotated[CheckpointJson | None, doc("Null without `checkpoint`, and before the first start.")]


class TasksJson(TypedDict):
    total: Count
    succeeded: Count
    failed: Annotated[Count, doc("Failed or lost, with no retries left.")]
    cancelled: Count
    running: Count
    waiting: Annotated[Count, doc("If the job has ended, these tasks never started.")]
    retries: Count
    parallelism: Annotated[Positive | None, doc("Null if as many tasks run as fit.")]


class TaskIndicesJson(TypedDict):
    succeeded: str
    failed: str
    cancelled: str
    running: str
    waiting: str


class ResultsJson(TypedDict):
    kept: Annotated[bool, doc("Its owner keeps the job and its results until they are released.")]
    kept_tasks: NotRequired[Annotated[list[int], doc("Present if only these tasks are kept.")]]
    kept_until_utc: Annotated[Utc | None, doc("The files of an ended stateful service are kept until then.")]
    removed_sandboxes: Annotated[Count, doc("How many sandboxes have lost their files early, for lack of room.")]
    removed_at_utc: Utc | None
    removed_from: Annotated[str | None, doc("The node that removed any last.")]
    on_former_node: Annotated[bool, doc("The job has ended, and a node on which it ran is no longer a member.")]


JobNumber: TypeAlias = Annotated[
    Positive | None, doc("Accepted in place of the id. Task I of an array has it plus I. An old job has none.")
]


class UseJson(TypedDict):
    gpu_percent: Annotated[Count | None, doc("The mean utilization of its GPUs.")]
    gpu_memory_peak_mib: Annotated[Count | None, doc("On the fullest GPU.")]
    memory_peak_mib: Annotated[Count | None, doc("Of the largest process.")]


class JobFields(Named):
    use: Annotated[UseJson | None, doc("What the ended replicas of a batch used, from a sample every 5 s.")]
    warning_codes: Annotated[list[WarningCode], doc("The kinds of the `warnings` in its status.")]
    number: JobNumber
    owner: Annotated[str | None, doc("Who submitted it; null if that was not recorded.")]
    agent: Annotated[str | None, doc("The id of the agent's token that has submitted it for its owner.")]
    budget_renews_at_utc: Annotated[Utc | None, doc("While it waits for its owner's GPU-hours: when they renew.")]
    held_for: Annotated[HoldCause | None, doc("Why gpulayer holds it. null while a person holds it too.")]
    user_job: Annotated[bool, doc("It was submitted with the role user, and runs under an unprivileged account.")]
    kind: Kind
    state: JobState
    reason: ReasonJson | None
    warning: Annotated[ReasonJson | None, doc("The first warning of any replica, such as an unreachable node.")]
    crash_looping: Annotated[bool, doc("The runs of a replica keep ending early.")]
    revision: Positive
    ready: Count
    resume_replicas: NotRequired[Annotated[Positive, doc("While it is parked: the number to scale it back to.")]]
    restarts: Count
    gpus: Share
    priority: Annotated[int, Meta(ge=0, le=100)]
    submitted_at_utc: Utc
    ended_at_utc: Utc | None
    results: ResultsJson
    preemptible: bool
    tasks: Annotated[TasksJson | None, doc("The number of tasks in each state; null unless the job is an array.")]


class JobJson(JobFields):
    command_line: Annotated[str | None, doc("The start of its command. Only in lists of jobs, and not for others.")]
    directory: Annotated[str | None, doc("Its --workdir, as of `run`. Only in lists of jobs, and not for others.")]
    started_at_utc: Annotated[Utc | None, doc("Of a batch job's latest run. Null while it waits, and for an array.")]
    queue_position: Annotated[Positive | None, doc("From 1. Only in /v1/jobs, and not for a job that can never start.")]
    replicas: Count
    node: Annotated[str | None, doc("The node of its first placed replica.")]
    nodes: Annotated[Count, doc("The number of nodes that its replicas are or were placed on.")]
    endpoint: Annotated[str | None, doc("The endpoint of its first ready replica, unless its port is closed.")]
    expected_start_utc: ReservedStart


class RolloutSettings(TypedDict):
    since_utc: Utc
    max_unavailable: Positive
    min_healthy_seconds: float
    back_to: Annotated[Positive | None, doc("The revision to roll back to if the new one fails.")]
    canary: Annotated[Positive | None, doc("It pauses after this many replicas.")]
    is_paused: Annotated[bool, doc("Its canary is ready, and awaits a promotion or a rollback.")]


class RolledBack(TypedDict):
    revision: Positive
    restored: Annotated[Positive | None, doc("The revision that runs again.")]
    reason: ReasonJson | None


class ScalingLoad(TypedDict):
    in_flight: Annotated[Count, doc("Requests at all gateways, including the held ones.")]
    held: Annotated[Count, doc("Requests that are waiting for a ready replica.")]
    requests_per_second: float
    backlog: Annotated[Count | None, doc("The tasks of a service with `backlog`, while they are known.")]
    backlog_problem: Annotated[str | None, doc("Why they are unknown. Meanwhile, the replica count stays.")]
    needed_replicas: Annotated[Count, doc("The count that this load needs, regardless of the range.")]
    limited_by: Annotated[
        Literal["max_replicas", "no_capacity", "failing"] | None, doc("Why fewer replicas run than are needed.")
    ]


class ScalingDecision(TypedDict):
    at_utc: Utc
    was: Count  # the number of replicas before the decision
    replicas: Count
    cause: Cause
    text: str


class WakeJson(TypedDict):
    ready_at_utc: Utc
    seconds: Annotated[float, doc("From the request until a replica was ready: the sum of the four phases.")]
    queue_seconds: Annotated[float, doc("Until room was free or began to be freed.")]
    stop_seconds: Annotated[float, doc("Until the jobs in that room had stopped.")]
    prepare_seconds: Annotated[float, doc("From the placement to the start of the command, including a setup.")]
    command_seconds: Annotated[float, doc("From the start of the command until it was ready.")]
    was_prepared: Annotated[
        bool | None, doc("It continued in a prepared process. null unless the leader that has seen it responds.")
    ]


class AutoscalingJson(TypedDict):
    min_replicas: Count
    max_replicas: Positive
    target_concurrency: Positive
    scale_down_after_seconds: Annotated[float, doc("The delay for the next replica to stop.")]
    start_seconds: Annotated[float | None, doc("The measured time from placement to readiness.")]
    throughput: Annotated[float | None, doc("The measured requests per second of one fully used replica.")]
    load: Annotated[ScalingLoad | None, doc("null unless the leader responds.")]
    last_decision: ScalingDecision | None
    last_wake: Annotated[WakeJson | None, doc("The latest start from zero for a request.")]
    prepared_on: Annotated[list[str], doc("The nodes that have prepared the next wake. Only the leader knows them.")]
    keep_warm: bool
    spare_replicas: Annotated[Count, doc("Unneeded replicas that are kept warm until another job needs their room.")]
    max_wait_seconds: Annotated[float, doc("How long a held request waits before a busy replica elsewhere yields.")]
    expected_wait_seconds: Annotated[
        float | None, doc("How long a request would wait for a ready replica; null if that is not known.")
    ]


class JobGateway(TypedDict):
    http: Annotated[bool, doc("False if only the TCP port is exposed.")]
    public: bool
    private: bool
    shared: bool
    keep_prefix: bool
    models: list[str]
    tcp_port: Positive | None
    balance: Annotated[str, doc("The policy in effect.")]
    hold_timeout_seconds: float
    drain_timeout_seconds: float


class JobCode(TypedDict):
    basis: Annotated[Basis, doc("`files` is outside Git. `unknown` means that the record has failed.")]
    project: str
    commit: str | None
    changes: Annotated[str | None, doc("A digest of the uncommitted changes, or of the command's files outside Git.")]
    program: Annotated[str | None, doc("The full path of the command's program.")]
    guard: Annotated[str | None, doc("A digest of the recorded files. null if a change does not hold the job.")]
    snapshot: Annotated[str | None, doc("The copy of the project in which the job runs.")]
    private: Annotated[bool, doc("The snapshot shares only the links that its project has declared.")]
    task_directories: Annotated[bool, doc("Task N works in a copy of the snapshot, beside it and named task-N.")]
    left_out: Annotated[list[str], doc("The first paths of the project that the snapshot lacks.")]
    left_out_count: Count


class JobOrigin(TypedDict):
    code: Annotated[JobCode | None, doc("The code at the submit. null if it was not recorded.")]
    nodes: Annotated[list[str], doc("The nodes that have seen its `workdir`. The job runs on no other.")]
    checkpoint: str | None
    streams: Annotated[dict[str, str] | None, doc("The kinds of stdin, stdout and stderr. null for a detached job.")]


class JobGit(TypedDict):
    commit: str
    dirty: Annotated[bool, doc("Whether the project or the bundle's directory had changed or untracked files.")]


class JobImage(TypedDict):
    reference: str
    digest: Annotated[str | None, doc("What every replica of the revision runs; null until a node has the image.")]


class InterruptionJson(TypedDict):
    at_utc: Utc
    replica: Count
    attempt: Annotated[Count, doc("Its files stay in that attempt's sandbox.")]
    text: str


class OverlapJson(TypedDict):
    replica: Count
    attempt: Annotated[Count, doc("The earlier attempt.")]
    node: Annotated[str, doc("Where the earlier attempt ran.")]
    text: str


class WarningJson(TypedDict):
    code: WarningCode
    text: str
    replicas: Annotated[str, doc("The replicas or tasks that it concerns, such as `0-3,7`. Empty for all.")]


class SetAsideJson(TypedDict):
    paths: Annotated[list[str], doc("Up to 10 saves, within the checkpoint.")]
    command: Annotated[str, doc("Fetches them.")]


class WeightSourceJson(TypedDict):
    job: Annotated[str, doc("The id of the job that has written the weights.")]
    name: str
    task: Annotated[Count | None, doc("Its task or replica, if the reference has named one.")]
    path: Annotated[str, doc("Empty for another owner's model, like the commit.")]
    git: JobGit | None
    text: Annotated[str, doc("All of that in one phrase.")]
    notes: Annotated[list[str], doc("What the cluster has decided when the files arrived.")]
    doubts: Annotated[list[str], doc("Why the weights may not be the work of that job, or of that commit.")]


class GotRevisionJson(TypedDict):
    revision: Positive
    weight_sources: list[WeightSourceJson]


class MissingUpdateJson(TypedDict):
    reason: ReasonJson
    refuses_until_utc: Annotated[Utc | None, doc("Until then, the owner's new jobs cannot use the model.")]


class UsedServiceJson(TypedDict):
    name: str
    owner: Annotated[str | None, doc("null for a route.")]
    kind: UseKind
    variables: Annotated[list[str], doc("Those by which the job finds it.")]
    problem: Annotated[ReasonJson | None, doc("Why the job's connections to it fail.")]


class UsedModelJson(TypedDict):
    name: str
    job: Annotated[str, doc("The id of its service.")]
    revision: Annotated[int, doc("The newest one at the submit.")]
    got: Annotated[list[GotRevisionJson], doc("The first revision that ran while the job did, and the latest three.")]


OpenPort: TypeAlias = Annotated[
    ReasonJson | None,
    doc("How other machines reach an exposed service without its key. Absent for another user."),
]


class JobStatusJson(JobFields):
    name_clash: NotRequired[
        Annotated[str, doc("Set if its name alone is not enough to change it, because several other owners use it.")]
    ]
    open_port: NotRequired[OpenPort]
    used_services: NotRequired[Annotated[list[UsedServiceJson], doc("What it uses, apart from a batch job's models.")]]
    used_by: NotRequired[Annotated[list[OtherJob], doc("Up to 20 of the live jobs that use this service.")]]
    writing_utc: NotRequired[
        Annotated[list[float], doc("For a waiting `run`: from when until when it and its predecessors have run.")]
    ]
    result: ReportedValues
    failure: Failure
    gpu_hours: Annotated[float | None, doc("Of all its attempts. Null if they were not recorded.")]
    set_aside: Annotated[list[SetAsideJson], doc("What the latest 10 restores of a checkpoint have left out.")]
    interruptions: Annotated[
        list[InterruptionJson], doc("The latest times that the cluster stopped, moved or lost an attempt.")
    ]
    overlaps: Annotated[
        list[OverlapJson], doc("The latest 10 attempts that may still have run when a retry started in their workdir.")
    ]
    warnings: Annotated[list[WarningJson], doc("Why its result may not be what its owner meant. They stay.")]
    engine_builds: Annotated[list[str], doc("The builds of llama.cpp from conda-forge that its nodes have started.")]
    left_files: Annotated[list[DirectoryJson], doc("The directories of a service in which no instance works.")]
    gateway: Annotated[JobGateway | None, doc("How the service is exposed; null if it is not.")]
    autoscaling: Annotated[AutoscalingJson | None, doc("null unless the job is a live, autoscaled service.")]
    expected_start_utc: Annotated[
        Utc | None, doc("When its next waiting replica should start at the latest, if time limits allow an estimate.")
    ]
    outlook: Annotated[
        OutlookJson | None,
        doc("When its next waiting replica starts. A service at zero is treated as just woken. Otherwise null."),
    ]
    reserved_for: Annotated[list[OtherJob], doc("The waiting jobs that have reserved GPUs which this job holds.")]
    uses: Annotated[list[UsedModelJson], doc("The models that it calls.")]
    kept_for: Annotated[list[OtherJob], doc("Up to 20 of the jobs for which this model stays loaded.")]
    command: Annotated[list[str], doc("Empty for a user who does not own the job, like all of its output.")]
    workdir: Annotated[str | None, doc("Its --workdir. null in a sandbox, and for a user who does not own the job.")]
    image: Annotated[JobImage | None, doc("null for a job that runs without a container.")]
    git: Annotated[JobGit | None, doc("null unless the bundle came from a Git tree.")]
    origin: Annotated[JobOrigin | None, doc("null unless the job is from `gpulayer run`, and the caller may enter it.")]
    stateful: bool
    on_replica_end: Literal["stop", "keep"]
    rollout: Annotated[RolloutSettings | None, doc("Set while an update is in progress.")]
    probation: Annotated[ReasonJson | None, doc("What crashes of a new revision cause, while it is watched.")]
    rollback_target: Annotated[Positive | None, doc("The revision that a rollback without `to` restores.")]
    rolled_back: Annotated[RolledBack | None, doc("The failed revision, after an automatic rollback.")]
    pending_weights: Annotated[ReasonJson | None, doc("Set while it, or its next revision, waits for JOB:PATH.")]
    dropped_update: Annotated[ReasonJson | None, doc("Why a revision that waited for JOB:PATH was given up.")]
    missing_update: Annotated[MissingUpdateJson | None, doc("Set while it lacks the weights that were asked for.")]
    weight_sources: Annotated[list[WeightSourceJson], doc("The jobs that have produced its current weights.")]
    on_cpu: Annotated[bool, doc("It is a model that answers on a CPU until a GPU is free.")]
    task_indices: Annotated[TaskIndicesJson | None, doc("An array's indices in each state, such as 0-4,7.")]
    replicas: Annotated[list[ReplicaJson], doc("For an array: the tasks in progress, and the latest that failed.")]


@overload
def reason_to_json(reason: Reason, spec: JobSpec | None = None) -> ReasonJson: ...
@overload
def reason_to_json(reason: Reason | None, spec: JobSpec | None = None) -> ReasonJson | None: ...
def reason_to_json(reason: Reason | None, spec: JobSpec | None = None) -> ReasonJson | None:
    """With the job's `spec`, the headline may say that the job waits for a GPU."""
    if reason is None:
        return None
    kind = kind_of(reason.code)
    has_gpus = spec is not None and spec.requirements.gpus_milli > 0
    headline = (has_gpus and kind.headline_with_gpus) or kind.headline
    return {"code": reason.code, "headline": headline, "text": reason.text, "hint": reason.hint}


def exit_to_json(exit: Exit | None) -> ExitJson | None:
    if exit is None:
        return None
    return {
        "run": exit.run,
        "code": exit.code,
        "signal": exit.signal,
        "ended_by": exit.ended_by,
        "ended_at_utc": exit.ended_at_utc,
        "uptime_seconds": exit.uptime_seconds,
        "oom_peak_mib": exit.oom_peak_mib,
        "text": _exit_text(exit),
    }


def _exit_text(exit: Exit) -> str:
    if exit.ended_by == "spawn_failed":
        return "could not be executed"
    if exit.code is not None:
        how = f"exit code {exit.code}"
    elif exit.signal is not None:
        how = f"ended by signal {exit.signal_text}"
    else:
        return f"exit status unknown ({exit.ended_by.replace('_', ' ')})"
    why = "" if exit.ended_by == "itself" else f" ({exit.ended_by.removeprefix('stop:').replace('_', ' ')})"
    if exit.oom_peak_mib is not None:
        why += " (a process ran out of memory)"
    return f"{how} after {exit.uptime_seconds:.1f} s{why}"


def devices_to_json(devices: Iterable[DeviceShare]) -> list[HeldDevice]:
    return [{"uuid": device.uuid, "share": share(device.milli)} for device in devices]


def job_summary(
    view: JobView, spec: JobSpec, *, shows_command: bool = False, queue_position: int | None = None
) -> JobJson:
    nodes = dict.fromkeys(replica.node for replica in view.replicas if replica.node)
    fields = _job_fields(view, spec)
    wanted = sum(not each.is_surplus for each in view.replicas) // spec.ranks
    return {
        **fields,
        "command_line": command_line(spec) if shows_command else None,
        "directory": spec.workdir if shows_command else None,
        "started_at_utc": _started_at_utc(view),
        "queue_position": queue_position,
        "replicas": fields["tasks"]["total"] if fields["tasks"] else wanted,
        "node": next(iter(nodes), None),
        "nodes": len(nodes),
        "endpoint": next((str(each.endpoint) for each in view.replicas if each.endpoint and not each.is_closed), None),
        "expected_start_utc": view.start_by_utc,
    }


def _started_at_utc(view: JobView) -> float | None:
    # An array keeps no times of the tasks that have succeeded.
    if view.kind != "batch" or view.tasks is not None or view.state == "waiting":
        return None
    return min((each.started_at_utc for each in view.replicas if each.started_at_utc), default=None)


def command_line(spec: JobSpec, chars_max: int = _COMMAND_CHARS_MAX) -> str:
    # The first four words of a job from sbatch start its runner (optional/slurm/cli/payload.py).
    is_from_sbatch = "GL_SBATCH_RUNNER" in "".join(spec.argv[2:3])
    words = spec.argv[4:] if is_from_sbatch else spec.argv
    return shlex.join(word[:chars_max] for word in words[:chars_max])[:chars_max]


def _use_to_json(use: ResourceUse) -> UseJson:
    return {
        "gpu_percent": use.gpu_percent,
        "gpu_memory_peak_mib": use.gpu_memory_peak_mib or None,
        "memory_peak_mib": use.memory_peak_mib or None,
    }


def _job_fields(view: JobView, spec: JobSpec) -> JobFields:
    budget = view.spent_budget
    fields: JobFields = {
        "id": view.id,
        "name": view.name,
        "number": view.number or None,
        "owner": view.owner or None,
        "agent": view.agent,
        "budget_renews_at_utc": budget.renews_at_utc if budget is not None and budget.hours else None,
        "held_for": view.held_for,
        "user_job": spec.requirements.user is not None,
        "kind": view.kind,
        "state": view.state,
        "reason": reason_to_json(view.reason, spec),
        "warning": reason_to_json(view.warning),
        "warning_codes": sorted({each.code for each in view.warnings if each.code != "conda_build"}),
        "crash_looping": view.crash_loop is not None,
        "revision": view.revision,
        "ready": view.ready,
        "restarts": view.restarts,
        "gpus": share(spec.requirements.gpus_milli),
        "priority": spec.priority,
        "submitted_at_utc": view.submitted_at_utc,
        "ended_at_utc": view.ended_at_utc,
        "results": results_to_json(view.retention, on_former_node=view.ended_on_former_node),
        "use": None if view.use is None else _use_to_json(view.use),
        "preemptible": spec.preemptible,
        "tasks": None if view.tasks is None else _tasks_to_json(view.tasks),
    }
    if view.state == "parked":
        fields["resume_replicas"] = spec.replicas_at_start
    return fields


def results_to_json(retention: Retention, *, on_former_node: bool) -> ResultsJson:
    results: ResultsJson = {
        "kept": retention.kept_at_utc is not None,
        "kept_until_utc": retention.protected_until_utc,
        "removed_sandboxes": retention.removed_sandboxes,
        "removed_at_utc": retention.removed_at_utc or None,
        "removed_from": retention.removed_from or None,
        "on_former_node": on_former_node,
    }
    if retention.kept_tasks:
        results["kept_tasks"] = list(retention.kept_tasks)
    return results


def _tasks_to_json(tasks: TasksView) -> TasksJson:
    counts = {state: ranges.count(getattr(tasks, state)) for state in TaskIndicesJson.__annotations__}
    return cast(
        TasksJson, {"total": sum(counts.values()), **counts, "retries": tasks.retries, "parallelism": tasks.parallelism}
    )


def _task_indices(tasks: TasksView) -> TaskIndicesJson:
    states = TaskIndicesJson.__annotations__
    return cast(TaskIndicesJson, {state: ranges.formatted(getattr(tasks, state)) for state in states})


def autoscaling_to_json(
    job: Job, load: CurrentLoad | None, *, ready: int, now_utc: float, outlook: Outlook | None
) -> AutoscalingJson | None:
    if not job.spec.is_autoscaled or job.stopping is not None:
        return None
    record = job.autoscaling or Autoscaling()
    decision = record.decision
    (least, most) = replica_range(job.spec)
    return {
        "min_replicas": least,
        "max_replicas": most,
        "target_concurrency": target_concurrency(job.spec),
        "scale_down_after_seconds": keep_seconds(job.spec, record.measured, is_last=job.size <= 1),
        "keep_warm": job.spec.keep_warm,
        "spare_replicas": job.scaling.spare,
        "max_wait_seconds": max_wait_seconds(job),
        "expected_wait_seconds": 0.0
        if ready or not job.spec.is_relayed
        else expected_wait_seconds(job, now_utc, outlook),
        "start_seconds": record.measured.start_seconds,
        "throughput": record.measured.throughput,
        "last_wake": None if record.measured.last_wake is None else _wake_to_json(record.measured.last_wake, load),
        "prepared_on": [] if load is None else list(load.prepared_on),
        "load": None
        if load is None
        else {
            "in_flight": load.in_flight,
            "held": load.held,
            "requests_per_second": load.arrival_rate,
            "backlog": load.backlog,
            "backlog_problem": load.backlog_problem or None,
            "needed_replicas": load.needed,
            "limited_by": load.limit or None,
        },
        "last_decision": None
        if decision is None
        else {
            "at_utc": record.decided_at_utc,
            "was": decision.was,
            "replicas": decision.replicas,
            "cause": decision.cause,
            "text": describe_decision(decision),
        },
    }


def _wake_to_json(wake: Wake, load: CurrentLoad | None) -> WakeJson:
    return {
        "ready_at_utc": wake.ready_at_utc,
        "seconds": round(wake.queue_seconds + wake.stop_seconds + wake.prepare_seconds + wake.command_seconds, 3),
        "queue_seconds": wake.queue_seconds,
        "stop_seconds": wake.stop_seconds,
        "prepare_seconds": wake.prepare_seconds,
        "command_seconds": wake.command_seconds,
        "was_prepared": None if load is None else load.was_wake_prepared,
    }


def full_status(
    view: JobView,
    spec: JobSpec,
    *,
    sandboxes: Mapping[int, str],
    last_lines: Mapping[int, Sequence[str]],
    autoscaling: AutoscalingJson | None = None,
    outlook: OutlookJson | None = None,
    reserved_for: Sequence[OtherJob] = (),
    kept_for: Sequence[OtherJob] = (),
    sandbox_states: Mapping[int, SandboxState | None] | None = None,
) -> JobStatusJson:
    """Return a job's full status. `sandboxes` and `last_lines` are by replica index."""
    rollout = view.rollout
    back = view.rolled_back
    return {
        **_job_fields(view, spec),  # type: ignore[typeddict-item]  # the routes add open_port
        "result": None,  # the routes fill in these three
        "failure": None,
        "gpu_hours": None,
        "set_aside": [{"paths": list(each.paths), "command": each.command} for each in view.set_aside],
        "interruptions": [
            {"at_utc": each.at_utc, "replica": each.replica, "attempt": each.attempt, "text": each.text}
            for each in view.interruptions
        ],
        "overlaps": [
            {"replica": each.replica, "attempt": each.attempt, "node": each.node, "text": each.text}
            for each in view.overlaps
        ],
        "warnings": [
            {"code": each.code, "text": each.text, "replicas": ranges.formatted(each.replicas)}
            for each in view.warnings
            if each.code != "conda_build"
        ],
        "engine_builds": list(view.engine_builds),
        "left_files": [directory_to_json(each) for each in view.left_files],
        "autoscaling": autoscaling,
        "expected_start_utc": None if outlook is None or view.state == "idle" else outlook["start_by_utc"],
        "outlook": outlook,
        "reserved_for": list(reserved_for),
        "uses": [_used_model_to_json(used, view) for used in spec.used_models],
        "kept_for": list(kept_for),
        "gateway": gateway_to_json(spec),
        "command": list(spec.argv),
        "workdir": spec.workdir,
        "image": None if spec.image is None else {"reference": spec.image, "digest": image_digest(spec)},
        "git": _git_to_json(spec),
        "origin": _origin_to_json(spec),
        "stateful": spec.stateful,
        "on_replica_end": spec.on_replica_end,
        "rollout": None
        if rollout is None
        else {
            "since_utc": rollout.since_utc,
            "max_unavailable": rollout.max_unavailable,
            "min_healthy_seconds": rollout.min_healthy_seconds,
            "back_to": rollout.back_to,
            "canary": rollout.canary or None,
            "is_paused": rollout.is_paused,
        },
        "probation": reason_to_json(view.probation),
        "rollback_target": view.rollback_target,
        "rolled_back": None
        if back is None
        else {"revision": back.revision, "restored": back.restored, "reason": reason_to_json(back.reason)},
        "pending_weights": reason_to_json(view.pending_weights),
        "dropped_update": reason_to_json(view.dropped_update),
        "missing_update": _missing_update_to_json(view.missing_update),
        "weight_sources": [source_to_json(each) for each in view.weight_sources],
        "on_cpu": view.is_on_cpu,
        "task_indices": None if view.tasks is None else _task_indices(view.tasks),
        "replicas": [
            replica_status(
                replica,
                spec,
                sandboxes.get(replica.index),
                last_lines.get(replica.index, ()),
                (sandbox_states or {}).get(replica.index),
            )
            for replica in view.replicas
        ],
    }


def source_to_json(source: WeightSource) -> WeightSourceJson:
    commit = "" if source.commit is None else f", commit {source.commit[:12]}"
    changes = " with uncommitted changes" if source.is_dirty else ""
    doubt = "; in doubt" if source.doubts else ""
    return {
        "job": source.job,
        "name": source.name,
        "task": source.task,
        "path": source.path,
        "git": None if source.commit is None else {"commit": source.commit, "dirty": source.is_dirty},
        "text": f"{source.shown} ({source.job}{commit}{changes}{doubt})",
        "notes": list(source.notes),
        "doubts": list(source.doubts),
    }


def _used_model_to_json(used: UsedModel, view: JobView) -> UsedModelJson:
    got: list[GotRevisionJson] = [
        {"revision": each.revision, "weight_sources": list(map(source_to_json, each.sources))}
        for each in view.got_revisions
        if each.model == used.job
    ]
    return {"name": used.name, "job": used.job, "revision": used.revision, "got": got}


def _missing_update_to_json(missing: MissingUpdate | None) -> MissingUpdateJson | None:
    if missing is None:
        return None
    reason = reason_to_json(missing.reason)
    assert reason is not None
    return {"reason": reason, "refuses_until_utc": missing.refuses_until_utc}


def with_check_output(status: JobStatusJson) -> JobStatusJson:
    """Add a failing check's output to its replica's reason, for a caller who may read the job's specification."""
    for replica in status["replicas"]:
        reason = replica["reason"]
        check = replica["check"]
        if reason is None or check is None or reason["code"] != _REASON_OF_STAGE.get(check["stage"]):
            continue
        if (last := check["last"]) and last["output"] and not last["passed"]:
            reason["text"] += f": {last['output']}"
    return status


def without_check_output(status: JobStatusJson) -> JobStatusJson:
    for replica in status["replicas"]:
        if (check := replica["check"]) and check["last"]:
            check["last"]["output"] = ""
    return status


def without_private(status: JobStatusJson) -> JobStatusJson:
    """Remove the command and everything that the job has written."""
    return {
        **status,
        "command": [],
        "workdir": None,
        "left_files": [{**each, "workdir": None} for each in status["left_files"]],
        "git": None,
        "origin": None,
        "warnings": [],
        "set_aside": [],
        "weight_sources": [],
        "uses": [{**each, "got": []} for each in status["uses"]],
        "replicas": [{**each, "sandbox": None, "kept_files": [], "last_lines": []} for each in status["replicas"]],
    }


def _origin_to_json(spec: JobSpec) -> JobOrigin | None:
    if (origin := spec.origin) is None:
        return None
    own = origin.streams
    streams: dict[str, str] | None = None
    if own is not None:
        streams = {"stdin": own.stdin, "stdout": own.stdout, "stderr": own.stderr}
    code = None if origin.code is None else _code_to_json(origin.code)
    return {"nodes": list(origin.nodes), "checkpoint": origin.checkpoint, "streams": streams, "code": code}


def _code_to_json(code: Code) -> JobCode:
    snapshot = code.snapshot
    return {
        "basis": code.basis,
        "project": code.project,
        "commit": code.commit,
        "changes": code.changes,
        "program": code.program,
        "guard": code.guard,
        "snapshot": None if snapshot is None else snapshot.directory,
        "private": snapshot is not None and snapshot.is_private,
        "task_directories": snapshot is not None and snapshot.has_task_directories,
        "left_out": [] if snapshot is None else list(snapshot.left_out),
        "left_out_count": 0 if snapshot is None else snapshot.left_out_count,
    }


def _git_to_json(spec: JobSpec) -> JobGit | None:
    state = git_state_of(spec)
    return None if state is None else {"commit": state[0], "dirty": state[1]}


def image_digest(spec: JobSpec) -> str | None:
    return None if spec.image_pin is None else str(spec.image_pin)


def gateway_to_json(spec: JobSpec) -> JobGateway | None:
    if not spec.is_exposed:
        return None
    return {
        "http": spec.expose or bool(spec.models),
        "public": spec.public,
        "private": spec.private,
        "shared": spec.shared,
        "keep_prefix": spec.keep_prefix,
        "models": list(spec.models),
        "tcp_port": spec.expose_port,
        "balance": spec.policy,
        "hold_timeout_seconds": spec.hold_timeout_seconds,
        "drain_timeout_seconds": spec.drain_seconds,
    }


def replica_status(
    view: ReplicaView,
    spec: JobSpec,
    sandbox: str | None,
    last_lines: Sequence[str],
    sandbox_state: SandboxState | None = None,
) -> ReplicaJson:
    return {
        "index": view.index,
        "state": view.state,
        "reason": reason_to_json(view.reason, spec),
        "next": view.next or None,
        "node": view.node or None,
        "endpoint": str(view.endpoint) if view.endpoint is not None else None,
        "closed": view.is_closed,
        "endpoint_verified": view.is_verified if view.endpoint is not None else None,
        "attempt": view.attempt,
        "attempts": view.attempts,
        "run": view.run,
        "pid": view.pid,
        "restarts": view.restarts,
        "started_at_utc": view.started_at_utc,
        "ready_since_utc": view.ready_since_utc,
        "next_start_at_utc": view.next_start_at_utc,
        "kill_at_utc": view.kill_at_utc,
        "devices": devices_to_json(view.devices),
        "last_exit": exit_to_json(view.last_exit),
        "warning": reason_to_json(view.warning),
        "revision": view.revision or None,
        "successor": _successor_to_json(view.successor),
        "draining": [
            {"attempt": each.attempt, "node": each.node, "reason": reason_to_json(each.reason)}
            for each in view.draining
        ],
        "check": cast(CheckStatusJson | None, status_to_json(view.check)),
        "crash_looping": view.crash_loop is not None,
        "surplus": view.is_surplus,
        "sandbox": sandbox,
        "sandbox_state": sandbox_state,
        "kept_files": list(view.kept_files),
        "last_lines": list(last_lines),
        "failure": None,
        "result": None,
        "result_note": None,
        "retries": view.retries,
        "preemptions": view.preemptions,
        "guest_of": view.guest_of or None,
        "rank": view.rank,
        "checkpoint": None
        if (saved := view.checkpoint) is None
        else {"node": saved.node, "copy_node": saved.copy_node, "copied_at_utc": saved.copied_at_utc},
    }


def _successor_to_json(successor: Successor | None) -> SuccessorInstance | None:
    if successor is None:
        return None
    return {
        "revision": successor.revision,
        "state": successor.state,
        "node": successor.node or None,
        "reason": reason_to_json(successor.reason),
    }
