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


def _formats_used(value: object, field_name: str = "") -> Iterator[str]:
    if isinstance(value, Struct):
        tag = wire_name(type(value))
        yield tag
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
