"""Say once why a job does not run yet, in a command that otherwise waits in silence."""

from gpulayer.cli.render import note, reason_sentence
from gpulayer.model.reasons.queue import QUEUED
lazy from gpulayer.wire.api.jobs import JobFields


class WaitingNews:
    """Each kind of reason gets one line, also if a hundred jobs have it."""

    def __init__(self) -> None:
        self._codes = {QUEUED.code}  # such a job is about to be placed

    def report(self, job: JobFields) -> None:
        reason = job["reason"]
        if reason is None or reason["code"] in self._codes:
            return
        # A running job has a reason only if it is an array whose further tasks are held back.
        if job["state"] in ("waiting", "running"):
            self._codes.add(reason["code"])
            note(f"job {job['name']} is waiting: {reason_sentence(reason)}")
