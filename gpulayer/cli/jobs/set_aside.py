"""Name the saves that a job's restores have left out. One of them may have been a result."""

from collections.abc import Iterator

lazy from gpulayer.wire.api.jobs import JobStatusJson


def set_aside_lines(status: JobStatusJson) -> Iterator[str]:
    for each in status["set_aside"]:
        yield f"left out as unfinished: {', '.join(map(repr, each['paths']))}; to fetch: {each['command']}"
