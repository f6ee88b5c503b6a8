"""Run a step's tasks on one node, in a process that the runner has forked for it.

A *step* is one `srun` in a Slurm script, and a *task* is one of the processes that it starts. The *runner* is the job's
own process on each node. For example, `srun -N2 python train.py` makes both runners fork a `NodeStep`. Each gets the
launch from srun over its *link* (link.py), starts its task, and relays input, output and signals until that has ended.
If the nodes share no directory, it also takes srun's changed files first, and offers its own at the end (workdir.py).

step_server.py forks the process, and keeps a *control* socket to it. Over that socket the runner passes each connection
from srun, and its *orders*: a signal for the tasks, or the notice that the whole job is stopping.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import Any

from gpulayer.runners.slurm_job import job, outputs, sockets, stopping, submitit_task, task_environment, tasks, workdir
from gpulayer.runners.slurm_job.link import Kind, Link
from gpulayer.runners.slurm_job.wires import Gone, Wire

# The runner's orders are one byte each. Any other value is a signal for the tasks.
CONNECTION, JOB_STOPS = 0, 255
POLL_SECONDS = 0.1
# A background process that keeps a task's pipe open must not keep the step alive.
DRAIN_SECONDS = 1.0
# When the job stops, srun's node may be lost. The tasks' last output is offered for this long.
DELIVERY_SECONDS_MAX = 5.0
_NEVER = float("inf")
_NOT_FOUND = 127


class _IncomingLink(Link):
    """Gets its connections from the runner. The runner closes `control` when srun has died."""

    def __init__(self, control: socket.socket, on_order: Callable[[int], None]) -> None:
        super().__init__()
        self.give_up_at = _NEVER
        self._control = control
        self._on_order = on_order

    def poll(self, others: Mapping[int, int] = {}, seconds: float = 1.0) -> set[int]:
        if time.monotonic() >= self.give_up_at:
            raise Gone
        ready = super().poll({**others, self._control.fileno(): select.POLLIN}, seconds)
        if self._control.fileno() in ready:
            order, connection = sockets.receive_with_socket(self._control)
            if connection is not None:
                self.attach(Wire(connection))
            elif order:
                self._on_order(order[0])
            else:
                raise Gone
        return ready


class NodeStep:
    def __init__(self, control: socket.socket, *, spares_children: bool) -> None:
        self._control = control
        self._spares_children = spares_children
        self._link = _IncomingLink(control, self._take_order)
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._sessions: list[int] = []
        """The pids of the started tasks, each of which leads a Unix session."""
        self._outputs: list[tasks.Output] = []
        self._inputs: dict[int, bytes] = {}
        """The tasks' pipes, each with what is still to be written."""
        self._owes_input_receipt = False
        self._stop: stopping.TaskStop | None = None
        self._kill_at = _NEVER
        self._job_stops = False

    def run(self) -> None:
        try:
            self._serve()
        except BaseException as error:
            stopping.kill_tasks(self._sessions)
            if not isinstance(error, Gone):
                raise
        self._link.disconnect("")
        self._control.close()
        self._log_leftovers()

    def _serve(self) -> None:
        link = self._link
        launch = link.expect_json(Kind.LAUNCH)
        tree = workdir.Tree(job.home()) if launch["copies"] else None
        if tree is not None:
            workdir.take_changes(link, tree)
        link.expect(Kind.START)
        if self._job_stops:
            raise Gone
        self._start_tasks(launch)
        self._relay()
        self._sessions = []  # what the tasks have left lives until the job ends
        offers_files = tree is not None and not self._job_stops
        link.send_json(Kind.ENDED, offers_files)
        if self._job_stops:
            link.give_up_at = time.monotonic() + DELIVERY_SECONDS_MAX
        if tree is not None and offers_files:
            workdir.offer_changes(link, tree)
        while not link.is_delivered:
            link.poll()

    # --- starting ---------------------------------------------------------------------------------------------------

    def _start_tasks(self, launch: dict[str, Any]) -> None:
        move = task_environment.mover(launch["places"], task_environment.places(job.ENV))
        shared = task_environment.with_changes(job.ENV, launch["changes"], move)
        shared.update(launch["variables"])
        where = tasks.Surroundings(move(launch["directory"]), move(launch["path"]), launch["umask"], launch["limits"])
        patterns = {name: move(pattern) for name, pattern in launch["files"].items()}
        truncated: set[str] = set()
        for local, (number, gpus) in enumerate(launch["tasks"]):
            env = {**shared, **task_environment.gpu_variables(job.ENV, shared, gpus)}
            env.update(SLURM_PROCID=str(number), SLURM_LOCALID=str(local))
            command = submitit_task.adapted([move(word) for word in launch["command"]])
            if launch["hosts_rendezvous"] and local == 0:
                command = task_environment.host_rendezvous(command, env)
            paths = {name: os.path.join(where.directory, outputs.path_of(each, env)) for name, each in patterns.items()}
            try:
                with ExitStack() as childs_ends:
                    streams = [self._open_input(launch, number, paths, childs_ends)]
                    for name, kind in (("output", Kind.STDOUT), ("error", Kind.STDERR)):
                        if name in paths:
                            truncates = launch["truncates"] and paths[name] not in truncated
                            streams.append(outputs.open_output(paths[name], truncates=truncates))
                            truncated.add(paths[name])
                        else:
                            streams.append(self._open_pipe(launch, number, kind))
                        childs_ends.callback(os.close, streams[-1])
                    self._running[number] = tasks.start(command, env, streams, where)
                self._sessions.append(self._running[number].pid)
            except OSError as error:
                node = job.node_names()[job.node_rank()]
                self._link.send(Kind.STDERR, os.fsencode(f"srun: error: {node}: {error.filename}: {error.strerror}\n"))
                self._link.send_json(Kind.EXITED, [number, _NOT_FOUND if isinstance(error, FileNotFoundError) else 1])

    def _open_input(self, launch: dict[str, Any], number: int, paths: dict[str, str], childs_ends: ExitStack) -> int:
        if "input" not in paths and number in launch["readers"]:
            descriptor, own_end = os.pipe()
            os.set_blocking(own_end, False)
            self._inputs[own_end] = b""
        else:
            # Without O_NONBLOCK, opening a pipe whose writer has finished would wait for another.
            descriptor = os.open(paths.get("input", os.devnull), os.O_RDONLY | os.O_NONBLOCK)
            os.set_blocking(descriptor, True)
        childs_ends.callback(os.close, descriptor)
        return descriptor

    def _open_pipe(self, launch: dict[str, Any], number: int, kind: Kind) -> int:
        own_end, descriptor = os.pipe()
        label = b"%*d: " % (launch["label_width"], number) if launch["label_width"] else b""
        self._outputs.append(tasks.Output(own_end, kind, label, is_buffered=launch["is_buffered"]))
        return descriptor

    # --- running ----------------------------------------------------------------------------------------------------

    def _relay(self) -> None:
        """Pass on input, output and signals until the tasks have ended."""
        woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        drain_until = _NEVER
        while True:
            self._take_messages()
            self._write_inputs()
            self._report_exits()
            if time.monotonic() >= self._kill_at and not self._job_stops:  # the job's stop grace may be longer
                stopping.kill_tasks(self._sessions)
            pipes = [each for each in self._outputs if each.is_open]
            have_tasks_ended = not self._running and not (self._stop and self._stop.is_waiting())
            if have_tasks_ended:
                drain_until = min(drain_until, time.monotonic() + DRAIN_SECONDS)
                if not pipes or time.monotonic() >= drain_until:
                    break
            self._wait_and_send_output(pipes, woken)
        for each in pipes:
            self._link.send(each.kind, each.read(is_last=True))

    def _wait_and_send_output(self, pipes: list[tasks.Output], woken: int) -> None:
        """Wait for output, for room in a task's input, for srun, or for the signal that makes `woken` readable."""
        watched = {pipe: select.POLLOUT for pipe, left in self._inputs.items() if left}
        if self._link.has_room:  # otherwise the tasks block, as they would on any slow reader
            watched.update((each.pipe, select.POLLIN) for each in pipes)
        is_ending = self._stop is not None or not self._running
        ready = self._link.poll({**watched, woken: select.POLLIN}, POLL_SECONDS if is_ending else 60.0)
        if woken in ready:
            os.read(woken, 65536)
        for each in pipes:
            if each.pipe in ready and (data := each.read()):
                self._link.send(each.kind, data)

    def _take_messages(self) -> None:
        while message := self._link.take():
            kind, payload = message
            if kind == Kind.SIGNAL and json.loads(payload) == signal.SIGTERM:
                self._terminate()
            elif kind == Kind.SIGNAL:
                self._signal(json.loads(payload))
            elif payload:
                self._inputs = dict.fromkeys(self._inputs, payload)
                self._owes_input_receipt = True
            else:
                while self._inputs:
                    os.close(self._inputs.popitem()[0])

    def _write_inputs(self) -> None:
        for pipe, left in list(self._inputs.items()):
            try:
                self._inputs[pipe] = left[os.write(pipe, left) :] if left else left
            except BlockingIOError:
                pass
            except BrokenPipeError:
                del self._inputs[pipe]
                os.close(pipe)
        if self._owes_input_receipt and not any(self._inputs.values()):
            self._owes_input_receipt = False
            self._link.send_json(Kind.STDIN_TAKEN, bool(self._inputs))

    def _report_exits(self) -> None:
        for number, task in list(self._running.items()):
            if task.poll() is not None:
                del self._running[number]
                self._link.send_json(Kind.EXITED, [number, task.returncode])

    def _take_order(self, order: int) -> None:
        if order != JOB_STOPS:
            self._signal(order)
            return
        self._job_stops = True
        if self._sessions:
            self._terminate()
        else:
            self._link.give_up_at = min(self._link.give_up_at, time.monotonic() + DELIVERY_SECONDS_MAX)

    def _signal(self, number: int) -> None:
        stopping.send([task.pid for task in self._running.values()], number)

    def _terminate(self) -> None:
        """A stop arrives both from srun and from the runner. A second signal could interrupt a checkpoint."""
        if self._stop is None:
            self._stop = stopping.TaskStop(self._sessions, spares_children=self._spares_children)
            self._kill_at = time.monotonic() + stopping.KILL_WAIT_SECONDS

    def _log_leftovers(self) -> None:
        """Copy the output of the tasks' background processes to this node's log, so that no broken pipe ends them."""
        os.setsid()  # a stop of the job does not wait for this
        while pipes := {each.pipe: each for each in self._outputs if each.is_open}:
            poller = select.poll()
            for pipe in pipes:
                poller.register(pipe, select.POLLIN)
            for pipe, _ in poller.poll():
                with suppress(OSError):
                    outputs.write_all(1 if pipes[pipe].kind == Kind.STDOUT else 2, pipes[pipe].read())
