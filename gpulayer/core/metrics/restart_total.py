"""Sum the restarts of all jobs so that the sum never falls, although jobs are pruned and replicas replaced. Pure."""

from collections.abc import Container, Mapping

from gpulayer.model.ids import JobId


class RestartTotal:
    def __init__(self) -> None:
        self._highest: dict[JobId, int] = {}
        self._pruned = 0

    def update(self, restarts: Mapping[JobId, int], retained: Container[JobId]) -> int:
        """Take the current restarts of the jobs that have any, and return the total."""
        for job, count in restarts.items():
            self._highest[job] = max(count, self._highest.get(job, 0))
        for job in [job for job in self._highest if job not in retained]:
            self._pruned += self._highest.pop(job)
        return self._pruned + sum(self._highest.values())
