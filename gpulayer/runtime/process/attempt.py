"""Carry out the effects of one attempt, in order.

An *attempt* is one placement of a replica on this node, and a *run* is one execution of its command. The *shim* is the
runs' parent process, which outlives the daemon. The *core* is a state machine without I/O, and its *effects* are
requests such as StartRun. supervisor.py passes them to `enqueue`, each with the *order*: the assignment and its
specification. The last effect is Discard, which releases the devices and ends the shim.

A *session* is a user's command beside the run, as from `gpulayer job exec`. A *held* attempt keeps its sandbox and
devices without a run. A *spare* is a finished shim's process, kept for another attempt. `context.content` is
attempt.json.

RunStarter starts runs, ShimConnection keeps the link to the shim, and RunTracker turns the shim's reports into events.
The core (core/replica/lifecycle.py) expects one of RunStarted, StartFailed and ShimDied for each StartRun, and TreeGone
after each RunExited and ShimDied.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import trio

from gpulayer.core.agent.gpu_health import GpuProcess
from gpulayer.core.replica import messages
from gpulayer.core.replica.messages import Discard, FoundRun, Note, Order, ReplicaEffect, SetCheck, StartRun, StopRun
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.jobs.services.check import CheckStatus
from gpulayer.model.reasons.gpus import gpus_not_held
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.services import SCALED_DOWN, YIELDED
from gpulayer.runtime.checkpoints.work_path import move_back
from gpulayer.runtime.checks.checker import Checker
from gpulayer.runtime.checks.connections import watch_connections
from gpulayer.runtime.checks.probes import Target
from gpulayer.runtime.process.adoption import OnDisk, cgroup_of, run_id_from
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.memory_limit import watch_memory
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.run_pause import RunPause
from gpulayer.runtime.process.run_terminal import RunTerminal
from gpulayer.runtime.process.run_timeout import RunTimeout
from gpulayer.runtime.process.run_tracker import Run, RunTracker
from gpulayer.runtime.process.services import Services
from gpulayer.runtime.process.session_command import KEEPER_SECONDS_MAX, Surroundings
from gpulayer.runtime.process.shim_connection import QUIT_SECONDS_MAX, RECONNECT_PAUSE_SECONDS, UNREACHABLE_SECONDS_MAX
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimGone, ShimProcess, ShimSilent
from gpulayer.runtime.process.start.confinement import confinement_in
from gpulayer.runtime.process.start.lost_directory import note_directory
from gpulayer.runtime.process.start.prepared import may_prepare, note_sleep
from gpulayer.runtime.process.start.starter import RunStarter
from gpulayer.runtime.storage.own_files import note_first_ready
from gpulayer.runtime.watch import Watch
from gpulayer.shim import tree
from gpulayer.shim.account import Account
from gpulayer.shim.containers import name_of_run

# A run has a handful of effects, so the mailbox fills only if the shim hangs. Log notes are then dropped.
MAILBOX_MAX = 256
_SLEEPS = (YIELDED.code, SCALED_DOWN.code)


class AttemptShell:
    """The task of one attempt."""

    def __init__(self, attempt: AttemptId, services: Services, forget: Callable[[AttemptShell], None]) -> None:
        self.id = attempt
        self._services = services
        self._forget = forget
        self._mail, self._mailbox = trio.open_memory_channel[tuple[ReplicaEffect, Order | None]](MAILBOX_MAX)
        self._context = AttemptContext(attempt, services)
        self._notes = RunNotes(self._context)
        self._tracker = RunTracker(self._context, lambda text: self.enqueue(Note(text=text), None))
        self._connection = self._tracker.connection
        self._starter = RunStarter(self._context, self._tracker, self._notes)
        self._timeout = RunTimeout(self._context, self._connection, self._notes)
        self._running = trio.Event()
        self._checker: Checker | None = None
        self._accepts_sessions = True
        self._sessions_end = trio.Event()
        self.terminal = RunTerminal(lambda: self._connection.link)
        self._pause = RunPause(lambda: self._connection.link)
        self._sessions = Watch(0)

    def enqueue(self, effect: ReplicaEffect, order: Order | None) -> None:
        if isinstance(effect, StopRun):
            self._context.stopped_run = effect.run
        try:
            self._mail.send_nowait((effect, order))
        except trio.WouldBlock:
            if not isinstance(effect, Note):
                raise RuntimeError(f"{self.id}: cannot queue {effect}: {MAILBOX_MAX} effects are waiting") from None
            self._context.log.warning("note.dropped", text=effect.text)

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                self._context.nursery = nursery
                self._running.set()
                async for effect, order in self._mailbox:
                    match effect:
                        case StartRun():
                            await self._end_sessions()
                            await self._starter.start(effect, order)
                            self._accepts_sessions = True
                            self._timeout.send_soon()
                            if order is not None and order.spec.image is not None and order.spec.secrets:
                                self._services.sources.images.remove_unused_secrets()  # those of the previous run
                        case messages.SetHold():
                            await self._set_hold(effect, order)
                        case StopRun():
                            await self._stop_run(effect)
                            await self._note_sleep(effect, order)
                        case messages.LimitSave():
                            await self._limit_save(effect)
                        case Note(text=text):
                            await self._notes.write(self._connection.link, text)
                        case Discard():
                            await self._discard(keep_spare=order is not None and order.spec.kind == "batch")
                            break
                        case _:
                            raise AssertionError(effect)
                nursery.cancel_scope.cancel()
        finally:
            if self._connection.link is not None:
                self._connection.link.close()
            self._forget(self)
        if self._context.content.get("image"):
            self._services.sources.images.remove_unused_secrets()
        # Only now, when no task of this attempt is left that could signal the process.
        if self._connection.spare is not None:
            await self._services.host.spawner.keep_spare(self._connection.spare)

    def set_check(self, effect: SetCheck, order: Order | None) -> None:
        """Replace the health check immediately, ahead of effects that wait for the shim."""
        if self._checker is not None:
            self._checker.stop()
            self._checker = None
        run = self._tracker.run
        check = effect.check
        emit = self._context.emit
        if check is None or order is None or run is None or run.number != effect.run:
            return
        host = self._starter.command.host(run, order)
        endpoint = None if run.port is None else Endpoint(address=host, port=run.port)
        is_plain = (
            self._context.runs_as.is_decided(order.spec.requirements.user) and not self._account_and_confinement()
        )
        self._checker = Checker(
            check,
            effect.stage,
            Target(
                endpoint=endpoint,
                env=self._starter.command.environment(run, order),
                cwd=self._starter.command.workdir(order),
                secrets=(*self._services.node.env.values(), *self._starter.command.secrets(order).values()),
                beside=None if is_plain and order.spec.image is None else self._surroundings(run, order),
            ),
            publish=lambda status: emit(messages.CheckReported(run=effect.run, check=check, status=status)),
            save=partial(self._services.host.sandboxes.save_check_stage, self.id, effect.run),
            count=partial(self._services.cluster.count_check, self.id),
            is_awaited=order.spec.min_replicas == 0,
            was_paused_since=self._pause.was_paused_since,
        )
        self._context.start_soon(self._checker.run)

    @property
    def account(self) -> Account | None:
        """None stands for the daemon's own."""
        return self._context.runs_as.account

    @property
    def is_running(self) -> bool:
        return self._tracker.run is not None and not self._tracker.run.is_gone

    def pids(self) -> list[int]:
        """Return the main process of the live run, and its descendants."""
        run = self._tracker.run
        if run is None or run.has_exited or not run.pid:
            return []
        if run.is_in_background:  # the main process is gone, and the shim has inherited its children
            shim = self._connection.shim
            return [] if shim is None else [stat.pid for stat in tree.descendants(shim.pid)]
        return [run.pid, *(stat.pid for stat in tree.descendants(run.pid))]

    def uids(self) -> set[int]:
        """Return the accounts of its processes, also of those in a container. Blocks."""
        statuses = (tree.read(f"/proc/{pid}/status") for pid in self._tracker.pids())
        return {int(status.partition(b"\nUid:")[2].split()[0]) for status in statuses if status}

    @property
    def has_account(self) -> bool:
        return self._context.runs_as.account is not None

    def close_job_socket(self) -> None:
        self._starter.job_socket.close()

    def note_ready(self, spec: JobSpec) -> None:
        """Record that the latest run has started well."""
        if (run := self._tracker.run) is None:
            return
        run.start_ended.set()
        if spec.may_own_files:
            self._context.start_soon(trio.to_thread.run_sync, note_first_ready, self._context.directory)
        if spec.stateful:
            self._context.start_soon(trio.to_thread.run_sync, note_directory, self._context.directory, spec)
        if spec.cache is not None:
            note = self._services.host.sandboxes.caches.note_ready
            self._context.start_soon(trio.to_thread.run_sync, note, self._context.directory, run.number)

    def watch_connections(self, effect: messages.WatchConnections) -> None:
        """Count the connections of a draining run until it is stopped or exits."""
        run = self._tracker.run
        if run is not None and run.number == effect.run and run.port is not None:
            self._context.start_soon(self._save_drain_start, run)
            self._context.start_soon(self._watch_connections, run, run.port, effect.after_seconds)

    async def _save_drain_start(self, run: Run) -> None:
        save = self._services.host.sandboxes.save_drain_start
        try:
            await trio.to_thread.run_sync(save, self.id, run.number, abandon_on_cancel=True)
        except OSError as error:  # the next daemon would count the timeout from its own start
            self._context.log.warning("drain.start_not_saved", error=str(error))

    async def _watch_connections(self, run: Run, port: int, after_seconds: float) -> None:
        await trio.sleep(after_seconds)
        await watch_connections(
            port,
            report=lambda count: self._context.emit(messages.ConnectionsCounted(run=run.number, count=count)),
            is_over=lambda: run.is_stopping or run.has_exited or run.is_gone,
        )

    def surroundings(self, order: Order) -> Surroundings | None:
        """Describe the latest run for a command that is to run beside it; None before and during a start."""
        run = self._tracker.run
        return None if run is None or not self._accepts_sessions else self._surroundings(run, order)

    def _surroundings(self, run: Run, order: Order) -> Surroundings:
        was_alive = not (run.has_exited or run.is_gone)
        shim = self._connection.shim
        end = self._sessions_end
        # If attempt.json was lost, nothing runs beside an adopted run, whose account is then unknown.
        is_known = self._context.runs_as.is_decided(order.spec.requirements.user)
        container = self._starter.command.container(run, order, 0 if shim is None else shim.pid)
        return Surroundings(
            env=self._starter.command.environment(run, order),
            cwd=self._starter.command.workdir(order),
            cgroup=self._context.cgroup,
            limits=self._context.content.get("limits", ()),
            nofile=self._services.node.nofile,
            port=run.port,
            is_over=lambda: not is_known or end.is_set() or (was_alive and (run.has_exited or run.is_gone)),
            shim_pid=None if shim is None else shim.pid,
            sessions=self._sessions,
            switch=self._account_and_confinement(),
            in_container=None if container is None else partial(container.session_request, was_alive),
            terminal=self.terminal if order.spec.interactive else None,
            pause=self._pause,
        )

    def _account_and_confinement(self) -> dict[str, object]:
        return self._starter.command.switch() | confinement_in(self._context.content)

    def pull_next(self, effect: messages.PullNext) -> None:
        self._starter.image.pull_next(effect.image)

    def owns_container(self, name: str) -> bool:
        """Return whether the container belongs to the latest run or to a session."""
        run = self._tracker.run
        if run is None or not name.startswith(name_of_run(run.run_id)):
            return False
        return not run.is_gone if name == name_of_run(run.run_id) else bool(self._sessions.value)

    @property
    def check_status(self) -> CheckStatus | None:
        return None if self._checker is None else self._checker.status

    @property
    def shim_pid(self) -> int | None:
        return self._connection.shim.pid if self._connection.shim is not None else None

    def check_gpu_use(self, by_shim: Mapping[int | None, Sequence[GpuProcess]]) -> Reason | None:
        """Return a warning if the run has processes on GPUs that it does not hold, and report it to the life cycle."""
        run = self._tracker.run
        shim = self._connection.shim
        if run is None or run.has_exited or run.is_gone or shim is None:
            return None
        held = {share.uuid for share in self._context.shares}
        others = sorted({each.device.label for each in by_shim.get(shim.pid, ()) if each.device.uuid not in held})
        replica = f"{self._context.content.get('job_name', self.id.replica.job)}.{self.id.replica.index}"
        misuse = gpus_not_held(replica, others) if others else None
        if misuse or run.misuse:
            run.misuse = misuse
            self._context.emit(messages.RunWarning(run=run.number, warning=misuse))
        return misuse

    def share_locks_again(self) -> None:
        """Send the shim the new descriptors after the device locks were renewed."""
        locks = self._connection.locks
        link = self._connection.link
        locks.holder = None
        if link is not None:
            self._context.start_soon(self._warn_on_failure, "shim.locks_not_shared", partial(locks.share, link))

    def set_timeout(self, seconds: float | None) -> None:
        """Move the deadline, which counts from the first start. Repeating the current value costs nothing."""
        self._timeout.set(seconds)

    def renew_lease(self) -> None:
        length = self._context.content.get("stop_after_seconds")
        link = self._connection.link
        if isinstance(length, int | float) and link is not None:
            renew = partial(self._starter.lease.send, link, float(length))
            self._context.start_soon(self._warn_on_failure, "lease.not_renewed", renew)

    async def _warn_on_failure(self, event: str, request: Callable[[], Awaitable[None]]) -> None:
        try:
            await request()
        except (ShimGone, ShimSilent) as error:
            self._context.log.warning(event, error=str(error))

    async def connect(self, shim: ShimProcess, *, is_certain: bool) -> Json:
        """Connect to a shim found at startup; see `ShimConnection.attach`."""
        await self._running.wait()
        return await self._connection.attach(shim, is_certain=is_certain)

    async def adopt(self, disk: OnDisk, found: FoundRun | None, connected_shim: ShimProcess | None) -> None:
        """Adopt an attempt found at startup. Without a `connected_shim`, kill the run's orphans."""
        await self._running.wait()
        context = self._context
        connection = self._connection
        devices = self._services.host.devices
        context.content, context.cgroup = disk.content, disk.cgroup
        context.runs_as.restore(disk.content)
        self._timeout.send_soon()
        context.shares = disk.devices or devices.assigned(self.id)  # an old record has no devices
        if connection.link is not None and connection.first_hello is not None:
            recover = partial(connection.locks.recover, connection.link, connection.first_hello)
            await self._warn_on_failure("shim.locks_not_taken_up", recover)
        elif connection.shim is None and found is not None and not found.gone:
            devices.relock(self.id, context.shares)
        if found is None:
            connection.flush_events()
            return
        marker = next((record.marker for record in disk.records if record.run == found.run), {})
        run = self._tracker.run = Run(
            number=found.run,
            run_id=run_id_from(disk.attempt, found.run, marker),
            port=found.port,
            pid=found.pid,
            start_time=marker.get("start_time"),
            is_started=True,
            has_exited=not found.alive,
            is_gone=found.gone,
            is_stopping=bool(found.stopping),
            is_orphaned=connected_shim is None,
        )
        if found.alive:
            context.start_soon(self._reopen_job_socket, run)
        if connected_shim is None:
            context.start_soon(self._tracker.sweep, run)
        elif connection.shim is None:  # it has died since its hello
            connection.flush_events()
            context.start_soon(connection.handle_death, connected_shim)
        else:
            self._tracker.watch_port(run, fresh=False)
            context.start_soon(watch_memory, context, run.number, run.pid or 0, lambda: run.has_exited or run.is_gone)
            connection.flush_events()

    async def _reopen_job_socket(self, run: Run) -> None:
        try:
            if not run.has_exited:
                await self._starter.job_socket.open()
        except OSError as error:
            self._context.log.warning("job_socket.not_opened", error=str(error))

    async def _end_sessions(self) -> None:
        """End the sessions and refuse new ones, because their processes may be using the devices and the cgroup."""
        self._accepts_sessions = False
        self._sessions_end.set()
        self._sessions_end = trio.Event()
        if self._sessions.value:
            with trio.move_on_after(KEEPER_SECONDS_MAX):
                await self._sessions.wait_for(lambda count: not count)

    async def _set_hold(self, effect: messages.SetHold, order: Order | None) -> None:
        if not effect.held:
            await self._end_sessions()
            self._context.emit(messages.TreeGone(run=effect.run))
        elif order is not None:
            if self._context.cgroup is not None:
                tree.renew_cgroup(self._context.cgroup)  # the stop may have killed it
            await self._starter.hold(effect.run, order)
            self._accepts_sessions = True

    async def _stop_run(self, effect: StopRun) -> None:
        run = self._tracker.run
        if run is None or run.number != effect.run:  # it never ran here, or a newer run has replaced it
            self._context.emit(messages.TreeGone(run=effect.run))
            return
        if run.is_gone:
            return
        run.is_stopping = True
        self._services.host.checks.forget(self.id, run.number)
        deadline = trio.current_time() + UNREACHABLE_SECONDS_MAX
        while (link := await self._connection.living_link()) is not None:
            try:
                await link.stop_run(effect.signal, effect.grace_seconds, effect.why)
            except (ShimGone, ShimSilent) as error:
                if isinstance(error, ShimGone) and trio.current_time() < deadline:
                    await trio.sleep(RECONNECT_PAUSE_SECONDS[0])  # the shim may be alive, and stops are idempotent
                    continue
                await self._connection.kill(link.shim)
            return
        self._context.start_soon(self._tracker.sweep, run)

    async def _note_sleep(self, effect: StopRun, order: Order | None) -> None:
        run = self._tracker.run
        if effect.why in _SLEEPS and order is not None and run is not None and may_prepare(self._context, order):
            request = self._starter.command.start_request(run, order, shim_pid=0, is_setup=False)
            await note_sleep(self._context, order, request)

    async def _limit_save(self, effect: messages.LimitSave) -> None:
        if (link := await self._connection.living_link()) is not None:
            fields = {"seconds": effect.seconds, "is_first_rank_gone": effect.is_first_rank_gone}
            with suppress(ShimGone, ShimSilent):  # the lifecycle also enforces the assignment's limit
                await link.request("limit_save", timeout_seconds=REPLY_SECONDS_MAX, extra=fields)

    async def _discard(self, *, keep_spare: bool) -> None:
        services = self._services
        connection = self._connection
        tracker = self._tracker
        self.close_job_socket()
        await self._end_sessions()
        services.host.devices.release(self.id)  # the shim's copies of the locks close when it exits
        link = await connection.living_link()
        services.host.devices.release(self.id)  # locks recovered from a shim that reconnected meanwhile
        if link is not None:
            await connection.quit(link, keep_spare=keep_spare)
        elif connection.has_spawned:  # avoids a scan of /proc for each old sandbox at startup
            await trio.to_thread.run_sync(connection.kill_unconnected)
        if link is None and self._notes.pending and self._context.content:  # a refused first start leaves no sandbox
            await trio.to_thread.run_sync(self._notes.flush_to_disk, tracker.run.number if tracker.run else 0)
        with trio.move_on_after(QUIT_SECONDS_MAX):
            await tracker.swept.wait()
        if tracker.run is not None:
            if not tracker.run.is_gone and connection.shim is None:
                await tracker.sweep(tracker.run)
            tracker.release_port(tracker.run)
        services.host.checks.forget(self.id)
        if "work_path" in self._context.content:
            with suppress(OSError):  # the sweep of checkpoints tries again
                await trio.to_thread.run_sync(move_back, self._context.directory)
        if self._context.content.get("limits"):
            services.host.limit_groups.remove(str(self.id))
        cgroup = self._context.cgroup or cgroup_of(self.id, services.host.sandboxes.read_attempt(self.id))
        if cgroup is not None:
            tree.remove_cgroup(cgroup)
            if services.host.cgroup_base is not None:
                services.host.cgroup_base.remove_if_empty()
