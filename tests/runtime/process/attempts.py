"""Make and remove the sandboxes of attempts."""

from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.runtime.process.sandbox.sandbox_usage import SandboxUsage
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id

DAY = 86400.0


def an_attempt(number: int = 1, job: str = "j-aaaaaaaaaa") -> AttemptId:
    return AttemptId(ReplicaId(JobId(job), 0), number)


def remove_ended(sandboxes, in_use=(), *, keeps_logs=False):
    usage = SandboxUsage(sandboxes)
    attempts = sorted(attempt_id(each.name) for each in usage.survey(in_use)[0])
    for attempt in attempts:
        usage.remove(attempt, keeps_logs=keeps_logs)
    usage.remove_unowned()
    return attempts
