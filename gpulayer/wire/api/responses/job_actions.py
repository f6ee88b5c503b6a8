"""The responses of the operations that list, submit and change jobs."""

from typing import Annotated, NotRequired, TypeAlias, TypedDict

from msgspec import Meta

from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.jobs import JobJson, JobNumber, JobState, Named, ReasonJson, ResultsJson, WeightSourceJson
from gpulayer.wire.api.schema import Count, Positive, Utc, doc, one_of
from gpulayer.wire.api.schema_parts import ref

SpecificationInForce: TypeAlias = Annotated[Json, Meta(extra_json_schema=ref("SpecificationInForce"))]


class SubmittedJson(Named):
    number: JobNumber
    revision: Positive
    replayed: Annotated[bool, doc("The idempotency key was used before, and this is that request's result.")]
    warning: Annotated[
        ReasonJson | None, doc("Why the job cannot be placed until a user intervenes, or gets old weights.")
    ]
    notes: Annotated[list[str], doc("Such as that the same command is still running, or that a budget is low.")]


class JobsJson(TypedDict):
    jobs: list[JobJson]
    next: Annotated[str | None, doc("The cursor for the next page.")]
    remaining: NotRequired[Annotated[Count, doc("How many jobs the later pages have.")]]


class CancelledJson(Named):
    state: JobState
    files_kept_days: NotRequired[
        Annotated[Positive, doc("For a stateful service: how long its files are kept, within its owner's limit.")]
    ]
    used_by: NotRequired[Annotated[list[str], doc("The names of up to 20 running jobs that use this service.")]]


class CancelledJobsJson(TypedDict):
    jobs: list[CancelledJson]
    remaining: Annotated[Count, doc("How many older jobs of the owner are still to be cancelled.")]
    next: Annotated[str | None, doc("The cursor for the next request.")]


class RestartedJson(Named):
    replicas: list[Count]
    skipped: NotRequired[Annotated[list[str], doc("The replicas that were not restarted, and why.")]]


class ScaledJson(Named):
    replicas: Count
    added: list[Count]
    stopped: list[Count]
    warning: ReasonJson | None


class StoppedJson(Named):
    replicas: Positive
    stopped: list[Count]


class RerunJobJson(SubmittedJson):
    rerun_of: Annotated[str, doc("The id of the ended job.")]
    tasks: Annotated[Count | None, doc("The number of tasks; null unless the job is an array.")]
    awaited_by: Annotated[list[str], doc("The models whose update the rerun has renewed.")]
    not_updated: Annotated[list[str], doc("The models that keep the weights of an earlier run.")]


class AcceptedWeightsJson(Named):
    revision: Positive
    was_missing: Annotated[bool, doc("Whether an update was missing.")]
    weight_sources: list[WeightSourceJson]


class PrunedFilesJson(TypedDict):
    node: str
    directory: Annotated[str, doc("It has the job's sandboxes, whose names begin with the job's id.")]
    bytes: Annotated[Count, doc("What is still there.")]
    freed_bytes: Count


class PrunedJobJson(Named):
    owner: str | None
    files: list[PrunedFilesJson]
    unanswered: Annotated[list[str], doc("Up to 10 nodes that may have files of the job, and have not answered.")]
    snapshot: Annotated[
        str | None, doc("Its copy of a project, unless another job uses that. The client deletes it, not the cluster.")
    ]
    ended_at_utc: NotRequired[Annotated[Utc, doc("Set with `snapshot`. Later files there are not the job's own.")]]
    model: NotRequired[Annotated[str, doc("Set with `snapshot`, if this live model has the job's weights.")]]
    interactive: NotRequired[Annotated[bool, doc("Set with `snapshot`, if a person has worked there in a terminal.")]]
    snapshot_bytes: NotRequired[
        Annotated[Count, doc("Added by the client, with `free`: the size of a snapshot that it deletes, or would.")]
    ]


class StayingJobJson(Named):
    needed_by: Annotated[str, doc("The name of a job that needs its files.")]
    kept_until_utc: NotRequired[Annotated[Utc, doc("Set for a stateful service, which stays for its own files.")]]
    kept_tasks: NotRequired[Annotated[list[int], doc("Set for a sweep whose other tasks lose their files.")]]
    snapshot: NotRequired[Annotated[str, doc("That of such a sweep, if each task has its own directory there.")]]
    ended_at_utc: NotRequired[Utc]


class PrunedJson(TypedDict):
    jobs: list[Named]
    details: Annotated[list[PrunedJobJson], doc("The same jobs, with their owners and files.")]
    staying: NotRequired[Annotated[list[StayingJobJson], doc("The selected jobs that stay for another job.")]]


class HeldJson(Named):
    replicas: list[Count]
    whole_job: Annotated[bool, doc("It is a batch job, which is held as a whole. `replicas` is then [0].")]
    followers: NotRequired[Annotated[list[str], doc("After a move to a snapshot: the jobs that need to move too.")]]


class MovedJson(Named):
    replica: Count
    node: Annotated[str | None, doc("The node that it moves to; null for any node.")]
    previous_node: Annotated[str | None, doc("The node that has its directory; null if it has none yet.")]
    previous_attempt: Annotated[int | None, doc("The attempt that created that directory.")]


class KeptJson(Named):
    results: ResultsJson
    unprotected: NotRequired[
        Annotated[str, doc("The user's own directory, in which the job works. No keep covers it.")]
    ]


class RollbackReportJson(TypedDict):
    to: Annotated[Positive, doc("The revision that is restored.")]
    kept_access: Annotated[list[str], doc("The keys that are not restored, because that would widen access.")]
    changes_weights: bool
    weight_sources: Annotated[list[WeightSourceJson], doc("The jobs that have produced the restored weights.")]
    notes: Annotated[list[str], doc("The same as sentences, with the commands that change it.")]


class GivenFilesJson(TypedDict):
    given: Annotated[list[str], doc("The entries at the top of the job's directories that change hands.")]
    held_back: Annotated[list[str], doc("The hidden entries that do not, because the directory was a `$HOME`.")]
    held_back_in: Annotated[list[str], doc("Where root finds those after the hand-over, as NODE:PATH.")]
    complete: Annotated[bool, doc("False if the names were cut off after 100.")]
    unknown_on: Annotated[list[str], doc("The nodes that have not listed their files.")]


class UpdatedJson(Named):
    revision: Positive
    was: Annotated[Positive, doc("The revision before this request.")]
    changed: Annotated[list[str], doc("The changed keys. Variables and labels are listed individually: env.MODEL.")]
    warning: ReasonJson | None
    outage: NotRequired[Annotated[str, doc("Announces that the update stops every replica before a new one starts.")]]
    rollback: NotRequired[Annotated[RollbackReportJson, doc("In the response to a rollback.")]]
    notes: NotRequired[Annotated[list[str], doc("Such as that the spread keeps the service below its maximum.")]]
    files: NotRequired[Annotated[GivenFilesJson, doc("In the response to giving an ended job or a notebook.")]]


class ReplicaGroupJson(TypedDict):
    replicas: list[Count]
    requests: Count
    errors: Annotated[Count, doc("Requests that have failed, or have got a status of 500 or more.")]
    median_seconds: float | None
    p95_seconds: float | None


class CanaryJson(TypedDict):
    canary: ReplicaGroupJson
    others: ReplicaGroupJson
    missing: Annotated[list[str], doc("The nodes whose requests are not counted, because they have not responded.")]


class ListedRevision(TypedDict):
    revision: Positive
    since_utc: Utc
    state: Annotated[str, one_of(("current", "updating", "replaced", "unfinished", "failed"))]
    reason: Annotated[ReasonJson | None, doc("Why it failed.")]
    restores: Annotated[Positive | None, doc("For a rollback: the revision that it has restored.")]
    changed: Annotated[list[str], doc("The keys that differ from the previous revision.")]
    image_digest: Annotated[str | None, doc("What its image resolved to.")]
    weight_sources: Annotated[list[WeightSourceJson], doc("The jobs that have produced its weights.")]
    has_earlier_weights: Annotated[bool, doc("A rollback with `weights` restores this revision.")]
    weights_are_gone: Annotated[bool, doc("No node has its uploaded weights any more, so a rollback to it is refused.")]
    specification: SpecificationInForce
