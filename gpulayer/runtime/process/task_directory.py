"""Fill the directory of a private sweep's task before it starts, and thin it out when it has ended.

The snapshot of an agent's trial is thinned out too, of its weights.
"""

from gpulayer.core.replica.messages import Order, StartDelayed
from gpulayer.files.snapshots.outputs import NOTHING_TAKEN, Taken
from gpulayer.files.snapshots.spare_weights import remove_spare_weights
from gpulayer.files.snapshots.task_directories import TaskDirectory, fill, remove_unchanged
from gpulayer.model.errors import escaped
from gpulayer.model.jobs.run.code import Code
from gpulayer.model.jobs.run.snapshot_paths import frozen_directory
from gpulayer.model.reasons.files import FETCHING, INPUTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.process.job_account import call_as_job


async def fill_task_directory(context: AttemptContext, order: Order, run: int) -> Reason | Taken:
    """Return why the run cannot start, or what the task has received from its predecessors."""
    if (task := _directory_of(order)) is None:
        return NOTHING_TAKEN
    context.emit(StartDelayed(run=run, reason=FETCHING.reason("copying the snapshot for this task")))
    try:
        return await call_as_job(fill, task, context.directory, has_account=context.runs_as.account is not None)
    except OSError as error:
        where = f" ({error.filename})" if error.filename else ""
        text = escaped(f"cannot copy the snapshot for this task: {error.strerror}{where}")
        return INPUTS_UNAVAILABLE.reason(text, hint="correct that, and run `RERUN`")
    finally:
        context.emit(StartDelayed(run=run, reason=None))


async def thin_task_directory(ended: Ended) -> list[Finding]:
    if (task := _directory_of(ended.order)) is not None:
        await call_as_job(remove_unchanged, task, ended.sandbox, has_account=ended.has_account)
    elif (snapshot := ended.order.spec.snapshot) is not None and _is_finished_trial(ended):
        await call_as_job(remove_spare_weights, snapshot.directory, ended.sandbox, has_account=ended.has_account)
    return []


def _is_finished_trial(ended: Ended) -> bool:
    """No other task and no later attempt may work in the snapshot. Cut background work can requeue a job."""
    order = ended.order
    is_alone = order.spec.replicas == 1 and order.spec.completions is None
    is_last_attempt = ended.has_succeeded and order.assignment.withdrawn is None and not ended.exit.left_names
    return order.is_of_agent and is_alone and is_last_attempt


def in_task_directory(code: Code, variables: dict[str, str]) -> dict[str, str]:
    """All tasks have the same stored variables, which lead into the frozen snapshot."""
    if code.snapshot is None or not code.snapshot.has_task_directories:
        return variables
    directory = code.snapshot.directory
    return {name: value.replace(frozen_directory(directory), directory) for name, value in variables.items()}


def _directory_of(order: Order) -> TaskDirectory | None:
    code = order.spec.code
    if code is None or code.snapshot is None or not code.snapshot.has_task_directories:
        return None
    return TaskDirectory(
        directory=code.snapshot.directory,
        project=code.project,
        commit=code.commit,
        attempt=str(order.assignment.id),
        after_each=code.snapshot.after_each,
    )
