"""Hold the state that the parts of one attempt share."""

from collections.abc import Awaitable, Callable

import structlog
import trio

from gpulayer.core.replica.messages import Order, ReplicaEvent, StartDelayed
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.meter import Meter, MeterReader
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.process.run_account import RunAccount
from gpulayer.runtime.process.services import Services
from gpulayer.runtime.process.shim_link import Json

PROGRESS_SECONDS = 2.0
STOP_POLL_SECONDS = 0.1


class AttemptContext:
    """The identity, sandbox and nursery of one attempt."""

    def __init__(self, attempt: AttemptId, services: Services) -> None:
        self.id = attempt
        self.node = services.node
        self.host = services.host
        self.sources = services.sources
        self.cluster = services.cluster
        self.log = structlog.get_logger().bind(attempt=str(attempt))
        self.directory = services.host.sandboxes.path(attempt)
        self.runs_as = RunAccount(services.host.accounts)
        self.cgroup: str | None = None
        self.content: Json = {}  # of attempt.json
        self.shares: tuple[DeviceShare, ...] = ()  # from the assignment or, until that is known, from the sandbox
        self.nursery: trio.Nursery | None = None
        self.stopped_run = 0  # the latest run for which a stop has been queued

    def weight_directories(self, order: Order | None) -> list[str]:
        if order is None or (weights := self.sources.weights) is None:
            return []
        return [str(weights.store.directory(key_of(each))) for each in order.spec.requirements.weights]

    def emit(self, event: ReplicaEvent) -> None:
        self.cluster.emit(self.id, event)

    def start_soon(self, task: Callable[..., Awaitable[None]], *args: object) -> None:
        assert self.nursery is not None
        self.nursery.start_soon(task, *args)

    async def until_stopped(self, run: int, step: Callable[[], Awaitable[Reason | None]], what: str) -> Reason | None:
        """Return the result of a step that prepares a run, or a cancellation. `what` completes `while …`."""
        result: Reason | None = CANCELLED.reason(f"it was stopped while {what}")

        async def work() -> None:
            nonlocal result
            result = await step()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            while self.stopped_run < run and not self.cluster.is_withdrawn(self.id):  # noqa: ASYNC110
                await trio.sleep(STOP_POLL_SECONDS)
            nursery.cancel_scope.cancel()
        return result

    async def with_progress[T](self, run: int, what: Reason, transfer: Callable[[Meter], Awaitable[T]]) -> T:
        """Show a transfer's progress as the reason why the run has not started."""
        reader = MeterReader(Meter(), trio.current_time())

        async def show() -> None:
            await trio.sleep(PROGRESS_SECONDS / 2)
            try:
                while True:
                    text = f"{what.text}: {reader.text(trio.current_time())}"
                    self.emit(StartDelayed(run=run, reason=Reason(code=what.code, text=text)))
                    await trio.sleep(PROGRESS_SECONDS)
            finally:
                self.emit(StartDelayed(run=run, reason=None))

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(show)
                result = await transfer(reader.meter)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:  # only the transfer can fail
            raise group.exceptions[0] from None
        return result
