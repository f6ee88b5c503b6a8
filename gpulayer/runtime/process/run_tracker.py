"""Track an attempt's newest run, and turn the shim's replies, events and death into replica events.

An *attempt* is one placement of a replica on this node, a *run* is one execution of its command, and the *shim* is the
run's parent process. The events go to the state machine in core/replica/lifecycle.py. A normal run emits RunStarted,
then RunExited when its main process ends, and TreeGone when no process is left and the GPUs are confirmed free. A
failed run's GPUs may be tested before that. `context.content` is the attempt's attempt.json.

A *hello* is the shim's description of its run, from which `_reconcile` recovers missed events. *Orphans* are the
processes that a dead shim has left, and to *sweep* is to kill them.

After a shim's death, TreeGone is emitted only once the run's orphans have been found (orphans.py) and killed.
"""

import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from gpulayer.core.cluster.commands import ReplicaReleased
from gpulayer.core.replica import messages
from gpulayer.core.replica.gpu_ids import GpuNames, rejects_uuid
from gpulayer.core.replica.reasons import STOPPED_BEFORE
from gpulayer.core.replica.start_errors import LINE_CHARS_MAX, has_driver_error
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.model.reasons.exits import INTERRUPTED, TIMEOUT
from gpulayer.model.reasons.gpus import GPU_BROKEN, UUID_REJECTED
from gpulayer.model.reasons.nodes import NO_CURRENT_ORDERS
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import CGROUP_UNAVAILABLE, SPAWN_FAILED
from gpulayer.model.serving.fallback import builds_in
from gpulayer.runtime.process import adoption, orphans
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.driver_watch import watch_driver
from gpulayer.runtime.process.memory_limit import watch_memory
from gpulayer.runtime.process.run_background import report_gpu_work
from gpulayer.runtime.process.shim_connection import ShimConnection
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimGone, ShimProcess, ShimSilent
from gpulayer.runtime.process.start_watch import output_of, watch_start
from gpulayer.shim import containers, tree

# Orphans get the job's stop signal, but only a short grace period, because nothing reads their output.
SWEEP_GRACE_SECONDS_MAX = 3.0
SWEEP_PAUSE_SECONDS = (0.2, 10.0)
# The ends that a broken GPU can cause.
_OWN_ENDS = ("itself", "stop:never_ready", "stop:unhealthy")


@dataclass(slots=True)
class Run:
    """The daemon's view of one run."""

    number: int
    run_id: str
    port: int | None = None
    pid: int | None = None
    start_time: int | None = None
    is_started: bool = False
    has_exited: bool = False
    is_gone: bool = False
    is_stopping: bool = False
    is_in_background: bool = False  # its command has exited, and the shim waits for the processes that are left
    is_orphaned: bool = False  # its shim died, and cleanup has begun
    gpus: GpuNames | None = None  # None for an adopted run
    misuse: Reason | None = None  # set while it uses GPUs that it does not hold
    engine_error: str = ""
    gpus_tested: trio.Event | None = None  # after its failure
    start_ended: trio.Event = field(default_factory=trio.Event)  # it has been ready, or is gone


class RunTracker:
    """Owns the newest run and the shim connection that reports on it. `add_note` queues a line for the run's log."""

    def __init__(self, context: AttemptContext, add_note: Callable[[str], None]) -> None:
        self._context = context
        self._log = context.log
        self._emit = context.emit
        self._add_note = add_note
        self.connection = ShimConnection(context, self._on_event, self._reconcile, self._on_shim_death)
        self.run: Run | None = None
        self.swept = trio.Event()  # clear while orphans are being killed
        self.swept.set()

    def on_start_reply(self, run: Run, reply: Json) -> None:
        """Report the outcome of a start. The link's reader calls this, so it precedes every event of the run."""
        if reply.get("ok") is not True:
            error = reply.get("error")
            error = error if isinstance(error, dict) else {}
            if error.get("code") in ("busy", "stale_run"):
                self._context.start_soon(self._adopt_if_started, run, error)
            else:
                self._on_start_refused(run, error)
            return
        run.is_started, run.pid, run.start_time = True, reply.get("pid"), reply.get("start_time")
        warning = run.gpus.warning if run.gpus is not None else None
        if warning is not None:
            self._add_note(f"warning: {warning.text}")
        elif reply.get("cgroup_error"):
            text = f"runs without its own cgroup: {reply['cgroup_error']}"
            warning = CGROUP_UNAVAILABLE.reason(text, hint="with systemd, set Delegate=yes")
        self._log.debug("run.started", run=run.number, pid=run.pid, port=run.port)
        pid = run.pid or 0
        self._emit(
            messages.RunStarted(
                run=run.number,
                pid=pid,
                port=run.port,
                at_utc=time.time(),
                warning=warning,
                prepared_seconds=reply.get("prepared_seconds"),
            )
        )
        self.watch_port(run, fresh=True)
        self._context.start_soon(watch_memory, self._context, run.number, pid, lambda: run.has_exited or run.is_gone)
        if self._context.shares:
            self._context.start_soon(watch_driver, self._context, run.number, lambda: run.has_exited or run.is_gone)
        order = self._context.cluster.order(self._context.id)
        is_model = order is not None and bool(order.spec.models)
        if run.port is not None and self._must_listen and (self._context.shares or is_model):
            self._context.start_soon(watch_start, self._context, run.number, run.start_ended)

    async def _adopt_if_started(self, run: Run, error: Json) -> None:
        """Adopt the run if the shim already has it: the previous daemon may have sent the start just before dying."""
        link = self.connection.link
        hello = {}
        if link is not None:
            with suppress(ShimGone, ShimSilent):
                hello = await link.hello(timeout_seconds=REPLY_SECONDS_MAX)
        if run.is_gone or run.is_started or run.is_orphaned:
            return  # the link's reader has already handled it
        last_exit = hello.get("last_exit")
        was_stopped = isinstance(last_exit, dict) and str(last_exit.get("ended_by")).startswith("stop:")
        if hello.get("last_run") != run.number or (was_stopped and hello.get("run") is None):
            self._on_start_refused(run, error)
            return
        self._log.info("run.found", run=run.number)
        current = hello.get("run")
        port = current.get("port") if isinstance(current, dict) else None
        if port != run.port:
            self.release_port(run)
            run.port = port if isinstance(port, int) else None
            if run.port is not None:
                self._context.host.ports.hold(self._context.id, run.port, self._context.content.get("ports", 1))
        self._reconcile(hello)

    def _on_start_refused(self, run: Run, error: Json) -> None:
        run.is_gone = True
        code = str(error.get("code"))
        node = self._context.node.name
        text = f"{error.get('message') or 'the shim gave no reason'} (on {node})"
        order = self._context.cluster.order(self._context.id)
        if code == "stale_run" and order is not None and order.spec.kind == "service":
            # A restored backup has assigned an attempt that ended before this daemon started.
            self.release_port(run)
            self._emit(messages.StartRefused(run=run.number, reason=STOPPED_BEFORE))
            return
        if code in ("busy", "stale_run"):
            # The shim may have executed the command, so the code must not invite a retry on another node (P4).
            reason = INTERRUPTED.reason(text)
        else:
            code = {"timed_out": TIMEOUT.code, "lease_expired": NO_CURRENT_ORDERS.code}.get(code, code)
            code = code if code in adoption.START_HINTS else SPAWN_FAILED.code
            reason = Reason(code=code, text=text, hint=adoption.START_HINTS[code].format(node=node))
        self.release_port(run)
        self.fail_start(run.number, reason)
        if error.get("code") == "busy":
            self._context.start_soon(self._kill_unknown_run)

    async def _kill_unknown_run(self) -> None:
        """Kill a run that the core considers ended, because a reply was lost with its connection."""
        try:
            if self.connection.link is not None:
                await self.connection.link.stop_run("KILL", 0, "unknown_run")
        except (ShimGone, ShimSilent) as error:
            self._log.warning("unknown_run.not_stopped", error=str(error))

    def fail_start(self, run: int, reason: Reason) -> None:
        self._log.warning("run.not_started", run=run, code=reason.code, text=reason.text)
        self._emit(messages.StartFailed(run=run, reason=reason, at_utc=time.time()))

    @property
    def _must_listen(self) -> bool:
        """A batch uses its ports when it likes."""
        return not self._context.content.get("batch_ports")

    def watch_port(self, run: Run, *, fresh: bool) -> None:
        if run.port is not None and self._must_listen and not run.is_stopping and not run.has_exited:
            attempt = self._context.id
            is_awaited = self._context.cluster.is_exposed(attempt)
            self._context.host.checks.watch(
                attempt,
                run=run.number,
                port=run.port,
                pids=self.pids,
                fresh=fresh,
                is_awaited=is_awaited,
                host=self._context.content.get("host"),
                may_use_loopback=bool(self._context.content.get("may_use_loopback")),
                needs_loopback=self._needs_loopback,
            )

    def _needs_loopback(self) -> bool:
        """Return whether only the address on which the run listens can keep other machines out."""
        port_filter = self._context.host.port_filter
        # After a restart of the daemon, a working filter briefly has no rules on record.
        is_unfiltered = not port_filter.can_filter and port_filter.fails_to_close(self._context.id)
        return is_unfiltered and bool(self._context.content.get("must_be_closed"))

    def pids(self) -> list[int]:
        shim = self.connection.shim
        cgroup = self._context.cgroup
        pids = [stat.pid for stat in tree.descendants(shim.pid)] if shim is not None else []
        if self.run is not None and self._context.content.get("image"):
            pids += [stat.pid for stat in containers.processes_of(containers.name_of_run(self.run.run_id))]
        return pids + (tree.cgroup_pids(cgroup) if cgroup is not None else [])

    def release_port(self, run: Run) -> None:
        self._context.host.checks.forget(self._context.id, run.number)
        self._context.host.ports.release(self._context.id, run.port)

    def _on_event(self, event: Json) -> None:
        run = self.run
        if run is None or event.get("run", run.number) != run.number:
            return
        match event.get("event"):  # unknown events come from newer shims, and are ignored
            case "exited":
                self._on_exit(run, event)
            case "gone":
                self._on_gone(run)
            case "background":
                self._on_background(run, event)
            case "saving":
                self._emit(messages.Saving(run=run.number, seconds=adoption.number(event.get("seconds"), 0.0)))
            case "syncing":
                self._emit(messages.SyncingResults(run=run.number))
                if self._context.shares:
                    self._context.start_soon(self._release_devices, run)
            case "unkillable":
                pids = tuple(pid for pid in event.get("pids", ()) if isinstance(pid, int))
                self._emit(messages.Unkillable(run=run.number, pids=pids))

    def _on_background(self, run: Run, event: Json) -> None:
        if not run.is_in_background and self._context.shares:
            self._context.start_soon(
                report_gpu_work, self._context, self.connection, lambda: run.has_exited or run.is_gone
            )
        run.is_in_background = True
        if event.get("is_computing") is True:
            self._emit(messages.BackgroundWork(run=run.number, names=str(event.get("names", ""))))

    async def _release_devices(self, run: Run) -> None:
        """Free the GPUs of a run that only waits for its disk. If the report is lost, they are freed at its end."""
        id = self._context.id
        devices = self._context.host.devices
        await devices.wait_clear(self._context.shares, lambda _: None)
        if run.has_exited:
            return
        devices.release(id)
        self._context.shares = ()
        self._context.cluster.report(
            ReplicaReleased(job=id.replica.job, replica=id.replica.index, attempt=id.attempt, is_syncing=True)
        )

    def _on_exit(self, run: Run, note: Json) -> None:
        if not run.has_exited and not run.is_gone:
            run.has_exited = True
            self._context.host.checks.forget(self._context.id, run.number)
            self._log.debug("run.exited", run=run.number, code=note.get("code"), signal=note.get("signal"))
            logs = self._context.host.sandboxes.logs(self._context.id)
            shares = self._context.shares
            if note.get("code") and shares and rejects_uuid(adoption.output_tail(logs), shares):
                self._emit(messages.RunWarning(run=run.number, warning=UUID_REJECTED))
            exit = adoption.exit_of(run.number, note)
            run.engine_error = exit.engine_error
            is_failure = exit.ended_by in _OWN_ENDS and not exit.succeeded
            if is_failure and any(self._context.host.devices.inventory.reading(share.uuid) for share in shares):
                run.gpus_tested = trio.Event()
                self._context.start_soon(self._on_failure, exit, run.gpus_tested, self._end_awaits_test(run))
            else:
                self._emit(messages.RunExited(exit=exit))

    def _end_awaits_test(self, run: Run) -> bool:
        """A service must stop getting requests at once. A starting model has none, and its end may change its build."""
        if (order := self._context.cluster.order(self._context.id)) is None:
            return False
        is_starting_model = builds_in(order.spec) is not None and not run.start_ended.is_set()
        return order.spec.kind == "batch" or is_starting_model

    async def _on_failure(self, exit: Exit, tested: trio.Event, awaits_test: bool) -> None:
        """Test the run's GPUs, and report its end before or after that."""
        test = self._context.host.devices.test_suspects
        if not awaits_test:
            self._emit(messages.RunExited(exit=exit))
        lines = await output_of(self._context, exit.run)
        output = "\n".join(line.text[-LINE_CHARS_MAX:] for line in lines)
        if test is not None and (broken := await test(self._context.shares, has_driver_error(output))):
            text = f"{broken.label} on {self._context.node.name}: {broken.unhealthy}"
            self._emit(messages.RunWarning(run=exit.run, warning=GPU_BROKEN.reason(text)))
        if awaits_test:
            self._emit(messages.RunExited(exit=exit))
        tested.set()

    def _on_gone(self, run: Run) -> None:
        """Emit TreeGone, after the GPU driver (if it can) has confirmed that the devices are free."""
        if run.is_gone:
            return
        run.is_gone = True
        run.start_ended.set()
        self.release_port(run)
        if self._context.content.get("image") and (run.is_orphaned or run.is_stopping or run.engine_error):
            self._context.sources.images.remove_strays_soon()
        if run.gpus_tested is not None or self._context.host.devices.lists_processes(self._context.shares):
            self._context.start_soon(self._confirm_clear, run)
        else:
            self._emit(messages.TreeGone(run=run.number))

    async def _confirm_clear(self, run: Run) -> None:
        if run.gpus_tested is not None:
            await run.gpus_tested.wait()
        await self._context.host.devices.wait_clear(
            self._context.shares, lambda text: self._emit(messages.DevicesNotClear(run=run.number, text=text))
        )
        self._emit(messages.TreeGone(run=run.number))

    def _reconcile(self, hello: Json) -> None:
        """Catch up on the events that were missed while the link was down."""
        run = self.run
        last_exit = hello.get("last_exit")
        if run is None or hello.get("last_run") != run.number or run.is_gone:
            return
        if hello.get("run") is None and isinstance(last_exit, dict):
            if not run.is_started and adoption.not_executed(last_exit) is not None:
                self.on_start_reply(run, {"error": {"code": last_exit.get("error"), **last_exit}})
                return
            self._on_exit(run, last_exit)
            if hello.get("gone") is True:
                self._on_gone(run)
        elif not run.is_started and isinstance(current := hello.get("run"), dict):
            self.on_start_reply(run, {"ok": True, **current})

    async def _on_shim_death(self, shim: ShimProcess) -> None:
        run = self.run
        attempt = self._context.id
        if run is None or run.is_gone or run.is_orphaned:
            return
        run.is_orphaned = True
        # Locks that only the shim held are now free, while its processes may still use the devices.
        self._context.host.devices.relock(attempt, self._context.shares)
        self._context.host.checks.forget(attempt, run.number)
        records = await trio.to_thread.run_sync(self._context.host.sandboxes.runs, attempt)
        record = next((each for each in records if each.run == run.number), None)
        self._log.warning("shim.died", pid=shim.pid, run=run.number)
        note = (record.exit or {}) if record is not None else {}
        if not run.is_started and (record is None or adoption.not_executed(note) is not None):
            text = note.get("message") or f"the shim (pid {shim.pid}) died before executing the command"
            self.on_start_reply(run, {"error": {"code": note.get("error"), "message": text}})
            return
        if record is not None:
            run.pid, run.start_time = record.marker.get("pid"), record.marker.get("start_time")
        if record is not None and record.exit is not None:
            if not run.is_started:
                self.on_start_reply(run, {"ok": True, "pid": run.pid, "start_time": run.start_time})
            self._on_exit(run, record.exit)
        elif not run.has_exited:
            run.has_exited = True
            self._emit(messages.ShimDied(run=run.number, at_utc=time.time()))
        await self.sweep(run)

    async def sweep(self, run: Run) -> None:
        """Kill the processes that a dead shim left, however long that takes, and then emit TreeGone."""
        if not self.swept.is_set() or run.is_gone:
            return
        self.swept = trio.Event()
        content = self._context.content
        cgroup = self._context.cgroup
        pause = SWEEP_PAUSE_SECONDS[0]
        stop_signal = adoption.signal_number(content.get("stop_signal"))
        grace = adoption.number(content.get("stop_grace_seconds"), SWEEP_GRACE_SECONDS_MAX)
        leftovers = orphans.Leftovers(run_id=run.run_id, pid=run.pid, start_time=run.start_time, cgroup=cgroup)
        kill = partial(orphans.end, leftovers, signal_number=stop_signal)
        kill = partial(kill, grace_seconds=min(grace, SWEEP_GRACE_SECONDS_MAX))
        try:
            while left := await trio.to_thread.run_sync(
                kill, limiter=self._context.host.sweeps, abandon_on_cancel=True
            ):
                self._emit(messages.Unkillable(run=run.number, pids=tuple(stat.pid for stat in left)))
                kill = partial(orphans.end, leftovers, signal_number=signal.SIGKILL, grace_seconds=0.0)
                await trio.sleep(pause)
                pause = min(pause * 2, SWEEP_PAUSE_SECONDS[1])
        finally:
            self.swept.set()
        self._on_gone(run)
