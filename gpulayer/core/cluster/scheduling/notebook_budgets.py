"""Give a notebook no further GPUs while its owner's budget of GPU-hours is spent.

gpu_budgets.py lets a service go on once it has started. A notebook lives for months, so that rule alone would never
bound it. For example, alice has used her 20 hours. Her notebook keeps its GPU, also through a restart, a drain or a
move. Once it is parked, it resumes only without GPUs.

The rule compares the notebook before and after a command, so it holds for every request that leads to one.
"""

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Applied, Rejected
from gpulayer.core.cluster.scheduling.gpu_budgets import describe
from gpulayer.core.cluster.scheduling.gpu_totals import counts_for_owner
from gpulayer.model import history
from gpulayer.model.scheduling.gpu_time import LowBudget
from gpulayer.model.serving.notebooks import is_notebook, running_milli
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job

# The leader's own commands, such as the rollback of a failed update, only restore what a notebook had.
_REQUESTS = (cmd.ScaleJob, cmd.UpdateJob, cmd.ChangeServices)


def enforced(before: ClusterState, command: cmd.Command, applied: Applied) -> Applied:
    """Return `applied`, or a refusal that changes nothing if it gives GPUs to a notebook without a budget."""
    if not history.bounds_notebooks(before) or not before.low_budgets or not isinstance(command, _REQUESTS):
        return applied
    for old, new in differences(before.job_table, applied.state.job_table):
        if old is None or new is None or not is_notebook(old) or not counts_for_owner(new):
            continue
        budget = before.low_budgets.get(old.owner)
        if budget is not None and budget.is_spent and _gains_gpus(old, new):
            return Applied(state=before, result=_refusal(old, budget))
    return applied


def _gains_gpus(old: Job, new: Job) -> bool:
    if new.is_parked:
        return _asked_milli(new) > _asked_milli(old)
    # During a change to fewer GPUs it still runs with the earlier ones, and may call that change off.
    return _asked_milli(new) * new.size > max(_asked_milli(old) * old.size, running_milli(old))


def _asked_milli(job: Job) -> int:
    """Return the GPUs of one replica, including those of an update that waits for another job's weights."""
    specs = [job.spec] if job.pending is None else [job.spec, job.pending.spec]
    return max(spec.requirements.gpus_milli for spec in specs)


def _refusal(job: Job, budget: LowBudget) -> Rejected:
    what = "cannot resume with GPUs" if job.is_parked else "cannot get more GPUs"
    return Rejected(
        code="gpu_hours_spent",
        message=f"{job.name} {what}: {describe(job.owner, budget)}",
        hint=hint_without_budget(job),
    )


def hint_without_budget(job: Job) -> str:
    return (
        "its owner can open it without GPUs: `gpulayer notebook --gpus 0`; "
        f"an admin can raise the budget with `gpulayer policy set --owner {job.owner} --gpu-hours N/month`"
    )
