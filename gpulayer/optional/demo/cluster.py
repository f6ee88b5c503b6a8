"""Run the demo's three daemons, and remove their processes and files afterwards, also after Ctrl-C."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

from gpulayer.cli.render import print_now
from gpulayer.client.internal import connect_as_account
from gpulayer.model.errors import GpulayerError
from gpulayer.runtime.accelerators.host_root import ROOT_VARIABLE

NODES = 3
# Generous, so that the demo also works on a busy laptop.
READY_SECONDS_MAX = 60.0
WAIT_SECONDS_MAX = 60.0
LEAVE_SECONDS_MAX = 15.0
# The environment variable by which the demo recognizes its daemons, gateways and replicas.
_MARK = "DEMO_OF_GPULAYER"


def wait_for[T](what: Callable[[], T], description: str) -> T:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not (found := what()):
        if time.monotonic() > deadline:
            raise GpulayerError(
                f"timed out after {WAIT_SECONDS_MAX:g}s waiting for {description}", hint="report this as a bug"
            )
        time.sleep(0.02)
    return found


@contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second one must not interrupt the cleanup
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def removed_afterwards(directory: Path) -> Iterator[Path]:
    """Remove the directory after the block. After a failure, keep the daemons' logs."""
    keeps_logs = False
    try:
        yield directory
    except Exception:
        keeps_logs = True
        raise
    finally:
        for entry in directory.iterdir():
            if entry.is_dir():
                shutil.rmtree(entry, ignore_errors=True)
            elif not keeps_logs or entry.suffix != ".log":
                entry.unlink(missing_ok=True)
        with suppress(OSError):
            directory.rmdir()
        if keeps_logs and directory.exists():
            print_now(f"the daemons' logs are in {directory}")


def _is_inherited(variable: str) -> bool:
    """The settings of the host's own daemon stay out of the demo, except those that say what it may touch."""
    if variable in ("GPULAYER_CONTAINER_ENGINE", ROOT_VARIABLE):
        return True
    return not variable.startswith("GPULAYER_") and not variable.endswith("_VISIBLE_DEVICES")


class Node:
    """One daemon of the demo."""

    def __init__(self, directory: Path, name: str, tables: str, *up_options: str, token: str = "") -> None:
        self.name = name
        self.data_dir = directory / name
        self.log = directory / f"{name}.log"
        # This file also keeps the host's own configuration out of the demo.
        config = directory / f"{name}.toml"
        mark = json.dumps(str(directory), ensure_ascii=False)
        config.write_text(f"[env]\n{_MARK} = {mark}\n{tables.format(node=name)}", encoding="utf-8")
        arguments = ("up", "--data-dir", str(self.data_dir), "--config", str(config), "--name", name)
        ports = ("--api-port", "0", "--peer-port", "0", "--gateway-port", "0")
        self._command = [sys.executable, "-m", "gpulayer", *arguments, *ports, *up_options]
        self._environment = {key: value for key, value in os.environ.items() if _is_inherited(key)}
        self._environment[_MARK] = str(directory)
        if token:
            self._environment["GPULAYER_JOIN_TOKEN"] = token
        self.client = connect_as_account(str(self.data_dir))
        self.start()

    def start(self) -> None:
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
                cwd="/",
                # A separate session keeps Ctrl-C from reaching the daemon, which is asked to leave instead.
                start_new_session=True,
            )

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not self.client.ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                last = self.log.read_text(errors="replace").strip().splitlines()[-5:]
                how = (
                    "did not respond" if self.process.poll() is None else f"exited with code {self.process.returncode}"
                )
                output = " | ".join(last) or "its log is empty"
                raise GpulayerError(f"the daemon of {self.name} {how}: {output}", hint="report this as a bug")
            time.sleep(0.02)

    def leave(self) -> None:
        for _ in self.client.leave(stop_all=True, abandon_files=True):
            pass
        try:
            code = self.process.wait(LEAVE_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            raise GpulayerError(
                f"{self.name} left the cluster, but its daemon did not exit", hint="report this as a bug"
            ) from None
        if code != 0:
            raise GpulayerError(f"the daemon of {self.name} exited with code {code}", hint="report this as a bug")

    def end(self) -> None:
        """Ask the daemon to leave, and kill it after a timeout. Used after a failure or Ctrl-C."""
        if self.process.poll() is None:
            leaving = threading.Thread(target=self._leave_quietly, daemon=True)
            leaving.start()
            leaving.join(LEAVE_SECONDS_MAX)
            try:
                self.process.wait(2.0)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait(5.0)

    def _leave_quietly(self) -> None:
        try:
            for _ in self.client.leave(stop_all=True, abandon_files=True):
                pass
        except GpulayerError:
            pass


class Cluster:
    """Three daemons. Leaving the block ends them and everything that they started."""

    def __init__(self, directory: Path, begun: float, tables: str = "") -> None:
        """`tables` are added to each node's configuration, with the node's name in place of `{node}`."""
        self._tables = tables
        self.directory = directory
        self.nodes: list[Node] = []
        self._begun = begun

    def __enter__(self) -> Cluster:
        try:
            self._start()
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        self._end()

    def _start(self) -> None:
        self.nodes.append(first := Node(self.directory, "n1", self._tables))
        first.wait_until_ready()
        self.report("n1 is running: gpulayer up")
        made = first.client.create_join_token(uses=NODES - 1, advertise="127.0.0.1")
        self.report(f"n1 creates a token for {NODES - 1} more nodes: gpulayer token create --join --uses {NODES - 1}")
        for number in range(2, NODES + 1):
            join = ("--join", made["seed"])
            self.nodes.append(Node(self.directory, f"n{number}", self._tables, *join, token=made["token"]))
        for node in self.nodes[1:]:
            node.wait_until_ready()
        for node in self.nodes:
            wait_for(
                lambda node=node: [each["state"] for each in node.client.nodes()] == ["alive"] * NODES,  # type: ignore[misc]
                f"{node.name} to see all {NODES}",
            )

    def report(self, text: str) -> None:
        print_now(f"{time.monotonic() - self._begun:6.2f}s  {text}")

    def leave(self) -> None:
        """Let all nodes leave, the first one last."""
        for node in reversed(self.nodes):
            node.leave()
        # A released shim needs a moment to exit.
        wait_for(lambda: not _processes_of(self.directory), "the last process to end")

    def _end(self) -> None:
        """End the daemons, then kill any remaining process that they have started."""
        for node in reversed(self.nodes):
            node.end()
        kill_processes(self.directory)


def kill_processes(directory: Path) -> None:
    """Kill every process that the demo in this directory has started, and wait for them to end."""

    def none_is_left() -> bool:
        for pid in (found := _processes_of(directory)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not found

    wait_for(none_is_left, "the last process to end")


def _processes_of(directory: Path) -> list[int]:
    """Return the demo's processes. A user's shell or command that merely uses the directory is not one of them."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it belongs to another user, or has ended
            is_marked = os.fsencode(f"{_MARK}={directory}") in (process / "environ").read_bytes().split(b"\0")
            if (is_marked and not _is_podmans_pause(process)) or _is_shim_of(directory, process):
                found.append(int(process.name))
    return found


def _is_podmans_pause(process: Path) -> bool:
    """The first call of a rootless podman leaves this process, which all of the user's containers then share."""
    is_catatonit = (process / "cmdline").read_bytes().endswith(b"catatonit\0-P\0")
    return is_catatonit or (process / "comm").read_bytes() == b"podman pause\n"


def _is_shim_of(directory: Path, process: Path) -> bool:
    """A shim inherits no environment, but keeps files of its sandbox open."""
    return b"gpulayer/shim/__main__.py\0" in (process / "cmdline").read_bytes() and any(
        Path(os.path.realpath(descriptor)).is_relative_to(directory) for descriptor in (process / "fd").iterdir()
    )
