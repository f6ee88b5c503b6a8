"""Search the first output of a run with GPUs for PyTorch's warning about the driver (core/replica/old_driver.py).

`watch_driver` warns while the run lasts. `check_driver` follows a batch job's end, because a short run may end between
two polls, or while no daemon runs. Neither changes what happens to the job.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from gpulayer.core.replica.messages import RunWarning
from gpulayer.core.replica.old_driver import kept_text, old_driver_warning
from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.process.sandbox.replica_logs import Cursor, LogReader
from gpulayer.runtime.process.start.job_warnings import record_warning

# A command may install its packages and prepare its data before it asks for a GPU.
WATCH_SECONDS = 1800.0
SEARCHED_LINES = 10_000
POLL_SECONDS = (0.5, 15.0)


class _Search:
    """Reads each of the first lines once. `run` is None for all runs of the attempt."""

    def __init__(self, logs: Path, run: int | None) -> None:
        self._logs = logs
        self._run = run
        self._cursor: Cursor | None = None
        self.lines_left = SEARCHED_LINES

    async def advance(self) -> Reason | None:
        try:
            return await trio.to_thread.run_sync(self._read, abandon_on_cancel=True)
        except OSError:
            return None

    def _read(self) -> Reason | None:
        with LogReader(self._logs, run=self._run, cursor=self._cursor) as reader:
            lines = reader.read_available(self.lines_left)
            self._cursor = reader.cursor
        self.lines_left -= len(lines)
        return old_driver_warning(line.text for line in lines if line.kind == "output")


async def watch_driver(context: AttemptContext, run: int, has_ended: Callable[[], bool]) -> None:
    search = _Search(context.host.sandboxes.logs(context.id), run)
    pause, pause_max = POLL_SECONDS
    warning = None
    with trio.move_on_after(WATCH_SECONDS):
        while warning is None and search.lines_left > 0:
            await trio.sleep(pause)
            pause = min(2 * pause, pause_max)
            if has_ended():
                return
            warning = await search.advance()
    order = context.cluster.order(context.id)
    if warning is None or order is None:
        return
    if order.spec.kind == "batch":
        await record_warning(context, "driver_too_old", kept_text(warning), notes=[])
    else:
        # An update or another build may repair a service, so this warning ends with the run.
        context.emit(RunWarning(run=run, warning=warning))


async def check_driver(ended: Ended) -> Sequence[Finding]:
    warning = await _Search(ended.logs, run=None).advance()
    return [] if warning is None else [Finding("driver_too_old", kept_text(warning))]
