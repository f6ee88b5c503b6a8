"""Declare why a job waits for a node, or has gone back to the queue."""

from gpulayer.model.reasons.kind import BACK_TO_QUEUE, NO_ACTION, ReasonKind
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_time

TITLE = "Waiting in the queue"


QUEUED = ReasonKind(
    code="queued",
    headline="In the queue",
    meaning="The cluster has accepted the job, but has not chosen a node yet.",
    states=("waiting", "job"),
    hint=NO_ACTION,
    slurm_reason="Resources",
)

NO_CAPACITY = ReasonKind(
    code="no_capacity",
    headline="Waiting for free resources",
    # Not "a free GPU": one may be free on a node that is cordoned, or that lacks CPUs.
    headline_with_gpus="Waiting for a GPU",
    meaning="No node has enough free resources for the job at the moment.",
    states=("waiting", "job"),
    hint="wait for other jobs to end, or request less",
)

NEVER_FITS = ReasonKind(
    code="never_fits",
    headline="No node can run this job",
    meaning="The job would not fit even on an empty node. For example, it asks for 4 GPUs, and each node has 2.",
    states=("waiting", "job"),
    hint="request resources that a node has; see `gpulayer resources list`",
    next_steps={"waiting": "starts when a node meets its requirements"},
)

BLOCKED = ReasonKind(
    code="blocked",
    headline="Blocked by jobs that do not end",
    meaning=(
        "This warning at submission means that jobs without a known end hold the resources that this job needs. The "
        "job then waits with `no_capacity`."
    ),
    states=("job",),
    hint="request less, or ask the owners of the jobs in the way to stop them; see `gpulayer job explain JOB`",
)

QUOTA = ReasonKind(
    code="quota",
    headline="Waiting for its owner's limit",
    meaning=(
        "Starting the job would exceed its owner's [limit](reference/owner-limits.md#quotas) on GPUs, CPUs or memory."
    ),
    states=("waiting", "job"),
    hint=(
        "wait for the owner's other jobs to end, or ask an administrator to raise the limit with `gpulayer policy set "
        "--owner`"
    ),
    next_steps={"waiting": "starts when its owner's quota has room"},
)

GPU_HOURS_SPENT = ReasonKind(
    code="gpu_hours_spent",
    headline="No GPU-hours are left",
    meaning="The job's owner has used this month's [GPU-hours](reference/owner-limits.md#a-budget-of-gpu-hours).",
    states=("waiting", "job"),
    hint="wait, or ask an administrator to raise the budget with `gpulayer policy set --gpu-hours`",
    next_steps={"waiting": "joins the queue when its owner has GPU-hours again"},
    slurm_reason="AssocGrpGRESMinutes",
)

DEFERRED = ReasonKind(
    code="deferred",
    headline="Waiting for its start time",
    meaning="The time of the job's `--begin` has not come.",
    states=("waiting",),
    hint=NO_ACTION,
    next_steps={"waiting": "joins the queue at that time"},
    slurm_reason="BeginTime",
)


def deferred_until(begin_utc: float) -> Reason:
    return DEFERRED.reason(f"waiting until {format_time(begin_utc, seen_from_utc=0)}")


PREEMPTING = ReasonKind(
    code="preempting",
    headline="Other jobs are making room",
    meaning="Other replicas are stopping, yielding or moving to free resources for this job.",
    states=("waiting",),
    hint=NO_ACTION,
    next_steps={"waiting": "starts when those replicas have made room"},
)

PREEMPTED = ReasonKind(
    code="preempted",
    headline="Stopped for a more urgent job",
    meaning="The job was [stopped](reference/batch.md#preemption) for a job of higher priority.",
    states=("waiting", "stopping"),
    hint=NO_ACTION,
)

NOT_ACCEPTED = ReasonKind(
    code="not_accepted",
    headline="Its node did not accept it in time",
    meaning=("A node was late to accept the replica, so the leader took it back. Only old records have this."),
    states=("assigned",),
    hint="if one node causes this often, check its daemon log and disk",
    next_steps={"assigned": BACK_TO_QUEUE},
)
