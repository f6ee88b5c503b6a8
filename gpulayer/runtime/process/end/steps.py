"""Take the steps that follow an attempt's end, in order. Each step has a module of its own in this package.

A step cannot change the outcome. It must be safe to repeat, because a daemon that restarts before the end is committed
takes all steps again.
"""

import time
from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from gpulayer.core.replica.messages import Order
from gpulayer.runtime.process import adoption
from gpulayer.runtime.process.driver_watch import check_driver
from gpulayer.runtime.process.end.background import check_background
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.process.end.environments import check_environments
from gpulayer.runtime.process.end.file_records import FileRecords
from gpulayer.runtime.process.memory_limit import check_memory
from gpulayer.runtime.process.sandbox.sandbox_account import account_in
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, has_exited_well
from gpulayer.runtime.process.task_directory import thin_task_directory

log = structlog.get_logger()

# A step bounds its own work. This limit is for a file system that hangs.
STEP_SECONDS_MAX = 20.0

_Step = Callable[[Ended], Awaitable[Sequence[Finding]]]


def has_end_steps(order: Order) -> bool:
    return _works_among_users_files(order) or _is_batch_with_gpus(order) or _is_limited_batch(order)


def _is_limited_batch(order: Order) -> bool:
    has_limit = order.assignment.is_limited_by_policy or order.spec.requirements.memory_limit_mib is not None
    return order.spec.kind == "batch" and has_limit


def _is_batch_with_gpus(order: Order) -> bool:
    return order.spec.kind == "batch" and order.spec.requirements.gpus_milli > 0


def _works_among_users_files(order: Order) -> bool:
    """Return whether the attempt works among its user's own files. A sweep from `submit` is spared the cost."""
    spec = order.spec
    is_in_users_directory = spec.kind == "batch" and spec.workdir is not None and spec.image is None
    return is_in_users_directory and (spec.origin is not None or spec.completions is None)


class EndSteps:
    """One for each node."""

    def __init__(self, sandboxes: Sandboxes) -> None:
        self._sandboxes = sandboxes
        self._file_steps: tuple[_Step, ...] = (
            check_environments,
            thin_task_directory,
            FileRecords().take,
        )

    async def take(self, order: Order) -> list[Finding]:
        """Do nothing for an attempt that has never started a process."""
        findings: list[Finding] = []
        ended = None
        with trio.move_on_after(STEP_SECONDS_MAX):
            ended = await trio.to_thread.run_sync(self._read, order, abandon_on_cancel=True)
        if ended is None:
            return findings
        steps: list[_Step] = [check_driver] if _is_batch_with_gpus(order) else []
        if _is_limited_batch(order):
            steps.append(check_memory)
        if order.spec.origin is not None and not order.spec.interactive:  # only these wait for background work
            steps.append(check_background)
        if _works_among_users_files(order):
            steps += self._file_steps
        for step in steps:
            try:
                with trio.fail_after(STEP_SECONDS_MAX):
                    findings += await step(ended)
            except (OSError, trio.TooSlowError) as error:
                log.warning("end_step.failed", attempt=str(order.assignment.id), error=repr(error))
        return findings

    def _read(self, order: Order) -> Ended | None:
        """The sandbox has all of this, also if the attempt has ended while no daemon ran."""
        sandbox = self._sandboxes.path(order.assignment.id)
        try:
            account = account_in(sandbox)
        except ValueError:
            return None
        runs = self._sandboxes.runs(order.assignment.id)
        if not runs:
            return None
        now_utc = time.time()
        return Ended(
            order=order,
            sandbox=sandbox,
            logs=self._sandboxes.logs(order.assignment.id),
            has_account=account is not None,
            started_at_utc=adoption.number(runs[0].marker.get("started_at_utc"), now_utc),
            ended_at_utc=adoption.number((runs[-1].exit or {}).get("ended_at_utc"), now_utc),
            has_succeeded=has_exited_well(runs[-1]),
            exit=adoption.exit_of(len(runs), runs[-1].exit or {}),
        )
