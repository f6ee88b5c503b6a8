"""Measure the load of one service at one gateway, for the autoscaler. Pure."""

from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ServiceLoad


class LoadMeter:
    """The caller calls `ended` exactly once for each `arrived`."""

    def __init__(self, job: JobId, now: float) -> None:
        self.in_flight = 0
        self._job = job
        self._ended_at: float | None = None
        self._changed_at = now
        self._reset(now)

    def arrived(self, now: float) -> None:
        self._advance(now)
        self.in_flight += 1
        self._arrived += 1

    def ended(self, now: float, service_seconds: float | None) -> None:
        """`service_seconds` is the request's time at a replica, or None if it was not answered completely."""
        self._advance(now)
        self.in_flight -= 1
        self._ended_at = now
        if service_seconds is not None:
            self._completed += 1
            self._service_seconds += service_seconds

    def refused(self) -> None:
        self._refused += 1

    def report(self, now: float, held: int, held_seconds: float = 0.0, busy: tuple[int, ...] = ()) -> ServiceLoad:
        """Return the load since the previous report."""
        self._advance(now)
        since_last_request = None if self._ended_at is None else now - self._ended_at
        load = ServiceLoad(
            job=self._job,
            seconds=now - self._since,
            in_flight=self.in_flight,
            held=held,
            request_seconds=self._request_seconds,
            arrived=self._arrived,
            completed=self._completed,
            service_seconds=self._service_seconds,
            idle_seconds=0.0 if self.in_flight else since_last_request,
            held_seconds=held_seconds,
            refused=self._refused,
            busy=busy,
        )
        self._reset(now)
        return load

    def _advance(self, now: float) -> None:
        self._request_seconds += self.in_flight * (now - self._changed_at)
        self._changed_at = now

    def _reset(self, now: float) -> None:
        self._since = now
        self._arrived = self._completed = self._refused = 0
        self._request_seconds: float = 0.0
        self._service_seconds: float = 0.0
