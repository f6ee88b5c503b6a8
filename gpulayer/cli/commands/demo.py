"""gpulayer demo: run a three-node cluster on this host and show its recovery from three failures.

The nodes join with a token and run an HTTP service, which gets constant load through one URL. The demo kills a replica,
then a node's daemon, then the leader. It leaves no process behind, even after Ctrl-C, and keeps the daemons' logs only
after a failure.
"""

from __future__ import annotations

import gc
import http.client
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import TypeVar
from urllib.parse import urlsplit

from gpulayer.cli.render import say_now
from gpulayer.client.calls import Document
from gpulayer.client.requests import batch, service
from gpulayer.client.sync import Job, connect
from gpulayer.client.waits import is_all_ready
from gpulayer.model.errors import GpulayerError, WaitTimeout
from gpulayer.model.units import format_duration

T = TypeVar("T")

NODES = 3
# Generous, so that the demo also works on a busy laptop.
READY_SECONDS_MAX = 60.0
NOTICE_SECONDS_MAX = 60.0
RESTART_SECONDS_MAX = 60.0
CANCEL_SECONDS_MAX = 60.0
LEAVE_SECONDS_MAX = 15.0
# Enough to detect a gap of 0.1 s.
REQUESTS_PER_SECOND = 50
REQUEST_SECONDS_MAX = 2.0
CALM_SECONDS = 1.0
"""How long requests are counted between two failures."""

_SERVER = '''\
"""The demo's service: responds with its replica index and pid."""
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"replica {os.environ['GPULAYER_REPLICA']} pid {os.getpid()}\\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *args):
        pass

address = (os.environ["HOST"], int(os.environ["PORT"]))
print(f"serving on port {address[1]}", flush=True)
ThreadingHTTPServer(address, Handler).serve_forever()
'''


def demo() -> None:
    """Run a three-node demo cluster on this host, and watch it recover from failures.

    It kills a replica, a daemon and the leader while a service handles requests, and then cleans up.
    """
    gc.enable()
    begun = time.monotonic()
    with _sigterm_as_interrupt(), _temporary_directory() as directory, _Cluster(directory, begun) as cluster:
        _show(cluster)
        cluster.leave()
    say_now(f"cleaned up; {format_duration(round(time.monotonic() - begun, 1))} in total")


def _show(cluster: _Cluster) -> None:
    tell, client = cluster.tell, cluster.nodes[-1].client
    names = ", ".join(node.name for node in cluster.nodes)
    tell(f"{names} form a cluster, with their data in {cluster.directory}")
    script = cluster.directory / "serve.py"
    script.write_text(_SERVER)
    options = "--service --name demo --replicas 2 --expose --public"
    tell(f"on {cluster.nodes[-1].name}: gpulayer submit {options} -- python {script.name}")
    job = client.submit(service([sys.executable, str(script)], name="demo", replicas=2, expose=True, public=True))
    job.endpoints(wait=READY_SECONDS_MAX)
    doomed, asked = _parts(cluster, job)
    job = asked.client.job(job.id)
    before = _when_ready(job)
    for replica in before:
        tell(
            f"replica {replica['index']} is ready at {replica['endpoint']} on {replica['node']} (pid {replica['pid']})"
        )
    url = job.url()
    tell(f"sending {REQUESTS_PER_SECOND} requests per second to {url}, the gateway of {asked.name}")
    with _Traffic(url) as traffic:
        time.sleep(CALM_SECONDS)
        first = _kill_replica(cluster, job, before[0], traffic)
        time.sleep(CALM_SECONDS)
        _kill_daemon(cluster, job, doomed, asked, traffic)
        _kill_leader(cluster)
        time.sleep(CALM_SECONDS)
    cause = " (the killed replica was serving them)" if traffic.failed else ""
    tell(f"requests: {traffic.answered} succeeded, {traffic.failed} failed{cause}")
    after = _when_ready(job)
    if after[1]["pid"] != before[1]["pid"] or after[0]["pid"] != first["pid"]:
        raise GpulayerError("a healthy replica was replaced", hint="report this as a bug")
    tell("gpulayer job logs demo.0:")
    for line in job.logs(replica=0):
        say_now(f"         {line.text if line.kind == 'output' else '--- ' + line.text}")
    if not traffic.answered:
        raise GpulayerError("no request succeeded", hint="report this as a bug")
    job.cancel(wait=CANCEL_SECONDS_MAX)
    tell("gpulayer job cancel demo: all of its processes have ended")
    for node in cluster.nodes:
        _audit(node)
    tell("gpulayer audit: 0 differences")


def _audit(node: _Node) -> None:
    """Wait until the audit is clean. A released shim needs a moment to exit."""
    deadline = time.monotonic() + LEAVE_SECONDS_MAX
    while differences := node.client.audit()["differences"]:
        if time.monotonic() > deadline:
            raise GpulayerError(f"audit of {node.name}: {differences[0]['text']}", hint="report this as a bug")


def _when_ready(job: Job) -> list[Document]:
    """Wait until the job is ready, and return its replicas."""
    for status in job.watch(READY_SECONDS_MAX):
        if is_all_ready(status):
            return list(status["replicas"])
    raise GpulayerError("the service ended before it was ready", hint="report this as a bug")


def _kill_replica(cluster: _Cluster, job: Job, victim: Document, traffic: _Traffic) -> Document:
    cluster.tell(
        f"kill -9 {victim['pid']} (replica 0); {traffic.answered} requests succeeded so far, {traffic.failed} failed"
    )
    os.kill(victim["pid"], signal.SIGKILL)
    killed_at = time.monotonic()
    after = _restarted(job, victim)
    cluster.tell(
        f"replica 0 is ready again at {after['endpoint']} (pid {after['pid']}),"
        f" {time.monotonic() - killed_at:.2f}s after the kill; restarts={after['restarts']}"
    )
    return after


def _parts(cluster: _Cluster, job: Job) -> tuple[_Node, _Node]:
    """Choose the node whose daemon is killed, which has a replica and is not the first, and the node to query."""
    hosts = {replica["node"] for replica in job.status()["replicas"]}
    doomed = next(node for node in cluster.nodes[1:] if node.name in hosts)
    return doomed, next(node for node in cluster.nodes[1:] if node is not doomed)


def _kill_daemon(cluster: _Cluster, job: Job, node: _Node, other: _Node, traffic: _Traffic) -> None:
    failed = traffic.failed
    cluster.tell(f"kill -9 {node.process.pid} (the daemon of {node.name}); its replica keeps serving")
    node.process.kill()
    node.process.wait()
    killed_at = time.monotonic()
    _wait_for(lambda: _seen_by(other, node.name)["state"] == "unsupervised", f"{other.name} to notice")
    cluster.tell(
        f"{time.monotonic() - killed_at:.2f}s after the kill, {other.name} reports {node.name} as unsupervised "
        "(its host is up, its daemon is down)"
    )
    time.sleep(CALM_SECONDS)
    cluster.tell(f"requests failed meanwhile: {traffic.failed - failed}; restarting the daemon of {node.name}")
    node.start()
    node.wait_until_ready()
    _wait_for(lambda: _seen_by(other, node.name)["state"] == "alive", f"{node.name} to be alive again")
    _wait_for(lambda: job.status()["state"] == "running", "the service to be running")
    cluster.tell(f"{node.name} is alive again and has adopted its replica, whose pid is unchanged")


def _kill_leader(cluster: _Cluster) -> None:
    """Kill the leader, and show that the next submit succeeds."""
    votes = cluster.nodes[0].client
    _wait_for(lambda: len(votes.cluster()["voters"]) == NODES, "three voters")
    name = _wait_for(lambda: votes.cluster()["leader"], "a leader")
    led = next(node for node in cluster.nodes if node.name == name)
    other = next(node for node in cluster.nodes if node is not led)
    cluster.tell(f"kill -9 {led.process.pid} (the daemon of {led.name}, the leader)")
    led.process.kill()
    led.process.wait()
    killed_at = time.monotonic()
    other.client.submit(batch(["true"], name="next"))
    taken = time.monotonic() - killed_at
    cluster.tell(
        f"failover: {taken:.2f}s after the kill, {other.name} accepted the next job; "
        f"{other.client.cluster()['leader']} is the new leader"
    )
    led.start()
    led.wait_until_ready()
    _wait_for(lambda: _seen_by(other, led.name)["state"] == "alive", f"{led.name} to be alive again")


def _seen_by(node: _Node, name: str) -> Document:
    return next(each for each in node.client.nodes() if each["name"] == name)


def _wait_for(what: Callable[[], T], told: str) -> T:
    deadline = time.monotonic() + NOTICE_SECONDS_MAX
    while not (found := what()):
        if time.monotonic() > deadline:
            raise GpulayerError(
                f"timed out after {NOTICE_SECONDS_MAX:g}s waiting for {told}", hint="report this as a bug"
            )
        time.sleep(0.02)
    return found


def _restarted(job: Job, victim: Document) -> Document:
    try:
        for status in job.watch(RESTART_SECONDS_MAX):
            replica: Document = status["replicas"][0]
            if replica["state"] == "ready" and replica["pid"] not in (None, victim["pid"]):
                return replica
    except WaitTimeout:
        pass
    raise GpulayerError(f"replica 0 was not ready again within {RESTART_SECONDS_MAX:g}s", hint="report this as a bug")


class _Traffic:
    """Sends requests to one URL without retrying, and counts the results."""

    def __init__(self, url: str) -> None:
        self.answered = 0
        self.failed = 0
        self._url = url
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traffic", daemon=True)

    def __enter__(self) -> _Traffic:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._is_over.set()
        self._thread.join(REQUEST_SECONDS_MAX * 2)

    def _run(self) -> None:
        while not self._is_over.wait(1 / REQUESTS_PER_SECOND):
            if _answers(self._url):
                self.answered += 1
            else:
                self.failed += 1


def _answers(url: str) -> bool:
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=REQUEST_SECONDS_MAX)
    try:
        connection.request("GET", parts.path)
        return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


# --- the demo cluster ---------------------------------------------------------------------------------------------


@contextmanager
def _sigterm_as_interrupt() -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _temporary_directory() -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="gpulayer-demo-"))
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
            say_now(f"the daemons' logs are in {directory}")


class _Node:
    """One daemon of the demo."""

    def __init__(self, directory: Path, name: str, *more: str, token: str = "") -> None:
        self.name = name
        self.data_dir = directory / name
        self.log = directory / f"{name}.log"
        # An empty file keeps the host's own configuration out of the demo.
        config = directory / "gpulayer.toml"
        config.touch()
        words = ("up", "--data-dir", str(self.data_dir), "--config", str(config), "--name", name)
        ports = ("--api-port", "0", "--peer-port", "0", "--gateway-port", "0")
        self._command = [sys.executable, "-m", "gpulayer", *words, *ports, *more]
        self._environment = {key: value for key, value in os.environ.items() if not key.startswith("GPULAYER_")}
        if token:
            self._environment["GPULAYER_JOIN_TOKEN"] = token
        self.client = connect(data_dir=str(self.data_dir))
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
                words = " | ".join(last) or "its log is empty"
                raise GpulayerError(f"the daemon of {self.name} {how}: {words}", hint="report this as a bug")
            time.sleep(0.02)

    def leave(self) -> None:
        for _ in self.client.leave(stop_all=True):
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
            asking = threading.Thread(target=self._leave_quietly, daemon=True)
            asking.start()
            asking.join(LEAVE_SECONDS_MAX)
            try:
                self.process.wait(2.0)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait(5.0)

    def _leave_quietly(self) -> None:
        try:
            for _ in self.client.leave(stop_all=True):
                pass
        except GpulayerError:
            pass


class _Cluster:
    """Three daemons. Leaving the block ends them and everything that they started."""

    def __init__(self, directory: Path, begun: float) -> None:
        self.directory = directory
        self.nodes: list[_Node] = []
        self._begun = begun

    def __enter__(self) -> _Cluster:
        try:
            self._start()
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        self._end()

    def _start(self) -> None:
        self.nodes.append(first := _Node(self.directory, "n1"))
        first.wait_until_ready()
        self.tell("n1 is running: gpulayer up")
        made = first.client.create_join_token(uses=NODES - 1, advertise="127.0.0.1")
        self.tell(f"n1 creates a token for {NODES - 1} more nodes: gpulayer token create --join --uses {NODES - 1}")
        for number in range(2, NODES + 1):
            self.nodes.append(_Node(self.directory, f"n{number}", "--join", made["seed"], token=made["token"]))
        for node in self.nodes[1:]:
            node.wait_until_ready()
        for node in self.nodes:
            _wait_for(
                lambda node=node: [each["state"] for each in node.client.nodes()] == ["alive"] * NODES,  # type: ignore[misc]
                f"{node.name} to see all {NODES}",
            )

    def tell(self, text: str) -> None:
        say_now(f"{time.monotonic() - self._begun:6.2f}s  {text}")

    def leave(self) -> None:
        """Let all nodes leave, the first one last."""
        for node in reversed(self.nodes):
            node.leave()
        # A released shim needs a moment to exit.
        _wait_for(lambda: not _processes_under(self.directory), "the last process to end")

    def _end(self) -> None:
        """End the daemons, then kill any remaining process that was started from the demo's directory."""
        for node in reversed(self.nodes):
            node.end()
        for pid in _processes_under(self.directory):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def _processes_under(directory: Path) -> list[int]:
    """Return the processes whose environment, command or working directory names the demo's directory."""
    mark = os.fsencode(directory)
    found = []
    for entry in os.listdir("/proc"):
        if not entry.isdecimal() or int(entry) == os.getpid():
            continue
        try:
            text = b"".join(Path(f"/proc/{entry}/{name}").read_bytes() for name in ("environ", "cmdline"))
            text += os.fsencode(os.readlink(f"/proc/{entry}/cwd"))
        except OSError:
            # It belongs to another user, or has ended.
            continue
        if mark in text:
            found.append(int(entry))
    return found
