"""The feature table: the additions of this release to the replicated formats.

A node of the previous release drops fields that it does not know, and cannot decode commands that it does not know. A
cluster therefore uses an addition only once `ClusterState.feature_level` has reached the level declared here.

For example, while one node still runs the previous release, `features_needed` finds a new command in this table, and
core/cluster/nodes/feature_levels.py refuses it. Other code asks `level_of` before it uses an addition. A row with level
0 is *not gated*: its formats may be sent at any level.

To add a feature, add a row to _ROWS. A job option needs none, because its declaration has its level. When the next
release begins, the rows go, and the questions that old logs still need move to model/history.py.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.wire_names import wire_fields, wire_name


class Feature(Struct, frozen=True, kw_only=True):
    level: int
    """0 declares additions that need no gate, such as fields that older nodes may safely ignore."""
    name: str
    """Shown to users in a refusal, such as `health checks`."""
    formats: tuple[str, ...]
    """The additions, by wire name:

    - `Type`: any value of that struct type, such as a new command;
    - `Type.field`: the field with any value other than its default;
    - `Type.field=value`: the field with that Literal value, also as an item of a collection.
    """


_ROWS: tuple[Feature, ...] = (
    Feature(
        level=9,
        name="closing every port that needs a key",
        formats=(
            *("Job.open_revisions", "Placement.closing", "Assignment.must_be_closed"),
            *("UpdateJob.rebinds", "Rollout.rebinds", "Job.revision_needing_filter"),
        ),
    ),
    Feature(level=9, name="root for admins", formats=("Requirements.avoids_root", "Capabilities.runs_jobs_as_root")),
    Feature(level=9, name="drains that repeat no run", formats=("StopDrained.ends_unrepeatable",)),
    Feature(
        level=9,
        name="holding a job whose code has changed",
        formats=(
            *("ReportCode", "ReleaseStart", "Job.start_hold", "WarnJob.holds"),
            *("Code.guard", "Code.sources", "Code.holds_on_overwrite"),
            *("StartHold.cause=code", "StartHold.cause=weights", "StartHold.cause=predecessor"),
        ),
    ),
    Feature(level=0, name="the time in which jobs have written to a project", formats=("Order.writing_utc",)),
    Feature(level=9, name="refusing work on a full disk", formats=("Capabilities.full_disk",)),
    Feature(level=9, name="a retention period", formats=("SetRetention", "ClusterPolicy.retention_seconds")),
    Feature(level=9, name="a record that a resume has taken a directory", formats=("Retention.taken_by",)),
    Feature(
        level=9,
        name="services that use each other",
        formats=("JobSpec.used_services", "JobSpec.may_use_services", "JobSpec.is_only_for_jobs", "UsedModel.is_route"),
    ),
    Feature(
        level=9,
        name="canaries and watched updates",
        formats=(
            *("UpdateJob.safeguards", "Rollout.safeguards", "PendingWeights.safeguards"),
            *("PassStage", "PromoteCanary", "CountCrash", "Job.probation", "Job.restorations"),
        ),
    ),
    Feature(level=0, name="the duration of a replica's start", formats=("ReplicaStatus.start_seconds",)),
    Feature(
        level=9,
        name="counting memory limits",
        formats=("Requirements.counts_memory_limit", "Assignment.counted_limit_mib"),
    ),
    Feature(level=0, name="kills for the host's lack of memory", formats=("Exit.is_host_short",)),
    Feature(level=9, name="shortening ended jobs", formats=("ForgetJobs.shortened", "Job.is_shortened")),
    Feature(level=9, name="the nodes of all tasks", formats=("Tasks.earlier_nodes",)),
    Feature(level=9, name="the past of teams", formats=("Job.kept_sizes", "ClusterState.team_history")),
    Feature(level=9, name="the source of a backlog", formats=("JobSpec.backlog_source",)),
    Feature(level=9, name="--truncate for an embedding model", formats=("JobSpec.truncates_embeddings",)),
    Feature(
        level=0,
        name="prepared wakes",
        formats=("ReplicaStatus.prepared_seconds", "NodeFacts.prepared_jobs", "ExposedService.revision"),
    ),
    Feature(level=9, name="the labels of revoked keys", formats=("TokenLedger.labels",)),
    Feature(level=0, name="replicas that have died after their daemon", formats=("NodeFacts.refusing",)),
    Feature(level=10, name="keeping named sets apart", formats=("SetMember.is_held",)),
    Feature(level=10, name="secrets within variables", formats=("JobSpec.env_with_secrets",)),
    Feature(level=10, name="keeping the old revision beside a canary", formats=("Safeguards.canary_replicas",)),
    Feature(
        level=10,
        name="warnings about dropped connections",
        formats=("WarnJob.code=connections_dropped", "JobWarning.code=connections_dropped"),
    ),
    Feature(level=0, name="resetting idle connections in an update", formats=("ExposedService.has_drain_timeout",)),
    # Add new features above this line.
)


def _with_job_options(rows: Sequence[Feature]) -> tuple[Feature, ...]:
    """Add each job option to the feature that it names."""
    formats = {(row.level, row.name): list(row.formats) for row in rows}
    for option in OPTIONS.values():
        if option.since is not None:
            struct = "Requirements" if option.part else "JobSpec"
            formats.setdefault(option.since, []).append(f"{struct}.{option.attribute}")
    return tuple(Feature(level=level, name=name, formats=tuple(each)) for (level, name), each in formats.items())


FEATURES = _with_job_options(_ROWS)
SUPPORTED_LEVEL = max(feature.level for feature in FEATURES)
"""The highest level that this version can decode and apply."""
# The leader asks for levels several times in each entry and each report.
_LEVELS = {name: feature.level for feature in FEATURES for name in feature.formats}


def level_of(format_name: str) -> int:
    """Return the level that one of the table's formats requires."""
    return _LEVELS[format_name]


def features_needed(value: Struct, *, above: int = 0, table: Sequence[Feature] = FEATURES) -> list[Feature]:
    """Return the features with a level greater than `above` that `value`, or anything nested in it, uses."""
    candidates = [feature for feature in table if feature.level > above]
    if not candidates:  # the usual case: skip the walk
        return []
    used = set(_formats_used(value))
    return [feature for feature in candidates if not used.isdisjoint(feature.formats)]


# These are newer than the fields from which they follow.
_NEWER_PROPERTIES = ("may_use_services", "is_only_for_jobs", "truncates_embeddings")


def _formats_used(value: object, field_name: str = "") -> Iterator[str]:
    if isinstance(value, Struct):
        tag = wire_name(type(value))
        yield tag
        for name in _NEWER_PROPERTIES:
            if getattr(value, name, False):
                yield f"{tag}.{name}"
        for field in wire_fields(type(value)):
            content = getattr(value, field.attribute)
            if content != field.default:
                yield f"{tag}.{field.name}"
                yield from _formats_used(content, f"{tag}.{field.name}")
    elif isinstance(value, Mapping | tuple | frozenset):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from _formats_used(item, field_name)
    elif isinstance(value, str | int):
        yield f"{field_name}={value}"
