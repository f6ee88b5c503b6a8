"""Read this node's logs for another node (remote.py).

The reads run in a bounded number of threads, so a hung disk cannot block the daemon.
"""

from pathlib import Path
from typing import Annotated

import trio
from msgspec import Meta

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.jobs.replica_owner import attempt_named
from gpulayer.api.logs.interleave import BATCH_CHARS, BATCH_LINES, REPLICAS_MAX
from gpulayer.api.logs.reader_cache import ReaderCache, ReaderPosition
from gpulayer.api.logs.remote import ExactnessJson, LogRequest, exactness
from gpulayer.runtime.process.sandbox.replica_logs import Cursor, LogReader, newest_end, tail_cursor
from gpulayer.wire.api.fields import Json

# Separate from the threads of this node's own readers, so that nodes that wait for each other cannot deadlock.
_threads = trio.CapacityLimiter(2)
_readers = ReaderCache()
# The disk may be busy.
ANSWER_SECONDS_MAX = 5.0


@urgent_call("logs", seconds=ANSWER_SECONDS_MAX, response_key="of")
async def next_lines(node: NodeFacade, asked: Annotated[list[LogRequest], Meta(max_length=REPLICAS_MAX)]) -> list[Json]:
    """Return the next lines and the position of each log, in order."""
    logs = [(node.replicas.supervisor.log_dir(attempt_named(each.attempt)), each) for each in asked]
    lines_max = BATCH_LINES // max(1, len(asked)) + 1
    chars_max = BATCH_CHARS // max(1, len(asked)) + 1

    def read_all() -> list[Json]:
        return [_read(directory, each, lines_max, chars_max) for directory, each in logs]

    found = await trio.to_thread.run_sync(read_all, limiter=_threads, abandon_on_cancel=True)
    _readers.drop_later()
    return found


def _read(directory: Path, asked: LogRequest, lines_max: int, chars_max: int) -> Json:
    # Measure before reading, so that lines written meanwhile count as new next time.
    size = newest_end(directory)
    if asked.seen == size:
        return {"is_at_end": True, "seen": size, "until": asked.until, "lines": None, "begun": None}
    until = asked.until or (size if asked.is_until_now else None)
    reader = _reader_for(directory, asked, until)
    try:
        if until is not None:
            reader.stop_at(until)
        else:
            reader.go_on()
        answer = _next_lines(reader, lines_max, chars_max)
    except BaseException:
        reader.close()
        raise
    if answer["is_at_end"] and until is not None:
        reader.close()  # no request will continue from here
    else:
        _readers.keep(ReaderPosition(str(directory), asked.run, asked.since, reader.cursor), reader)
    return answer | {"seen": size if answer["is_at_end"] else None, "until": until}


def _reader_for(directory: Path, asked: LogRequest, until: tuple[int, int] | None) -> LogReader:
    after = None if asked.after is None else Cursor.parse(asked.after)
    if after is not None:
        kept = _readers.take(ReaderPosition(str(directory), asked.run, asked.since, after))
        if kept is not None:
            return kept
    elif asked.tail is not None:
        after = tail_cursor(directory, asked.tail, asked.run, until)
    return LogReader(directory, since_utc=asked.since, run=asked.run, cursor=after)


def _next_lines(reader: LogReader, lines_max: int, chars_max: int) -> Json:
    lines: list[list[object]] = []
    exact: list[ExactnessJson] = []
    chars = 0
    is_at_end = False
    while len(lines) < lines_max and chars < chars_max and not is_at_end:
        found = reader.read_available(1)
        is_at_end = not found
        for line in found:
            lines.append([line.at_utc, line.stream, line.run, line.text, line.kind, str(reader.cursor)])
            exact.append(exactness(line))
            chars += len(line.text) + 100
    begun = [[line.at_utc, line.stream, line.run, line.text] for line in reader.unfinished()]
    return {
        "is_at_end": is_at_end,
        "lines": lines,
        "begun": begun,
        "after": str(reader.cursor),
        "exact_lines": exact,
        "exact_begun": [exactness(line) for line in reader.unfinished()],
    }
