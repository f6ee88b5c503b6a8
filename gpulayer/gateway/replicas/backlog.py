"""Read the backlogs of the services with `--backlog`, and add them to this worker's reports to the autoscaler.

For example, `--backlog api:/backlog` makes api the *source*. The catalog names its job only while the owner may call
it. One gateway asks a ready replica of the source directly, so a poll neither wakes the source nor counts as its use.
"""

import math
import re
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from gpulayer.gateway.context import Context
from gpulayer.gateway.http.messages import CHUNKED, UNTIL_CLOSE, ChunkedBody, Malformed, ResponseHead
from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.service import Service
from gpulayer.gateway.replicas.tunnel import ToReplica, dial_target
from gpulayer.gateway.replicas.upstream import Pool
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService, ServiceLoad

POLL_SECONDS = 5.0
ANSWER_SECONDS = 4.0  # so that two polls never overlap
ANSWER_BYTES_MAX = 16 * 1024

_REQUEST = b"GET %b HTTP/1.1\r\nHost: 127.0.0.1\r\nUser-Agent: gpulayer-backlog\r\nConnection: close\r\n\r\n"
_NUMBER = re.compile(rb"\s*\d{1,15}(\.\d+)?\s*")
_UNREACHABLE = "cannot be reached"
_INCOMPLETE = f"sent no complete answer within {ANSWER_SECONDS:g}s"


class Backlogs:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._readers: dict[JobId, _Reader] = {}

    def poll(self, services: Mapping[JobId, Service]) -> None:
        """Begin the polls that are due. They are the task of each service's chooser."""
        own = self._context.own_chooser
        before = self._readers
        self._readers = {}
        for job, service in services.items():
            spec = service.spec
            if spec.backlog and not spec.is_parked and own is not None and service.route.chooser == own:
                reader = self._readers[job] = before.get(job) or _Reader(self._context.loop)
                reader.poll(spec, services.get(spec.backlog_source))

    def added_to(self, load: ServiceLoad) -> ServiceLoad:
        reader = self._readers.get(load.job)
        return load if reader is None else replace(load, backlog=reader.tasks, backlog_problem=reader.problem)


class _Reader:
    """One service's backlog. After a failed poll, `tasks` is still the last number that was read."""

    def __init__(self, loop: Loop) -> None:
        self.tasks: int | None = None
        self.problem = ""
        self._loop = loop
        self._due_at = -math.inf
        self._failures = 0

    def poll(self, spec: ExposedService, source: Service | None) -> None:
        if self._loop.now < self._due_at:
            return
        name, _, path = spec.backlog.partition(":")
        if source is None:
            self.problem = f"{name} has ended, has no URL, or is no longer open to this job's owner"
        elif source.spec.is_idle or source.spec.is_parked:
            self.problem = f"{name} is scaled to zero, and a poll does not start it"
        elif not source.pools:
            self.problem = f"{name} has no ready replica"
        else:
            self._due_at = self._loop.now + POLL_SECONDS
            # It stays with a replica that answers, because each failure postpones a scale-down.
            pool = list(source.pools.values())[self._failures % len(source.pools)]
            prefix = f"/s/{source.name}" if source.spec.keeps_prefix else ""
            report = partial(self._take, f"{name}.{pool.target.replica}")
            try:
                _Poll(self._loop, pool, report).write(_REQUEST % (prefix + path).encode())
            except OSError:
                report(_UNREACHABLE)

    def _take(self, replica: str, result: int | str) -> None:
        if isinstance(result, int):
            self.tasks = result
            self.problem = ""
        else:
            self.problem = f"{replica} {result}"
            self._failures += 1


class _Poll(ToReplica):
    __slots__ = ("_has_ended", "_report", "_response")

    def __init__(self, loop: Loop, pool: Pool, report: Callable[[int | str], None]) -> None:
        super().__init__(loop, dial_target(pool.target), pool.target.tunnel, pool.peer_tls)
        self.deadline = loop.now + ANSWER_SECONDS
        self._report = report
        self._response = b""
        self._has_ended = False

    def received(self, data: bytes) -> None:
        self._response += data
        if len(self._response) > ANSWER_BYTES_MAX:
            self.close()

    def ended(self) -> None:
        self._has_ended = True
        self.close()

    def closed(self) -> None:
        try:
            result = _tasks_in(self._response, self._has_ended) if self.is_open else _UNREACHABLE
        except Malformed:
            result = "sent invalid HTTP"
        self._report(result)


def _tasks_in(response: bytes, has_ended: bool) -> int | str:
    """Return the number, or a problem. That never quotes the response, because others may read it. Raises Malformed."""
    if len(response) > ANSWER_BYTES_MAX:
        return f"sent more than {ANSWER_BYTES_MAX // 1024} KiB"
    head = ResponseHead()
    if (body := head.feed(response)) is None:
        return _INCOMPLETE
    if head.status != 200:
        return f"answered with status {head.status}"
    if head.length == CHUNKED:
        body, is_complete = ChunkedBody().feed(body)
    else:
        is_complete = has_ended if head.length == UNTIL_CLOSE else len(body) == head.length
    if not is_complete:
        return _INCOMPLETE  # 50 may be the start of 500
    return math.ceil(float(body)) if _NUMBER.fullmatch(body) else "did not answer with only a number, such as 42"
