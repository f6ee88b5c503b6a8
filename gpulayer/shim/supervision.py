"""Follow one run at a time from its start until all its processes are gone, and stop it when it must stop.

    no run ── begin ──> running ── its main process exits ──> exited ── the tree is gone ──> no run
                                   event `exited`                       event `gone`

This runs in the *shim*, the parent process of a replica's command, and a *run* is one execution of that command. A
*save* is a checkpoint that the run writes. The *lease* is the time until which a --stop-after run may go on unless the
daemon renews it. A *hello* is the request with which the daemon begins each connection. A run's *marker* records its
start on disk, and its *exit note* its end (run_records.py).

The *tree* is every process of the run. The shim is a child subreaper, so it has a child for as long as any of them is
alive. No children and an empty cgroup therefore prove that the tree is gone. A container may run outside both, and its
ContainerRun tracks it.

For example, the daemon cancels a training. `stop` runs its pre-stop command, and then sends SIGTERM. The grace period
(kill_schedule.py) ends, but the training is writing a checkpoint, so `_wait_for_save` postpones SIGKILL. The main
process exits, and `_record_exit` tells the daemon. `_sweep` kills a worker that is left, and `_finish_if_gone` ends
the run.

Two things postpone the event `exited`:

- Background work: a command of `gpulayer run` has succeeded, but has left processes that compute (background.py).
- A sync: a batch job has succeeded, but its files are not on disk yet (results.py).

shim.py calls `handle`, `handle_children` and `poll`. operations.py passes on the daemon's requests.
"""

import json
import math
import os
import signal
import time
from typing import Any

from gpulayer.shim import deadline, launch, linux, log_format, pre_stop, results, saves, tree
from gpulayer.shim.background import Background
from gpulayer.shim.channel import Channel, failure
from gpulayer.shim.held_locks import HeldLocks
from gpulayer.shim.kill_schedule import KillSchedule
from gpulayer.shim.output import Shared
from gpulayer.shim.pause import Pause
from gpulayer.shim.pre_stop import URGENT_REASONS, Stop
from gpulayer.shim.run import Run, names_of, signal_each
from gpulayer.shim.run_records import RunRecords
from gpulayer.shim.streams import Streams
from gpulayer.shim.terminal import Terminal
from gpulayer.shim.time_limits import TimeLimits, is_over

type Json = dict[str, Any]

# Passes per sweep: enough to outrun a fork chain, without starving the socket.
SWEEP_PASSES_MAX = 64


class Supervision:
    def __init__(
        self, directory: str, shared: Shared, channel: Channel, records: RunRecords, time_limits: TimeLimits
    ) -> None:
        self._directory = directory
        self._attempt = shared.attempt
        self._log = shared.log
        self._channel = channel
        self.records = records
        self.time_limits = time_limits
        self.run: Run | None = None
        self.kill = KillSchedule()
        self.save = None if self._attempt.save is None else saves.SaveTime(self._attempt.save)
        self.pause = Pause(self._attempt.cgroup)
        self.locks = HeldLocks()
        self.is_terminating = False
        """The shim is to exit once the tree is gone."""
        self.is_finished = False
        """The shim is to exit now."""
        self._owes_gone = False
        """A hello reported processes, which may be those of a session between two runs."""
        self._announced_background: bool | None = None
        """The value of `is_computing` that the daemon has been told."""

    # --- the current state ---

    @property
    def owes_exit(self) -> bool:
        """Whether the run has no recorded exit yet. To the daemon, it is still running."""
        return self.run is not None and (not self.run.has_exited or self.run.unsynced_exit is not None)

    @property
    def sync(self) -> results.Sync | None:
        return None if self.run is None else self.run.sync

    @property
    def background(self) -> Background | None:
        return None if self.run is None or self.run.has_exited else self.run.background

    @property
    def terminal(self) -> Terminal | None:
        return None if self.run is None else self.run.output.terminal

    @property
    def streams(self) -> Streams | None:
        return None if self.run is None else self.run.output.streams

    def processes(self) -> list[tree.ProcessStat]:
        """Return the tree, with its zombies."""
        own_pid = os.getpid()
        found = {stat.pid: stat for stat in tree.descendants(own_pid)} if _has_children() else {}
        if self._attempt.cgroup is not None:
            for pid in tree.cgroup_pids(self._attempt.cgroup):
                stat = tree.process_stat(pid) if pid not in found and pid != own_pid else None
                if stat is not None:
                    found[pid] = stat
        if self.run is not None:
            found |= {stat.pid: stat for stat in self.run.outside_processes()}
        return list(found.values())

    def _living_processes(self) -> list[tree.ProcessStat]:
        return [stat for stat in self.processes() if not stat.is_zombie]

    def is_tree_gone(self) -> bool:
        if self.run is not None and self.run.outside_processes():
            return False
        return not _has_children() and (self._attempt.cgroup is None or not tree.cgroup_pids(self._attempt.cgroup))

    def note(self, text: str) -> None:
        """Write a line of the shim's own to the replica's log."""
        self._log.note(log_format.SUPERVISOR, self.records.last_run, text)

    def greet(self) -> bool:
        """Repeat the events that a new connection may have missed. Return whether the event `gone` is still to come."""
        self._owes_gone = self.owes_exit or not self.is_tree_gone()
        if self.sync is not None:
            self.sync.slow_at = time.monotonic()
        if self.save is not None:
            self.save.is_announced = False
        self._announced_background = None
        return self._owes_gone

    # --- what the event loop calls ---

    def handle(self, fd: int, events: int) -> None:
        """Handle a ready descriptor. One that has been closed earlier in this turn is ignored."""
        run = self.run
        if fd == self.time_limits.timer_fd:
            self._on_timer()
        elif run is None:
            return
        elif fd in run.output.pipes:
            run.output.read(fd)
        elif self.terminal is not None and self.terminal.owns(fd):
            self.terminal.handle(fd, events)
        elif self.streams is not None and self.streams.owns(fd):
            self.streams.handle(fd)
        elif fd == run.report_fd:
            run.read_report(self._not_executed)
        elif fd == run.exit_fd:
            self.kill.kill_within(run.outside_ended())
            self.handle_children()
        elif run.sync is not None and fd == run.sync.done_fd:
            self._announce_exit(run.end_sync())
            self._finish_if_gone()

    def handle_children(self) -> None:
        """Reap children, continue any kill in progress, and finish the run if its tree is gone."""
        self._reap()
        if self.kill.phase == "killing" and not self.is_tree_gone():
            self._sweep()
        self._finish_if_gone()

    def next_poll_at(self) -> float | None:
        """Return when to call `poll`: None unless a start or stop is in progress, so that an idle shim never wakes."""
        polled = (self.run, self.terminal, self.save, self.background)
        times = [each.poll_at for each in polled if each is not None]
        times += (*self.kill.wake_times, self.pause.ends_at)
        if self.sync is not None:
            times.append(self.sync.slow_at)
        if self.streams is not None:
            times.append(self.streams.link.poll_at)
        return min((at for at in times if at is not None), default=None)

    def poll(self) -> None:
        """Do whatever is due. This ends every turn of the event loop."""
        now = time.monotonic()
        if _is_due(self.pause.ends_at, now) or not self._channel.has_connection:
            self.pause.end()
        if self.run is not None and _is_due(self.run.poll_at, now):
            self.run.poll()
        self._follow_background(now)
        self._stop_if_unattended()
        if self.streams is not None:
            self.streams.poll(has_daemon=self._channel.has_connection)
        self._continue_killing(now)
        if self.sync is not None and _is_due(self.sync.slow_at, now):
            self._on_slow_sync(self.sync)

    # --- starting ---

    def begin(self, run: Run, command: launch.Command) -> Json | None:
        """Execute a run whose marker is on disk. Return the failure if it cannot be forked."""
        self.run = run
        self.records.last_run = run.number
        self.records.last_exit = None
        self._announced_background = None
        logged = {key: run.marker[key] for key in ("run", "cause", "port", "restart_serial")}
        self._log.note(log_format.RUN_STARTED, run.number, json.dumps(logged))
        attempt_started = run.marker["attempt_started_boottime"]
        if (timeout_seconds := self.time_limits.timeout_seconds) is not None:
            try:
                command = deadline.announce(command, self._directory, attempt_started + timeout_seconds)
            except OSError as error:
                run.output.note(f"warning: cannot write the deadline file: {error.strerror}")
        try:
            run.execute(command)
        except OSError as error:
            message = f"cannot start {launch.shown_program(command.argv[0])!r}: {error.strerror}"
            self._not_executed(run, "spawn_failed", message)
            return failure("spawn_failed", message, error.errno)
        self.time_limits.started_boottime = attempt_started
        self.set_timer()
        return None

    def _not_executed(self, run: Run, code: str, message: str) -> None:
        is_first_run = run.marker["attempt_started_boottime"] == run.marker["started_boottime"]
        if is_first_run:  # the timeout counts only from a command that was executed
            self.time_limits.started_boottime = None
            run.amend(attempt_started_boottime=None)
        self.records.last_exit = run.not_executed(code, message)
        self._close_run(run)
        self._finish_if_gone()

    # --- exits ---

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                break
            if pid == 0:
                break
            if self.run is not None:
                self._child_ended(self.run, pid, status)
        # A scan can miss a process that is forking, so only the lack of children proves that the work is over.
        if self.run is not None and self.background is not None and not _has_children():
            self._end_background(self.run)

    def _child_ended(self, run: Run, pid: int, status: int) -> None:
        # Once the main process has been reaped, another process may get its pid.
        if pid == run.pid and not run.has_exited and run.background is None:
            self._main_ended(run, status)
        elif run.pre_stop is not None and pid == run.pre_stop.pid:
            run.pre_stop.reaped(status)
            self._after_pre_stop(run)
        elif status and self.background is not None and run.stopping is None:
            code = os.waitstatus_to_exitcode(status)
            ending = f"exited with {code}" if code > 0 else f"was killed by signal {-code}"
            run.output.note(f"warning: the background process {pid} {ending}")

    def _main_ended(self, run: Run, status: int) -> None:
        run.has_exited = True
        if run.report_fd >= 0:
            os.set_blocking(run.report_fd, True)  # EOF is certain: the dead child held the only write end
        while run.report_fd >= 0:
            run.read_report(self._not_executed)
        if self.run is not run:
            return  # the exec failed
        if run.begin_background(status):
            run.has_exited = False  # to the daemon, the timeout and a stop, the run goes on
        else:
            self._record_exit(run, status)

    def _follow_background(self, now: float) -> None:
        run = self.run
        background = self.background
        if run is None or background is None:
            return
        if _is_due(background.poll_at, now):
            run.sample_background(background, now, has_daemon=self._channel.has_connection)
            if run.stopping is None and (why := background.why_stop(now)):
                if background.is_computing:
                    run.output.note(f"the background processes {why}")
                self._end_background(run)
                self._finish_if_gone()
                return
        if self._announced_background != background.is_computing:
            self._announced_background = background.is_computing
            names = names_of(run.left_processes())
            event = {"event": "background", "run": run.number, "is_computing": background.is_computing, "names": names}
            self._channel.broadcast(event)

    def _end_background(self, run: Run) -> None:
        """Record the postponed exit. Work that was stopped is no success, so it ends as if by the stop signal."""
        run.has_exited = True
        self._record_exit(run, 0 if run.stopping is None else run.stop_signal or self._attempt.stop_signal)

    def _record_exit(self, run: Run, status: int) -> None:
        """Record the exit of the main process, and stop the processes that it has left."""
        self._after_pre_stop(run, kill_because="was ended, because the run has exited")
        alive = self._living_processes()
        note = run.exited(status, alive)
        if run.unsynced_exit is None:
            self._announce_exit(note)
        leftovers = [] if self.kill.phase == "killing" else alive  # the sweeps take care of them
        grace_seconds = run.stop_leftovers(leftovers, is_stopping=self.kill.phase != "idle")
        if grace_seconds is not None:
            self.kill.kill_within(grace_seconds)

    def _announce_exit(self, note: Json) -> None:
        self.records.last_exit = note
        self._channel.broadcast({"event": "exited", **note})

    def _on_slow_sync(self, sync: results.Sync) -> None:
        """Release the devices without waiting for the sync, unless a process is left."""
        sync.slow_at = None
        if self.is_tree_gone():
            self.locks.release_all()
            self._channel.broadcast({"event": "syncing", "run": self.records.last_run})

    def _finish_if_gone(self) -> None:
        """Finish the run and any stop in progress, if the whole tree is gone."""
        run = self.run
        if not self.is_tree_gone() or (run is not None and not run.has_exited):
            return
        was_stopping = self.kill.phase != "idle"
        self.kill.reset()
        if self.save is not None:
            self.save.end()
        if run is not None:
            if run.unsynced_exit is not None:
                run.begin_sync(self._directory)  # `handle` returns here when the sync has ended
                return
            run.output.drain()
            self._close_run(run)
        if run is not None or was_stopping or self._owes_gone:
            self._owes_gone = False
            self._channel.broadcast({"event": "gone", "run": self.records.last_run})
        if self.is_terminating:
            self.is_finished = True
        elif run is not None and not run.is_last:
            self.records.prepare_next()

    def _close_run(self, run: Run) -> None:
        run.close()
        self.run = None
        self.set_timer()

    # --- stopping ---

    def terminate(self, why: str) -> None:
        """Stop the run with its job's signal and grace period, and finish once it is gone."""
        if self.is_terminating:
            return
        self.is_terminating = True
        self._stop_without_request(why, "shim_terminated", "shim_terminated", self._attempt.stop_grace_seconds)
        self.is_finished = self.is_tree_gone() and not self.owes_exit

    def _stop_if_unattended(self) -> None:
        run = self.run
        if run is None or self.terminal is None:
            return
        # Without a daemon, no client can attach, and no other job could use the GPUs either.
        if self.terminal.poll(lambda: self._channel.has_connection and run.is_idle()):
            grace_seconds = self._attempt.stop_grace_seconds
            self._stop_without_request("no client is attached", "stop:unattended", "unattended", grace_seconds)

    def _stop_without_request(self, why: str, ended_by: str, reason: str, grace_seconds: float) -> None:
        self.note(f"{why}: stopping the run")
        self.stop(ended_by, Stop(self._attempt.stop_signal, grace_seconds), reason)

    def stop(self, ended_by: str, stop: Stop, reason: str) -> None:
        """Signal the run's main process and group, and kill the tree after the grace period.

        `ended_by` goes into the exit note, and `reason` into a hello. The first stop runs the pre-stop command before
        the signal. An *urgent* stop, such as for an expired lease, skips or kills that command (URGENT_REASONS). Once
        the signal is sent, a second stop can shorten the grace period, but not extend it.
        """
        self.pause.end()  # a frozen process cannot handle a signal
        self._notice_own_end(reason)
        run = self.run
        if run is not None and reason == "shutdown":
            run.record_before_shutdown()
        self._limit_save(stop, reason)
        if self.is_tree_gone():
            return
        if run is not None and not run.has_exited:
            if run.stopping is None:
                run.ended_by = ended_by
                run.stopping = reason
                self._begin_pre_stop(run, stop, reason)
            if reason in URGENT_REASONS:
                self._after_pre_stop(run, kill_because="was ended, because the stop cannot wait")
            if run.pre_stop is not None:
                return  # the signal follows when that command has ended
        self._signal_stop(stop)

    def _notice_own_end(self, stop_reason: str) -> None:
        """Record a run that has just ended by itself, so that it does not count as stopped."""
        self._reap()
        background = self.background
        only_waits = background is not None and not background.is_cut_off_by(stop_reason, time.monotonic())
        if self.run is not None and only_waits:
            self._end_background(self.run)  # the command keeps its success, and the job gets a warning
        self._finish_if_gone()

    def _limit_save(self, stop: Stop, reason: str) -> None:
        if self.save is None:
            return
        if stop.signal == signal.SIGKILL:
            self.save.limit(0.0)
        # A shutdown terminates the shim, and kills it when its own time is over. A save may use that time.
        elif reason in URGENT_REASONS and reason != "shim_terminated":
            self.save.limit(stop.grace_seconds)

    def _begin_pre_stop(self, run: Run, stop: Stop, reason: str) -> None:
        may_wait = reason not in URGENT_REASONS and not self.time_limits.has_lease_expired()
        if may_wait and run.pre_stop_command is not None:
            run.pre_stop = pre_stop.begin(run.pre_stop_command, run.output, stop)
            self.set_timer()

    def _after_pre_stop(self, run: Run, *, kill_because: str = "") -> None:
        """Send the stop signal that waited for the pre-stop command, if there is one."""
        command = run.pre_stop
        run.pre_stop = None
        if command is not None and kill_because:
            command.kill(kill_because)
        if command is not None and not run.has_exited:
            self._signal_stop(command.stop)

    def _signal_stop(self, stop: Stop) -> None:
        self.kill.kill_within(0.0 if stop.signal == signal.SIGKILL else stop.grace_seconds)
        if self.run is not None and self.run.takes_signals:
            if self.save is not None and self.run.is_last:
                self.save.begin()
            self.run.note_writer(stop.signal)
            self.run.send(stop.signal)
        else:
            signal_each(self._living_processes(), stop.signal, self._attempt.cgroup)

    # --- killing ---

    def _continue_killing(self, now: float) -> None:
        kill = self.kill
        if self.save is not None and (_is_due(self.save.poll_at, now) or _is_due(kill.kill_at, now)):
            self._wait_for_save(self.save, now)
        if kill.phase == "grace" and _is_due(kill.kill_at, now):
            self._begin_killing(now)
        elif _is_due(kill.sweep_at, now):
            self._sweep()
        if _is_due(kill.report_at, now):
            kill.plan_next_report(now)
            self._channel.broadcast({"event": "unkillable", "pids": [stat.pid for stat in self.processes()]})
            if self.run is not None:
                self.run.begin_sync(self._directory)  # a success does not wait for these processes

    def _wait_for_save(self, save: saves.SaveTime, now: float) -> None:
        """Postpone SIGKILL by one poll if the run is writing a save, and has time left for it."""
        if save.watch is None or save.watch.is_over:
            return
        save.watch.pids = [stat.pid for stat in self.processes()]
        save.poll_at = now + saves.POLL_SECONDS
        seconds = save.until - now
        if (timeout_at := self.time_limits.timeout_at_boottime) is not None:
            seconds = min(seconds, timeout_at + save.rules.overtime_seconds - linux.boot_time())
        # After this time, the replica may be running elsewhere.
        lease_ends = (self.time_limits.lease_until_boottime or math.inf) + self._attempt.stop_grace_seconds
        left = min(seconds, lease_ends - linux.boot_time())
        is_grace_over = _is_due(self.kill.kill_at, now)
        if left > 0 and save.spares_run(now):
            if is_grace_over:
                self.kill.postpone(now + min(saves.POLL_SECONDS, left))
            if not save.is_announced:
                save.is_announced = True
                self._channel.broadcast({"event": "saving", "run": self.records.last_run, "seconds": seconds})
        elif is_grace_over:
            why = "its time to save is over" if save.watch.is_saving(now) else "it is not writing a save"
            self.note(f"killing the run: {why}")
            save.end()

    def _begin_killing(self, now: float) -> None:
        if self.run is not None:
            self.run.note_kill()
            # A container is killed first, and its engine's client gets time to report the exit.
            if (spared_seconds := self.run.kill_outside()) is not None:
                self.kill.postpone(now + spared_seconds)
                return
        self.kill.begin_sweeps(now)
        self._sweep()

    def _sweep(self) -> None:
        """Send SIGKILL to the whole tree, repeating a bounded number of times for new processes."""
        signalled: set[tuple[int, int]] = set()
        if self.run is not None:
            self.run.kill_outside()
        for _ in range(SWEEP_PASSES_MAX):
            if self._attempt.cgroup is not None:
                tree.kill_cgroup(self._attempt.cgroup)
            alive = self._living_processes()
            fresh = {(stat.pid, stat.start_time) for stat in alive} - signalled
            if not fresh:
                break
            tree.signal_own_tree(signal.SIGKILL, members=alive, whole_groups=True, cgroup=self._attempt.cgroup)
            signalled |= fresh
            self._reap()
        self._reap()
        self._finish_if_gone()
        if self.kill.phase == "killing":  # something is left
            self.kill.plan_next_sweep()

    # --- timeout and lease ---

    def set_timer(self) -> None:
        """Set the timer for the next time limit. Only a run that has not had its stop signal has one."""
        run = self.run
        time_limits = self.time_limits
        if run is None or run.has_exited or run.stop_signal:
            time_limits.set_timer()
        elif run.pre_stop is not None:  # the run is being stopped already, so its timeout no longer matters
            time_limits.set_timer(run.pre_stop.until_boottime, time_limits.lease_until_boottime)
        else:
            time_limits.set_timer(time_limits.timeout_at_boottime, time_limits.lease_until_boottime)

    def _on_timer(self) -> None:
        run = self.run
        time_limits = self.time_limits
        if not time_limits.take_expiry() or run is None or run.has_exited or run.stop_signal:
            return
        grace_seconds = self._attempt.stop_grace_seconds
        if run.pre_stop is None and time_limits.has_timed_out():
            self._stop_without_request(time_limits.timeout_text(), "timeout", "timeout", grace_seconds)
        elif time_limits.has_lease_expired():
            assert time_limits.lease_until_boottime is not None
            # The grace period counts from the lease's end: after a suspension, the replica may be running elsewhere.
            left_seconds = max(0.0, time_limits.lease_until_boottime + grace_seconds - linux.boot_time())
            self._stop_without_request(
                "the lease was not renewed in time", "stop:lease_expired", "lease_expired", left_seconds
            )
        elif run.pre_stop is not None and is_over(run.pre_stop.until_boottime):
            self._after_pre_stop(run, kill_because=f"timed out after {run.pre_stop.timeout_seconds:g} s")
        else:
            self.set_timer()


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _is_due(at: float | None, now: float) -> bool:
    return at is not None and now >= at
