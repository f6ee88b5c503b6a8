"""srun: place a step, start it on its nodes, and relay until it has ended. Each node has a thread."""

from __future__ import annotations

import json
import os
import queue
import resource
import signal
import socket
import stat
import threading
import time
from collections.abc import Mapping
from contextlib import suppress

from gpulayer.runners.slurm_job import hostlist, job, layout, outputs, sockets, step_options, task_environment, workdir
from gpulayer.runners.slurm_job.errors import CommandError, Unsupported
from gpulayer.runners.slurm_job.job import ENV
from gpulayer.runners.slurm_job.launch import Launch
from gpulayer.runners.slurm_job.link import Kind, OutgoingLink
from gpulayer.runners.slurm_job.wires import Gone

INPUT_BYTES = 2**16
_TERMINATING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_FORWARDED = (signal.SIGUSR1, signal.SIGUSR2)
_NEVER = float("inf")
# The variables that srun reads as options.
_DEFAULTS = {
    "SLURM_KILL_BAD_EXIT": "kill-on-bad-exit",
    "SLURM_WAIT": "wait",
    "SLURM_DISTRIBUTION": "distribution",
    "SLURM_GPU_BIND": "gpu-bind",
}
_DEFAULT_FLAGS = {"SLURM_OVERLAP": "overlap", "SLURM_EXACT": "exact", "SLURM_LABELIO": "label"}


def srun(arguments: list[str]) -> int:
    # A closed standard stream would otherwise become the first socket.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)
    options, command = step_options.parse(arguments)
    options = _with_defaults(options)
    request = _request(options)
    if options.get("mpi", "none") != "none" and sum(request.counts) > 1:
        raise Unsupported("gpulayer has no MPI launcher; remove --mpi if the program does not use MPI")
    if job.runs_on_every_node() and command[0] == "hostname" and request.counts == [1]:
        # Every node needs the answer: it is how scripts find the first node's address.
        print(job.node_names()[request.required[0]])
        return 0
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    for each in _FORWARDED:
        signal.signal(each, signal.SIG_IGN)
    with sockets.connect(job.step_socket()) as lease:
        code = _Step(options, _wait_for_place(lease, options, command, request)).run()
        with suppress(OSError):
            lease.sendall(b".")
    return code


def _with_defaults(given: Mapping[str, str]) -> dict[str, str]:
    options = {name: "" for variable, name in _DEFAULT_FLAGS.items() if ENV.get(variable, "0") != "0"}
    for variable, name in _DEFAULTS.items():
        if ENV.get(variable) and name not in given:
            step_options.check(name, ENV[variable])
            options[name] = ENV[variable]
    options.update(given)
    if "nodefile" in options:
        options["nodelist"] = os.path.abspath(options["nodefile"])
    for name in ("nodelist", "exclude"):
        if "/" in options.get(name, ""):
            with open(options[name]) as file:
                options[name] = file.read()
        if name in options and job.is_gang():
            options[name] = ",".join(_as_addresses(hostlist.expand(options[name])))
    return options


def _as_addresses(names: list[str]) -> list[str]:
    """A script may also call its nodes what the cluster calls them."""
    if set(names) <= set(job.node_names()) or "GPULAYER_JOB_SOCKET" not in ENV:
        return names
    from gpulayer.runners.slurm_job import daemon  # slow to import

    addresses = {each["name"]: each["address"] for each in daemon.request("GET", "/v1/nodes")}
    return [addresses.get(name, name) for name in names]


def _request(options: Mapping[str, str]) -> layout.Request:
    # bash does not export the number of tasks (wrappers.py). SLURM_NPROCS is its older name.
    env = {"SLURM_NTASKS": ENV.get("SLURM_NPROCS", ""), **ENV}
    try:
        return layout.request_of(
            options, env, layout.Allocation(*job.resources()), may_float=not job.runs_on_every_node()
        )
    except ValueError as error:
        raise CommandError(f"a SLURM_ variable is not a number: {error}") from None


def _wait_for_place(
    lease: socket.socket, options: Mapping[str, str], command: list[str], request: layout.Request
) -> Launch:
    lease.sendall(json.dumps({"op": "lease", "pid": os.getpid(), "request": request}).encode() + b"\n")
    with lease.makefile("rb") as lines:
        for line in lines:
            reply = json.loads(line)
            if "placement" in reply:
                placement = layout.Placement(*reply["placement"])
                ENV.update(task_environment.removed_facts(reply["environment"], ENV))
                return Launch(options, command, reply["step"], request, placement, reply["environment"])
            if "quiet" not in options:
                _say("the step waits for CPUs or GPUs that other steps hold")
    raise CommandError("the job is ending")


def _say(text: str) -> None:
    with suppress(OSError):
        outputs.write_all(2, os.fsencode(f"srun: {text}\n"))


def _limit_seconds(text: str) -> float:
    """Parse --time. Slurm rounds it up to minutes."""
    if not text[:1].isdecimal():
        return _NEVER
    days, _, clock = text.rpartition("-")
    parts = [int(each) for each in clock.split(":")]
    units = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    seconds = int(days or 0) * 86400 + sum(part * units[place] for place, part in enumerate(parts))
    return -(-seconds // 60) * 60 or _NEVER


class _Node:
    def __init__(self, rank: int, launch: Launch, *, copies: bool) -> None:
        self.name = job.node_names()[rank]
        self.copies = copies
        self.replica = f"{ENV['GPULAYER_JOB_ID']}.{rank}"
        self.reads = any(each in launch.readers for each in launch.tasks_on(rank))
        self.input_receipts: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self.link = OutgoingLink(rank, {"op": "step", "id": job.step_id(launch.step)})
        self.link.send_json(Kind.LAUNCH, launch.for_node(rank, copies=copies))


class _Step:
    def __init__(self, options: Mapping[str, str], launch: Launch) -> None:
        self._options = options
        self._launch = launch
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        own = job.node_rank()
        ranks = [rank for rank in launch.ranks if rank == own or not job.runs_on_every_node()]
        copies = job.copies_workdir() and own == 0
        self._nodes = [_Node(rank, launch, copies=copies and rank != own) for rank in ranks]
        self._workdir = None
        if copies:
            self._workdir = workdir.FirstNode(workdir.Tree(job.home()), has_other_nodes=ranks != [own])
        self._targets: dict[Kind, int] = {}
        self._writing = threading.Lock()
        self._events: queue.SimpleQueue[tuple[str, object]] = queue.SimpleQueue()
        """From the threads and the signal handlers. Only the main thread decides."""
        self._may_start = threading.Event()
        self._may_collect = threading.Event()
        self._is_terminating = False
        self._code = 0

    def run(self) -> int:
        if not self._nodes:
            return 0
        self._targets = self._open_targets()
        for each in (*_TERMINATING, *_FORWARDED):
            signal.signal(each, lambda number, _: self._events.put(("signal", number)))
        # Signals must reach the main thread, which waits for events.
        signal.pthread_sigmask(signal.SIG_BLOCK, (*_TERMINATING, *_FORWARDED))
        for node in self._nodes:
            threading.Thread(target=self._drive, args=(node,), daemon=True).start()
        if self._launch.readers:
            threading.Thread(target=self._pass_input, daemon=True).start()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (*_TERMINATING, *_FORWARDED))

        self._await_all("ready")
        for node in self._nodes:
            node.link.send(Kind.START)
        self._may_start.set()
        self._await_all("ended", _limit_seconds(self._options.get("time", "")))
        self._may_collect.set()
        self._await_all("closed")
        if self._workdir is not None:
            self._workdir.mark_end()
        return self._code

    def _open_targets(self) -> dict[Kind, int]:
        """Open the files that all tasks share. Each node opens those of single tasks."""
        launch = self._launch
        targets = {Kind.STDOUT: 1, Kind.STDERR: 2}
        env = {**ENV, **launch.variables(launch.ranks[0])}
        for name, kind in (("output", Kind.STDOUT), ("error", Kind.STDERR)):
            if name in launch.patterns and not outputs.is_for_each_task(launch.patterns[name]):
                path = os.path.join(launch.directory, outputs.path_of(launch.patterns[name], env))
                is_scripts_own = path in ENV.get("GL_SLURM_OUTPUTS", "").split("\n")
                targets[kind] = outputs.open_output(path, truncates=launch.truncates and not is_scripts_own)
        return targets

    # --- the main thread ----------------------------------------------------------------------------------------------

    def _await_all(self, stage: str, limit_seconds: float = _NEVER) -> None:
        """Handle events until every node has reached a stage."""
        left = len(self._nodes)
        terminate_at = time.monotonic() + limit_seconds
        reason = "it has reached its time limit"
        while left:
            try:
                wait = None if terminate_at == _NEVER else max(0.0, terminate_at - time.monotonic())
                event, value = self._events.get(timeout=wait)
            except queue.Empty:
                self._terminate(reason)
                terminate_at = _NEVER
                continue
            if event == stage:
                left -= 1
            elif isinstance(value, BaseException):
                raise value
            elif event == "signal" and isinstance(value, int):
                self._take_signal(value)
            elif event == "incomplete":
                _say(f"error: {value}")
                self._code = self._code or 1
            elif event == "exited" and isinstance(value, int):
                self._take_exit(value)
                grace = int(self._options.get("wait", 0))
                if grace and time.monotonic() + grace < terminate_at:
                    terminate_at = time.monotonic() + grace
                    reason = f"its first task exited {grace}s ago"

    def _take_signal(self, number: int) -> None:
        if number in _FORWARDED:
            if self._may_start.is_set():
                self._send_signal(number)
        elif self._may_start.is_set():
            self._terminate("")
        else:
            raise SystemExit(128 + number)  # the runner cancels the step

    def _take_exit(self, status: int) -> None:
        code = status if status >= 0 else 128 - status
        kills = self._options.get("kill-on-bad-exit", "0") != "0"
        # The tasks that are killed for another's failure do not hide its code.
        self._code = self._code if kills and self._code else max(self._code, code)
        if kills and code:
            self._terminate("")

    def _terminate(self, reason: str) -> None:
        if not self._is_terminating:
            self._is_terminating = True
            if reason:
                _say(f"stopping step {self._launch.step}, because {reason}")
            self._send_signal(signal.SIGTERM)

    def _send_signal(self, number: int) -> None:
        for node in self._nodes:
            node.link.send_json(Kind.SIGNAL, number)

    # --- the other threads --------------------------------------------------------------------------------------------

    def _drive(self, node: _Node) -> None:
        try:
            self._prepare(node)
            self._events.put(("ready", None))
            self._may_start.wait()
            offers_files = self._relay(node)
            self._events.put(("ended", None))
            if not offers_files:
                node.link.close()
            self._may_collect.wait()
            if offers_files and self._workdir is not None:
                self._collect(node, self._workdir)
            self._events.put(("closed", None))
        except Exception as error:  # noqa: BLE001
            self._events.put(("failed", error))

    def _prepare(self, node: _Node) -> None:
        try:
            if node.copies and self._workdir is not None:
                for each in self._workdir.distribute(node.link, node.name):
                    _say(f"warning: {each}")
        except Gone:
            raise CommandError(f"the job has ended on {node.name}") from None

    def _collect(self, node: _Node, first_node: workdir.FirstNode) -> None:
        try:
            for each in first_node.collect(node.link, node.name, node.replica):
                _say(f"warning: {each}")
        except CommandError as error:
            self._events.put(("incomplete", str(error)))
        except Gone:  # the job is being stopped
            return
        node.link.close()

    def _relay(self, node: _Node) -> bool:
        """Return whether the node has files to offer."""
        try:
            while (message := node.link.receive())[0] != Kind.ENDED:
                kind, payload = message
                if kind == Kind.EXITED:
                    self._report_exit(node, *json.loads(payload))
                elif kind == Kind.STDIN_TAKEN:
                    node.input_receipts.put(json.loads(payload))
                else:
                    self._write(kind, payload)
            return bool(json.loads(message[1]))
        except Gone:
            _say(f"error: {node.name}: the step was lost there")
            self._events.put(("exited", -signal.SIGKILL))
            return False
        finally:
            node.input_receipts.put(False)

    def _report_exit(self, node: _Node, task: int, status: int) -> None:
        # A stop is no news.
        if status not in (0, -signal.SIGTERM) and "quiet" not in self._options:
            how = f"Exited with exit code {status}" if status > 0 else signal.strsignal(-status)
            _say(f"error: {node.name}: task {task}: {how}")
        self._events.put(("exited", status))

    def _write(self, kind: Kind, data: bytes) -> None:
        with self._writing:
            try:
                outputs.write_all(self._targets[kind], data)
            except OSError as error:
                self._targets[kind] = os.open(os.devnull, os.O_WRONLY)
                # As in Slurm, the tasks go on, also after `srun … | head`.
                if not isinstance(error, BrokenPipeError):
                    self._events.put(("incomplete", f"the output cannot be written: {error.strerror}"))

    def _pass_input(self) -> None:
        """Send the input to the tasks, one part at a time."""
        nodes = [node for node in self._nodes if node.reads]
        self._may_start.wait()
        # A file is read without moving its offset, which a `while read` loop around srun shares.
        offset = os.lseek(0, 0, os.SEEK_CUR) if stat.S_ISREG(os.fstat(0).st_mode) else None
        while nodes:
            data = b""
            with suppress(OSError):
                data = os.read(0, INPUT_BYTES) if offset is None else os.pread(0, INPUT_BYTES, offset)
            offset = None if offset is None else offset + len(data)
            for node in nodes:
                node.link.send(Kind.STDIN, data)
            nodes = [node for node in nodes if data and node.input_receipts.get()]
