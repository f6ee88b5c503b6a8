"""Declare the reasons that come from dependencies, retries, arrays and gangs."""

from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind, end_of_backoff, return_to_queue
from gpulayer.model.reasons.reason import Reason

TITLE = "Batch jobs, sweeps and gangs"


DEPENDENCY = ReasonKind(
    code="dependency",
    headline="Waiting for another job",
    meaning="A job or task that the job [depends on](reference/batch.md#dependencies) has not ended yet.",
    states=("waiting", "job"),
    hint=NO_ACTION,
    next_steps={"waiting": "joins the queue after this wait, and fails if a job that it needs has failed"},
    slurm_reason="Dependency",
)

DEPENDENCY_FAILED = ReasonKind(
    code="dependency_failed",
    headline="A job that it needs has failed",
    meaning="A job that this job names in `--after` did not succeed.",
    states=("stopping", "ended", "job"),
    hint=(
        "fix that job and run it again, then run this one with `RERUN`; "
        "if the fixed job has another name, submit this one again with that name in --after"
    ),
    slurm_reason="DependencyNeverSatisfied",
    slurm_state="CANCELLED",
)

RETRYING = ReasonKind(
    code="retrying",
    headline="Failed, and about to be retried",
    meaning="The replica failed, and waits up to 30 s before a [retry](reference/batch.md#retries).",
    states=("waiting", "stopping"),
    hint="see `gpulayer job logs TASK` for the failed attempt",
    next_steps={"waiting": return_to_queue, "stopping": return_to_queue},
    slurm_reason="BeginTime",
)

REQUEUED = ReasonKind(
    code="requeued",
    headline="Going back to the queue",
    meaning="The job has been [requeued](reference/slurm-commands.md#requeue), and starts again.",
    states=("waiting", "stopping"),
    hint=NO_ACTION,
    next_steps={"waiting": end_of_backoff, "stopping": end_of_backoff},
    slurm_reason="BeginTime",
)

SUPERSEDED = ReasonKind(
    code="superseded",
    headline="A retry has taken over",
    meaning=(
        "A retry has started in [the same directory](reference/batch.md#retries-in-a-shared-directory), "
        "so this attempt is "
        "stopped."
    ),
    states=("stopping",),
    hint=NO_ACTION,
)


def superseded_by(attempt: int) -> Reason:
    return SUPERSEDED.reason(f"attempt {attempt} has started in the same directory")


TASKS_FAILED = ReasonKind(
    code="tasks_failed",
    headline="Some tasks have failed",
    meaning="Tasks of an [array](reference/batch.md#arrays) failed.",
    states=("stopping", "ended", "job"),
    hint="see `gpulayer job status JOB`; `gpulayer job rerun JOB --failed` runs the rest again",
)

WAITING_FOR_RANKS = ReasonKind(
    code="waiting_for_ranks",
    headline="Waiting for its other nodes",
    meaning="The job runs on several nodes, and its part on another node is not prepared yet.",
    states=("starting", "unready"),
    hint=NO_ACTION,
    next_steps={"starting": "starts with the other ranks", "unready": "listed when every rank of its group runs"},
)


def rank_not_running(rank: int) -> Reason:
    return WAITING_FOR_RANKS.reason(f"rank {rank} of its group is not running")


GANG_RESTART = ReasonKind(
    code="gang_restart",
    headline="Restarting on all of its nodes",
    meaning=(
        "The job runs on several nodes, as a [gang](reference/batch.md#gangs) or a "
        "[group](reference/groups.md), and its part on another "
        "node must start again."
    ),
    states=("stopping",),
    hint=NO_ACTION,
)

REPLICA_ENDED = ReasonKind(
    code="replica_ended",
    headline="Another replica has ended",
    meaning="Another replica ended permanently.",
    states=("stopping", "ended"),
    hint="check the replica that ended first; use --on-replica-end keep to leave the others running",
)
