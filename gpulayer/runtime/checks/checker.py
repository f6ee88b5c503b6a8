"""Run the health checks of one run on the schedule of core/replica/health.py, and publish changes of the verdict."""

from collections.abc import Callable

import structlog
import trio

from gpulayer.core.metrics.service_counts import CheckOutcome
from gpulayer.core.replica.health import Health
from gpulayer.model.jobs.services.check import CheckStage, CheckStatus, HealthCheck
from gpulayer.model.units import Instant
from gpulayer.runtime.checks.probes import Target, probe
from gpulayer.runtime.watch import Watch

log = structlog.get_logger()


class Checker:
    """`publish` receives each significant status. `save` blocks, and stores the stage for the next daemon."""

    def __init__(
        self,
        check: HealthCheck,
        stage: CheckStage,
        target: Target,
        *,
        publish: Callable[[CheckStatus], None],
        save: Callable[[CheckStage], None],
        count: Callable[[CheckOutcome], None],
        is_awaited: bool = False,
        was_paused_since: Callable[[float], bool] = lambda at: False,
    ) -> None:
        self._was_paused_since = was_paused_since
        self._health = Health(check, stage, _now(), is_awaited=is_awaited)
        self._target = target
        self._publish = publish
        self._save = save
        self._count = count
        self._stage: Watch[CheckStage] = Watch(stage)
        self._scope = trio.CancelScope()
        self._sleep = trio.CancelScope()

    @property
    def status(self) -> CheckStatus:
        """The status with the very latest result."""
        return self._health.status

    def stop(self) -> None:
        self._scope.cancel()

    async def run(self) -> None:
        """Check until `stop` is called."""
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save_stages)
                while True:
                    with trio.CancelScope(deadline=self._health.deadline) as self._sleep:
                        await trio.sleep_forever()
                    if self._health.deadline <= _now():
                        nursery.start_soon(self._probe, self._health.begin(_now()))

    async def _probe(self, serial: int) -> None:
        began = _now()
        result = await probe(self._health.check, self._target)
        if self._was_paused_since(began):
            result = None  # a run that is paused for a save cannot respond
        if result is not None:
            if result.passed:
                self._count("passed")
            elif self.status.stage == "starting":
                self._count("starting")
            else:
                self._count("failed")
        if self._health.finish(serial, result, _now()) and not self._scope.cancel_called:
            self._publish(self._health.status)
            self._stage.set(self._health.status.stage)
        self._sleep.deadline = self._health.deadline

    async def _save_stages(self) -> None:
        """Runs beside the probes, so that a hanging disk delays no check."""
        saved: CheckStage | None = None
        while True:
            saved = await self._stage.wait_for(lambda stage, saved=saved: stage != saved)  # type: ignore[misc]
            try:
                await trio.to_thread.run_sync(self._save, saved, abandon_on_cancel=True)
            except OSError as error:
                log.warning("check.stage_not_saved", error=str(error))


def _now() -> Instant:
    return Instant(trio.current_time())
