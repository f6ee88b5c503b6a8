"""Track one run: its main process, its marker and its exit note. container_run.py has the variant for containers."""

import json
import os
import select
import signal
import time
from collections.abc import Callable
from typing import Any

from gpulayer.shim import launch, limits, linux, log_format, notes, ordered_stop, results, shared_memory, tree, writer
from gpulayer.shim.background import LINGER_SECONDS, Background, cpu_seconds
from gpulayer.shim.channel import failure
from gpulayer.shim.ordered_stop import OrderedStop
from gpulayer.shim.output import Output, Shared
from gpulayer.shim.pre_stop import PreStop
from gpulayer.shim.requests import PreStopCommand, WantedTerminal
from gpulayer.shim.streams import WantedStreams

type Json = dict[str, Any]

# Caps the grace period of the processes that remain after the main process exits by itself.
LEFTOVER_GRACE_SECONDS_MAX = 10.0
LEFT_NAMES_MAX = 5
# A character can take twelve bytes in JSON, and the exit note must fit in notes.HALF_BYTES.
MESSAGE_CHARACTERS_MAX = 250


class Run:
    """One run, from its marker until its whole process tree is gone."""

    def __init__(self, shared: Shared, marker: Json, note_fd: int, reply: Callable[[Json], None]) -> None:
        """`reply` sends the response to the `start` request."""
        self._shared = shared
        self._note_fd = note_fd
        self._reply = reply
        self.number: int = marker["run"]
        self.marker = marker
        self.output = Output(shared, self.number)
        self.pid = 0
        self.report_fd = -1
        """Open until the command has been executed."""
        self.exit_fd = -1
        """Readable when the run's container has ended."""
        self._report = b""
        self._command: launch.Command | None = None
        self._memory = limits.MemoryWatch(())
        self.ended_by = "itself"
        self.stopping: str | None = None
        self.stop_signal = 0
        """0 until the stop signal has been sent."""
        self._ordered: OrderedStop | None = None
        self._stop_poll_at: float | None = None
        self.pre_stop_command: PreStopCommand | None = None
        self.pre_stop: PreStop | None = None
        self.has_exited = False
        self.is_last = False
        """Whether the daemon expects no further run."""
        self.wanted_terminal: WantedTerminal | None = None
        self.wanted_streams: WantedStreams | None = None
        self.awaits_background = False
        """Whether processes that compute keep the run going after its command has succeeded."""
        self.background: Background | None = None
        """Set from that success. The main process has been reaped then, although `has_exited` is still false."""
        self._may_linger = False
        self._linger_until: float | None = None
        self.began_ns = results.file_clock_ns()
        self.unsynced_exit: Json | None = None
        """The note of a batch's success, which is recorded only when its results are on disk."""
        self.sync: results.Sync | None = None
        self._writer: tree.ProcessStat | None = None

    # --- starting ---

    def execute(self, command: launch.Command) -> None:
        """Fork the command. `read_report` finds out whether it was executed. Raises OSError."""
        attempt = self._shared.attempt
        if attempt.cgroup is not None and self.number > 1:  # the daemon made a new one for the first run
            tree.renew_cgroup(attempt.cgroup)
        if attempt.has_private_shm and self.output.prepared is None:  # a prepared process has its own already
            shared_memory.renew()
        self._may_linger = command.is_from_shell
        self._command, self._memory = command, limits.MemoryWatch.of_new_run(attempt.limits)
        if self.wanted_streams is not None:
            self.pid, self.report_fd = self.output.launch_with_streams(command, self.wanted_streams)
        elif (wanted := self.wanted_terminal) is None:
            self.pid, self.report_fd = self.output.launch(command)
        else:
            self.pid, self.report_fd = self.output.launch_in_terminal(command, wanted.unattended_seconds_max)
        self._shared.epoll.register(self.report_fd, select.EPOLLIN)
        stat = tree.process_stat(self.pid)
        self.amend(pid=self.pid, start_time=stat.start_time if stat is not None else 0)

    def amend(self, **values: object) -> None:
        self.marker.update(values)
        try:
            notes.amend_marker(self._note_fd, self.marker)
        except OSError:
            pass  # the marker is already durable, and the pid is optional

    def read_report(self, on_failure: Callable[[Run, str, str], None]) -> None:
        """Read the child's report and, at its end, reply to `start`. `on_failure` gets an error's code and message."""
        try:
            part = os.read(self.report_fd, 65536)
        except BlockingIOError:
            return
        if part:
            self._report += part
            return
        self._shared.epoll.unregister(self.report_fd)
        os.close(self.report_fd)
        self.report_fd = -1
        report = launch.parse_report(self._report)
        command = self._command
        self._command = None
        assert command is not None
        details: Json = {}
        if report.cgroup_errno:
            details["cgroup_error"] = f"{self._shared.attempt.cgroup}: {os.strerror(report.cgroup_errno)}"
        if self.output.prepared_seconds is not None:
            details["prepared_seconds"] = self.output.prepared_seconds
        if not report.failed_step:
            self._executed({"ok": True, "pid": self.pid, "start_time": self.marker["start_time"], **details})
            return
        code, message = launch.explain(command, report)
        if not self.has_exited:
            os.waitpid(self.pid, 0)  # it exits right after reporting
        on_failure(self, code, message)
        self._reply(failure(code, message, report.failed_errno) | details)

    def _executed(self, response: Json) -> None:
        self._reply(response)

    @property
    def poll_at(self) -> float | None:
        """The monotonic time at which to call `poll`."""
        return self._stop_poll_at or self._linger_until

    def poll(self) -> None:
        """Continue an ordered stop, or stop the processes that have lingered."""
        if self._linger_until is not None:
            self._linger_until = None
            self._stop_lingering([stat for stat in self._job_processes() if not stat.is_zombie])
        if self._ordered is not None and self._stop_poll_at is not None:
            is_waiting = self._ordered.is_waiting() or self._signal_others(self._ordered)
            self._stop_poll_at = time.monotonic() + ordered_stop.POLL_SECONDS if is_waiting else None

    def _stop_lingering(self, alive: list[tree.ProcessStat]) -> None:
        if alive and self.output.streams is not None:
            self.output.streams.tell(f"stopping what the command has left in the background: {names_of(alive)}")
        signal_each(alive, self._shared.attempt.stop_signal, self._shared.attempt.cgroup)

    def _signal_others(self, stop: OrderedStop) -> bool:
        """Take the second step of an ordered stop. Return whether to poll again."""
        stop.send(tree.descendants(os.getpid()))
        return False

    def _begin_ordered(self, number: int) -> OrderedStop:
        self._ordered, self._stop_poll_at = OrderedStop(number), time.monotonic()
        return self._ordered

    def _stops_top_first(self, main: tree.ProcessStat) -> bool:
        """A shell in a terminal starts programs in other groups, and its exit would hang up on them."""
        has_terminal = self.output.terminal is not None
        return self._shared.attempt.stops_top_first or (has_terminal and ordered_stop.is_shell(main.pid))

    # --- background work ---

    def begin_background(self, status: int) -> bool:
        """Postpone the exit of a command that has succeeded and left processes. Return whether it was postponed."""
        # The client of an interactive job stays until the job's end, so that job must end with its shell.
        may_go_on = self.awaits_background and self.stopping is None and self.output.terminal is None
        if status != 0 or not may_go_on or not (left := self.left_processes()):
            return False
        self.background = Background(time.monotonic(), cpu_seconds(left))
        self.output.drain()
        if self.output.streams is not None:
            self.output.streams.pid = 0
        return True

    def left_processes(self) -> list[tree.ProcessStat]:
        return [stat for stat in self._job_processes() if not stat.is_zombie and not tree.is_of_session(stat.pid)]

    def sample_background(self, background: Background, now: float, *, has_daemon: bool) -> None:
        left = self.left_processes()
        waits_for_disk = any(stat.state == "D" for stat in left)
        background.sample(now, cpu_seconds(left), waits_for_disk=waits_for_disk, has_daemon=has_daemon)
        streams = self.output.streams
        if streams is not None and background.is_computing:
            # The process may be a filter, such as sort, whose output belongs in the client's pipe or file.
            may_owe_output = streams.has_piped_stdout and now < background.began_at + LINGER_SECONDS
            if not may_owe_output:
                streams.release_client(names_of(left))

    # --- stopping ---

    def note_writer(self, number: int) -> None:
        """Before the first stop signal of a batch: record whether its program will end by itself."""
        has_program = self.is_last and not self.stop_signal and self.background is None
        main = tree.process_stat(self.marker["pid"] or 0) if has_program else None
        if main is not None and (found := writer.find(main, number)) is not None:
            self._writer = found.process
            self.amend(writer_killed=not found.survives)

    def note_kill(self) -> None:
        if self._writer is not None and ordered_stop.is_running(self._writer):
            self.amend(writer_killed=True)

    def send(self, number: int) -> None:
        """Signal the main process and its original group once each, then send SIGCONT in case they are stopped.

        The process is an unreaped child, so neither id can have been reused. The stop target `top` begins an
        ordered stop instead.
        """
        if self.stop_signal == number:
            return
        self.stop_signal = number
        if self.background is not None:
            signal_each(self.left_processes(), number, self._shared.attempt.cgroup)
            return
        main = tree.process_stat(self.pid)
        if number != signal.SIGKILL and main is not None and self._stops_top_first(main):
            self._begin_ordered(number).begin_with_programs(main)
            return
        for each in (number, signal.SIGCONT):
            is_in_group = False
            try:
                is_in_group = os.getpgid(self.pid) == self.pid
                os.killpg(self.pid, each)
            except OSError:
                pass  # the group is empty, or has only other users' processes
            if not is_in_group:
                try:
                    os.kill(self.pid, each)
                except OSError:
                    pass  # owned by another user

    @property
    def takes_signals(self) -> bool:
        """Whether `send` reaches the run. Otherwise the shim signals the remaining processes one by one."""
        return not self.has_exited

    def is_idle(self) -> bool:
        """Return whether the run has only shells, all of which sleep."""
        found = self._job_processes()
        are_asleep = all(stat.state == "S" and ordered_stop.is_shell(stat.pid) for stat in found)
        return are_asleep and found == self._job_processes()  # a loop may have been between two commands

    def _job_processes(self) -> list[tree.ProcessStat]:
        return tree.descendants(os.getpid())

    def outside_processes(self) -> list[tree.ProcessStat]:
        """Return the run's processes that may be neither descendants of the shim nor in its cgroup."""
        return []

    def kill_outside(self) -> float | None:
        """Kill those processes. Return for how many seconds the others are spared, or None to kill them now."""
        return None

    def outside_ended(self) -> float:
        """Handle a readable `exit_fd`, and return the seconds that the other processes have left."""
        raise AssertionError("only a container has an exit descriptor")

    # --- ending ---

    def exited(self, status: int, alive: list[tree.ProcessStat]) -> Json:
        """Record the exit of the main process, which has left these processes, and return the exit note."""
        self.output.drain()
        if self.output.streams is not None:
            self.output.streams.pid = 0
        left = [stat for stat in alive if not tree.is_of_session(stat.pid)]
        return self._note_exit(os.waitstatus_to_exitcode(status), left=left, core_dumped=os.WCOREDUMP(status))

    def stop_leftovers(self, alive: list[tree.ProcessStat], *, is_stopping: bool) -> float | None:
        """Signal what the main process has left. Return the seconds until SIGKILL, or None for no new deadline."""
        if not alive:
            return None
        if self._ordered is not None:
            self._ordered.send(alive)
            return None
        attempt = self._shared.attempt
        grace_seconds = min(attempt.stop_grace_seconds, LEFTOVER_GRACE_SECONDS_MAX)
        if self._may_linger and not is_stopping:
            linger_seconds = LINGER_SECONDS if self.background is None else 0.0
            self._linger_until = time.monotonic() + linger_seconds
            return linger_seconds + grace_seconds
        # During a stop, the main process's group already got the signal, and a second one may force an exit.
        unsignalled = [stat for stat in alive if not self.stop_signal or stat.pgrp != self.pid]
        signal_each(unsignalled, self.stop_signal or attempt.stop_signal, attempt.cgroup)
        return None if is_stopping else grace_seconds

    def not_executed(self, code: str, message: str) -> Json:
        """Record a failed exec as an exit, so that the marker is not mistaken for an interrupted run."""
        self.ended_by = "spawn_failed"
        return self._note_exit(None, left=[], error=code, message=message[:MESSAGE_CHARACTERS_MAX])

    def _note_exit(
        self, code: int | None, *, left: list[tree.ProcessStat], core_dumped: bool = False, **cause: str
    ) -> Json:
        """A negative `code` is a signal."""
        note: Json = {
            "run": self.number,
            "code": None if code is None or code < 0 else code,
            "signal": None if code is None or code >= 0 else -code,
            "ended_by": self.ended_by,
            "ended_at_utc": time.time(),
            "uptime_seconds": round(linux.boot_time() - self.marker["started_boottime"], 6),
            "left_background": len(left),
            "left_names": [stat.comm for stat in left[:LEFT_NAMES_MAX]],
            "core_dumped": core_dumped,
        }
        if (peak := self._memory.oom_peak_bytes()) is not None:
            note["oom_peak_bytes"] = peak
            note["is_host_short"] = self._memory.is_host_short
        if (limit_mib := self._shared.attempt.policy_limit_mib) is not None:
            note["policy_limit_mib"] = limit_mib
        note |= cause
        self.output.note(json.dumps(note), log_format.RUN_ENDED)
        if self.is_last and code == 0 and self.ended_by == "itself":
            self.unsynced_exit = note
        else:
            self._record(note)
        return note

    def begin_sync(self, sandbox: str) -> None:
        if self.unsynced_exit is not None and self.sync is None:
            self.output.drain()
            self.sync = results.Sync(sandbox, self.began_ns)
            self._shared.epoll.register(self.sync.done_fd, select.EPOLLIN)

    def record_before_shutdown(self) -> None:
        """Record a success that waits for its sync. The shutdown may kill the shim, but then syncs the disks itself.

        The daemon is still told only after the sync, and a sync that fails replaces this record.
        """
        if self.unsynced_exit is not None:
            self._record(dict(self.unsynced_exit))

    def end_sync(self) -> Json:
        """Record the exit that has waited for the sync, and return its note."""
        note = self.unsynced_exit
        sync = self.sync
        assert note is not None
        assert sync is not None
        self.unsynced_exit = self.sync = None
        self._shared.epoll.unregister(sync.done_fd)
        os.close(sync.done_fd)
        if sync.error:
            note["ended_by"] = "not_synced"
            self.output.note(f"cannot write the results to disk: {sync.error}")
        self._record(note)
        return note

    def _record(self, note: Json) -> None:
        try:
            notes.write_exit(self._note_fd, note)
        except (OSError, ValueError) as error:
            # The space is reserved, so the disk is broken. Connected clients still receive the exit.
            note["not_noted"] = str(error)

    def close(self) -> None:
        self.output.close()
        os.close(self._note_fd)


def names_of(processes: list[tree.ProcessStat]) -> str:
    return ", ".join(stat.comm for stat in processes[:LEFT_NAMES_MAX])


def signal_each(processes: list[tree.ProcessStat], number: int, cgroup: str | None) -> None:
    """Signal processes of the shim's tree, then send SIGCONT in case they are stopped."""
    for each in (number, signal.SIGCONT):
        tree.signal_own_tree(each, members=processes, cgroup=cgroup)
