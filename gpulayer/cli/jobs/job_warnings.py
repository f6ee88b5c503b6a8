"""Print the warnings that stay with a job, because its result may not be what its owner meant."""

from collections.abc import Iterator

lazy from gpulayer.wire.api.jobs import JobStatusJson


def warning_lines(status: JobStatusJson) -> Iterator[str]:
    has_several = bool(status["tasks"]) or len(status["replicas"]) > 1
    noun = "tasks" if status["tasks"] else "replicas"
    for warning in status["warnings"]:
        which = f" ({noun} {warning['replicas']})" if has_several and warning["replicas"] else ""
        yield f"warning: {warning['text']}{which}"
    yield from doubt_lines(status)
    for overlap in status["overlaps"]:
        yield f"warning: {overlap['text']}"


def doubt_lines(status: JobStatusJson) -> Iterator[str]:
    for source in status["weight_sources"]:
        yield from (f"warning: its weights: {text}" for text in source["doubts"])
