"""Track a run whose main process is a container engine's client, and whose command runs in the container.

The run counts as started once that command has been executed. Signals go to the container and not to the client, whose
exit code is the container's.
"""

import os
import select
import signal
from collections.abc import Callable

from gpulayer.shim import limits, linux, tree
from gpulayer.shim.containers import Container
from gpulayer.shim.ordered_stop import OrderedStop, is_running
from gpulayer.shim.output import Shared
from gpulayer.shim.run import LEFTOVER_GRACE_SECONDS_MAX, MESSAGE_CHARACTERS_MAX, Json, Run

# The time for an engine to report the exit code and remove a container that was killed, or that exited by itself.
ENGINE_SECONDS_AFTER_KILL = 5.0
ENGINE_SECONDS_AFTER_EXIT = 60.0


class ContainerRun(Run):
    def __init__(
        self, shared: Shared, marker: Json, note_fd: int, reply: Callable[[Json], None], container: Container
    ) -> None:
        super().__init__(shared, marker, note_fd, reply)
        self._container = container
        self._response: Json | None = None
        """The reply to `start`, until the container runs."""
        self._has_signalled_others = False
        self.output.on_stderr = container.note_stderr

    def _executed(self, response: Json) -> None:
        self._response = response

    @property
    def poll_at(self) -> float | None:
        return super().poll_at if self._response is None else self._container.poll_at

    def poll(self) -> None:
        """Reply to `start` if the container's command runs, and deliver a stop that has waited for it."""
        super().poll()
        container = self._container
        if self._response is None or not container.poll():
            return
        assert container.first is not None
        assert container.main is not None
        process = {"pid": container.main.pid, "start_time": container.main.start_time}
        self._memory = limits.MemoryWatch.of_container(container.first.pid)
        self.amend(**process)
        self._response.update(process)
        self._send_response()
        try:
            self.exit_fd = linux.pidfd_open(container.first.pid)
            self._shared.epoll.register(self.exit_fd, select.EPOLLIN)
        except OSError:
            pass  # it has exited, or the kernel is old; the client's exit or the grace period ends the run
        if self.stop_signal:
            self._signal(self.stop_signal)

    def _send_response(self) -> None:
        response = self._response
        self._response = None
        if response is not None:
            self._reply(response)

    @property
    def takes_signals(self) -> bool:
        return True

    def send(self, number: int) -> None:
        if number not in (self.stop_signal, signal.SIGKILL):
            self._signal(number)
        self.stop_signal = number

    def _signal(self, number: int) -> None:
        """Signal the container's processes in the same order as those of a run without a container."""
        container = self._container
        if number == signal.SIGKILL or container.main is None or not is_running(container.main):
            return
        main = tree.process_stat(container.main.pid) or container.main  # its group may have changed
        container.prepare_stop(number)
        if self._stops_top_first(main):
            self._begin_ordered(number).begin_with_programs(main)
        else:
            self._begin_ordered(number).begin_with_group(main, container.job_processes())
        self._has_signalled_others = False

    def _signal_others(self, stop: OrderedStop) -> bool:
        left = self._container.job_processes()
        # A shell that is still running may have started commands in its trap.
        if not self._has_signalled_others or not self._is_command_running():
            stop.send(left)
        self._has_signalled_others = True
        if not left:
            self._container.resume()
        return bool(left)

    def _is_command_running(self) -> bool:
        return self._container.main is not None and is_running(self._container.main)

    def _job_processes(self) -> list[tree.ProcessStat]:
        return self._container.job_processes()

    def outside_processes(self) -> list[tree.ProcessStat]:
        return self._container.processes()

    def kill_outside(self) -> float | None:
        """Kill the container. The first time, its engine's client gets time to report the exit."""
        if not self._is_command_running() and self._container.resume():
            return ENGINE_SECONDS_AFTER_KILL  # the init's exit kills the rest, and keeps the command's exit code
        was_killed = self._container.was_killed
        self._container.kill()
        return ENGINE_SECONDS_AFTER_KILL if self._container.was_killed and not was_killed else None

    def outside_ended(self) -> float:
        self._memory.oom_peak_bytes()  # the engine is about to remove the cgroup
        self._close_exit_fd()
        return ENGINE_SECONDS_AFTER_EXIT

    def exited(self, status: int, alive: list[tree.ProcessStat]) -> Json:
        """Record the exit of the engine's client as that of its container."""
        container = self._container
        self.poll()
        self._send_response()
        self.output.drain()
        code = os.waitstatus_to_exitcode(status)
        error = container.start_error(code)
        if code < 0 and container.main is None:
            error = "the engine did not start the container in time" if self.stopping == "start_hangs" else ""
        elif container.is_alive() or (code < 0 and self.stopping is None):
            error = error or "the engine's client ended without the container's exit code"
        elif code - 128 == (signal.SIGKILL if container.was_killed else self.stop_signal) != 0:
            code = 128 - code  # engines report a signal as 128 + N, which is certain only for the one that was sent
        if error:
            return self._note_exit(code, left=[], engine_error=_shortened(error))
        return self._note_exit(code, left=[])

    def stop_leftovers(self, alive: list[tree.ProcessStat], *, is_stopping: bool) -> float | None:
        """Stop the container if it outlives its client. The engine's helpers are not signalled, as they clean up."""
        if not self.stop_signal:
            self._signal(self._shared.attempt.stop_signal)
        return LEFTOVER_GRACE_SECONDS_MAX

    def close(self) -> None:
        self._close_exit_fd()
        super().close()

    def _close_exit_fd(self) -> None:
        if self.exit_fd >= 0:
            self._shared.epoll.unregister(self.exit_fd)
            os.close(self.exit_fd)
            self.exit_fd = -1


def _shortened(error: str) -> str:
    half = MESSAGE_CHARACTERS_MAX // 2  # engines put the cause at the end
    return f"{error[: half - 80]}…{error[-half - 79 :]}" if len(error) > MESSAGE_CHARACTERS_MAX else error
