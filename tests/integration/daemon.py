"""Run a real daemon in its own data directory, send it requests, and inspect its processes through /proc.

`end()` removes all of its processes from the host, and fails if the daemon did not stop them itself.
"""

import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gpulayer.runtime.process import cgroups
from gpulayer.shim.tree import remove_cgroup
from tests.configs import clean_environment, undisturbed

Json = dict[str, Any]

GPULAYER = tuple(shlex.split(os.environ.get("GPULAYER_TEST_COMMAND", ""))) or (sys.executable, "-m", "gpulayer")
# The timeout of every wait, generous enough for a busy machine. tests/bench measures speed.
SECONDS_MAX = 60.0
# tests/mutants shortens the waits for a state that a mutant never reaches.
WAIT_VARIABLE = "GPULAYER_TEST_WAIT_SECONDS"
WAIT_SECONDS = float(os.environ.get(WAIT_VARIABLE) or SECONDS_MAX)
LOOKS_SECONDS_MAX = 0.25
ENDED = ("succeeded", "failed", "cancelled", "lost")
# An election and a lost quorum share the code no_leader. The second wording is that of the release in tests/compat.
ELECTION = re.compile(rb"no leader at the moment|nobody leads the cluster just now")


def wait_for[T](predicate: Callable[[], T], seconds: float = WAIT_SECONDS, what: str | Callable[[], object] = "") -> T:
    """Poll `predicate` and return its first true value. On timeout, raise AssertionError with `what`."""
    begun = time.monotonic()
    while True:
        value = predicate()
        if value:
            return value
        waited = time.monotonic() - begun
        if waited > seconds:
            detail = what() if callable(what) else what
            raise AssertionError(
                f"timed out after {seconds:g} s{f': {detail}' if detail else ''}; last: {value!r:.2000}"
            )
        # Back off, because each poll costs the daemon a few milliseconds and other tests run in parallel.
        time.sleep(min(max(0.03, waited / 2), LOOKS_SECONDS_MAX))


class Answered(Exception):
    """An HTTP error response: `status`, and the body's `code`, `message` and `hint`."""

    def __init__(self, status: int, body: Json) -> None:
        super().__init__(f"{status} {body}")
        self.status = status
        self.code: str = body.get("code", "")
        self.message: str = body.get("message", "")
        self.hint: str = body.get("hint", "")


def remove_port_filter(data_dir: Path) -> None:
    """A killed daemon's table would close its ports to the services of later tests."""
    if table := re.match(rb"add table inet (\w+)", read(str(data_dir / "ports.nft"))):
        with suppress(FileNotFoundError):
            subprocess.run(["/usr/sbin/nft", "delete", "table", "inet", table[1]], capture_output=True, check=False)


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = Path(path)

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        # The whole path may exceed the kernel's limit for a socket's address.
        directory = os.open(self._path.parent, os.O_PATH)
        try:
            self.sock.connect(f"/proc/self/fd/{directory}/{self._path.name}")
        finally:
            os.close(directory)


class Daemon:
    """`gpulayer up` on `home/data`. `config` is the text of its configuration file."""

    def __init__(
        self,
        home: Path,
        *,
        config: str = "",
        api_port: int = 0,
        peer_port: int = 0,
        env: Mapping[str, str] | None = None,
        command: Iterable[str] = GPULAYER,
        name: str = "n1",
        service_ports: str = "",
    ) -> None:
        self.home = home
        self.place(home / "data")
        self.log_path = home / "daemon.log"
        self.name = name
        self.command = [*command]
        self.api_port = api_port
        self.peer_port = peer_port
        self.process: subprocess.Popen[bytes] | None = None
        self._orphaned_spawners: list[int] = []
        self.env = clean_environment() | {"GPULAYER_GATEWAY_PORT": "0"} | dict(env or {})
        home.mkdir(parents=True, exist_ok=True)
        self.config_path = home / "gpulayer.toml"
        self.config_path.write_text(undisturbed(config, service_ports))

    def place(self, data_dir: Path) -> None:
        """Use a data directory other than `home/data`. Call before start()."""
        self.data_dir = data_dir
        self.socket = data_dir / "gpulayer.sock"

    # Lifecycle

    def spawn(self, *more: str, env: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                [
                    *self.command,
                    "up",
                    *("--data-dir", str(self.data_dir)),
                    *("--config", str(self.config_path)),
                    *("--name", self.name),
                    *("--api-port", str(self.api_port), "--peer-port", str(self.peer_port)),
                    *more,
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.env | dict(env or {}),
                cwd=self.home,
                start_new_session=True,
            )
        return self.process

    def start(self, *more: str, env: Mapping[str, str] | None = None) -> Daemon:
        process = self.spawn(*more, env=env)

        def serves() -> bool:
            assert process.poll() is None, f"the daemon ended with {process.returncode}:\n{self.log_tail()}"
            return self.is_ready()

        wait_for(serves, SECONDS_MAX, what=self.log_tail)
        return self

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def is_ready(self) -> bool:
        try:
            connection = UnixConnection(self.socket, timeout=60)
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            # A removed node has started too, but may never report that it is ready.
            return response.status == 200 or b"no longer a member" in response.read()
        except OSError:
            return False

    def kill9(self) -> None:
        assert self.process is not None
        self._orphaned_spawners = list(filter(is_spawner, children(self.pid))) if self.is_running else []
        self.process.kill()
        self.process.wait(60)

    def stop(self) -> int:
        """Send SIGTERM, as systemd does, and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(SECONDS_MAX)

    def restart9(self) -> Daemon:
        self.kill9()
        return self.start()

    @contextmanager
    def files_at_rest(self) -> Iterator[None]:
        """Pause the daemon and its shims, so that files do not disappear between listing and reading."""
        with standing_still({self.pid} if self.is_running else set()), standing_still(self.shims_on_host()):
            yield

    def copy_data_dir(self, to: Path) -> Path:
        """Copy the data directory at one instant, like a disk snapshot."""
        with self.files_at_rest():
            subprocess.run(["cp", "-a", self.data_dir, to], check=True, timeout=SECONDS_MAX)
        return to

    def clone_data_dir(self, to: Path) -> Path:
        """Copy the data directory as a disk image would: its recorded inode matches, so the copy is not detected
        locally."""
        note = self.copy_data_dir(to) / "node.json"
        note.write_text(json.dumps(json.loads(note.read_text()) | {"inode": to.stat().st_ino}))
        return to

    def log_on_disk(self) -> dict[Path, bytes]:
        """Return the files of the Raft log. The daemon must be stopped."""
        files = (self.data_dir / "log.db", self.data_dir / "log.db-wal")
        return {file: file.read_bytes() if file.exists() else b"" for file in files}

    def set_log_back(self, older: Mapping[Path, bytes]) -> None:
        """Roll the log back, like a disk that lost acknowledged writes."""
        for file, content in older.items():
            file.write_bytes(content)

    def log_tail(self, lines: int = 40) -> str:
        text = self.log_path.read_text(errors="replace") if self.log_path.exists() else ""
        return "\n".join(text.splitlines()[-lines:])

    # Requests

    @property
    def url(self) -> str:
        """The API on loopback, which needs a token."""
        return f"http://127.0.0.1:{json.loads((self.data_dir / 'api.json').read_text())['port']}"

    def cli(
        self,
        *arguments: str,
        stdin: str | None = None,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.command, *arguments],
            env=self.env | {"GPULAYER_DATA_DIR": str(self.data_dir)} | dict(env or {}),
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=2 * SECONDS_MAX,
            input=stdin if stdin is not None else "",
        )

    def cli_json(self, *arguments: str) -> Any:
        done = self.cli(*arguments, "--json")
        assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return json.loads(done.stdout)

    def client(self) -> Any:
        import gpulayer

        return gpulayer.connect(f"unix://{self.socket}")

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float = SECONDS_MAX,
    ) -> tuple[int, bytes]:
        """Send one request over the socket and return the status and body. A `body` that is not bytes is sent as
        JSON."""
        connection = UnixConnection(self.socket, timeout=timeout)
        try:
            content = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
            sent = {"Content-Type": "application/json"} if content is not None else {}
            connection.request(method, path, content, sent | dict(headers or {}))
            answer = connection.getresponse()
            return answer.status, answer.read()
        finally:
            connection.close()

    def call(self, method: str, path: str, body: object = None, **more: Any) -> Any:
        """Return the JSON body of a successful response, or raise Answered.

        Retries during an election, which a stalled machine can cause in any test. A request refused for that reason had
        no effect.
        """
        deadline = time.monotonic() + SECONDS_MAX
        status, content = self.request(method, path, body, **more)
        while status == 503 and ELECTION.search(content) and time.monotonic() < deadline:
            time.sleep(LOOKS_SECONDS_MAX)
            status, content = self.request(method, path, body, **more)
        if status >= 400:
            raise Answered(status, json.loads(content))
        lines = content.decode().splitlines()
        return json.loads(content) if len(lines) <= 1 else [json.loads(line) for line in lines if line]

    def by_leader(self, path: str = "/v1/cluster") -> Json:
        """Return the leader's response to /v1/cluster or /v1/status, skipping a node's local fallback responses."""
        return dict(wait_for(lambda: (told := self.call("GET", path))["leader"] and not told["log_unknown"] and told))

    def submit(self, command: list[str], kind: str = "service", **spec: Any) -> str:
        """Submit a job and return its id. An idempotency key makes a retry at the next leader safe."""
        key = {"Idempotency-Key": os.urandom(8).hex()}
        answer = self.call("POST", "/v1/jobs", {"kind": kind, "command": command, **spec}, headers=key)
        return str(answer["id"])

    def batch(self, command: list[str], **spec: Any) -> str:
        return self.submit(command, "batch", **spec)

    def job(self, job: str) -> Json:
        return dict(self.call("GET", f"/v1/jobs/{job}"))

    def replica(self, job: str, index: int = 0) -> Json:
        return dict(self.job(job)["replicas"][index])

    def cancel(self, job: str) -> None:
        """Cancel a job, unless it has ended: it can do so at any moment after the caller has seen it."""
        path = f"/v1/jobs/{job}/cancel"
        try:
            self.call("POST", path)
        except Answered as error:
            if error.code == "refused" and self.job(job)["state"] in ENDED:
                return
            if error.code != "no_answer":
                raise
            # The leader changed during the request, which may have committed.
            wait_for(lambda: self.request("POST", path)[0] in (202, 409))

    def wait_job(self, job: str, predicate: Callable[[Json], bool]) -> Json:
        """Return the first status of the job for which the predicate holds."""
        seen: list[Json] = [{}]

        def look() -> bool:
            seen[0] = self.job(job)
            return predicate(seen[0])

        wait_for(look, what=lambda: f"{json.dumps(seen[0], indent=1)}\n{self.log_tail()}")
        return seen[0]

    def wait_replica(self, job: str, predicate: Callable[[Json], bool], index: int = 0) -> Json:
        status = self.wait_job(job, lambda status: predicate(status["replicas"][index]))
        return dict(status["replicas"][index])

    def wait_ready(self, job: str) -> list[str]:
        """Wait until every replica is ready, and return the endpoints in replica order."""
        status = self.wait_job(job, lambda status: status["ready"] == len(status["replicas"]))
        return [replica["endpoint"] for replica in status["replicas"]]

    def wait_ended(self, job: str) -> Json:
        return self.wait_job(job, lambda status: status["state"] in ENDED)

    def log_lines(self, job: str, query: str = "") -> list[Json]:
        status, content = self.request("GET", f"/v1/jobs/{job}/logs{'?' + query if query else ''}")
        assert status == 200, content
        return [json.loads(line) for line in content.splitlines() if line.strip()]

    def output(self, job: str, query: str = "") -> list[str]:
        """Return the job's lines, without those that it is still writing: Python's `print` writes word by word."""

        def read() -> list[Json]:
            return [line for line in self.log_lines(job, query) if line["kind"] == "output"]

        lines = read()
        if lines and lines[-1].get("partial") and self.job(job)["state"] in ENDED:
            return [line["text"] for line in read()]  # it may have ended after the first reading
        while lines and lines[-1].get("partial"):
            lines.pop()
        return [line["text"] for line in lines]

    def differences(self) -> list[Json]:
        return list(self.call("GET", "/v1/audit")["differences"])

    def wait_in_order(self) -> None:
        """Wait until the audit is clean. A released shim takes a moment to exit."""
        wait_for(lambda: not self.differences(), what=self.differences)

    # Processes on the host, found without the daemon

    def runs_on_host(self) -> set[int]:
        """Return the live processes whose $GPULAYER_SANDBOX is under this data directory."""
        wanted = f"GPULAYER_SANDBOX={self.data_dir}/".encode()
        return {pid for pid in all_pids() if b"\0" + wanted in b"\0" + read(f"/proc/{pid}/environ")}

    def shims_on_host(self) -> set[int]:
        """Return the live shims that have a file open in this daemon's sandboxes."""
        return {
            pid
            for pid in all_pids()
            if b"gpulayer/shim/" in read(f"/proc/{pid}/cmdline") and opens_below(pid, f"{self.data_dir}/sandboxes/")
        }

    def gateway_workers(self) -> set[int]:
        """Return the live gateway workers, whose settings name files in this data directory."""
        wanted = (b"gpulayer.gateway", f"{self.data_dir}/trust/".encode())
        found = {pid for pid in all_pids() if (line := read(f"/proc/{pid}/cmdline")) and all(w in line for w in wanted)}
        # A worker leads its session, unlike its monitor.
        return {pid for pid in found if read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[3:4] == [b"%d" % pid]}

    def all_on_host(self) -> set[int]:
        return self.runs_on_host() | self.shims_on_host()

    def wait_nothing_left(self) -> None:
        """Wait until no run or shim of this daemon remains. A released shim takes a moment to exit."""
        wait_for(lambda: not self.all_on_host(), what=lambda: describe(self.all_on_host()))

    def end(self) -> None:
        """End the daemon, its shims and its runs: with `leave --stop-all` if possible, and otherwise with SIGKILL."""
        disordered = ""
        if self.is_running:
            try:
                status, *_ = self.request("POST", "/v1/leave", {"stop_all": True}, timeout=60)
                if status == 409:  # earlier releases do not know the other key
                    self.request("POST", "/v1/leave", {"stop_all": True, "abandon_files": True}, timeout=60)
                assert self.process is not None
                self.process.wait(60)
            except (OSError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
                disordered = f"leave --stop-all failed: {error!r}\n{self.log_tail()}"
                self.kill9()
            else:
                try:
                    self.wait_nothing_left()
                except AssertionError as left:
                    disordered = f"left behind by leave --stop-all: {left}"
        for pid in self.gateway_workers():
            end_process(pid)
        # A new shim can be found only once it has opened its sandbox, and its spawner stays until then.
        wait_for(lambda: not any(map(is_spawner, self._orphaned_spawners)))
        wait_for(lambda: not self.kill_all_on_host(), what=lambda: describe(self.all_on_host()))
        self._remove_cgroups()
        remove_port_filter(self.data_dir)
        assert not disordered, disordered

    def kill_all_on_host(self) -> set[int]:
        found = self.all_on_host()
        # Redis overwrites its environment with its title, so it can be found only while its parent lives.
        found |= {child for pid in found for child in children(pid) if works_below(child, self.data_dir)}
        for pid in found:
            end_process(pid)
        return found

    def _remove_cgroups(self) -> None:
        """A killed daemon leaves its empty cgroups for its next start."""
        node = re.search(rb'"node_id": *"([\w-]+)"', read(f"{self.data_dir}/node.json"))
        mount = cgroups.find_mount(os.fsdecode(read("/proc/self/mountinfo")))
        own = cgroups.own_path(os.fsdecode(read("/proc/self/cgroup")))
        if node and mount and own:
            for path in Path(mount[0] + own).glob(f"gpulayer-{node[1].decode()}-*"):
                remove_cgroup(str(path))


# /proc


def read(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except OSError:
        return b""


def all_pids() -> list[int]:
    """This includes zombies, whose command line and environment are empty."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def living() -> list[int]:
    """Return all pids except those of zombies."""
    return list(filter(is_alive, all_pids()))


def is_alive(pid: int) -> bool:
    stat = read(f"/proc/{pid}/stat")
    return bool(stat) and stat[stat.rindex(b")") + 2 : stat.rindex(b")") + 3] not in (b"Z", b"X")


@contextmanager
def standing_still(pids: set[int]) -> Iterator[None]:
    """Pause the processes with SIGSTOP, and wait until every thread has stopped, since a system call may finish
    first."""

    def send(number: signal.Signals) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def moves(pid: int) -> bool:
        try:
            stats = [read(f"/proc/{pid}/task/{thread}/stat") for thread in os.listdir(f"/proc/{pid}/task")]
        except OSError:
            return False
        return any(stat.rpartition(b") ")[2][:1] in (b"R", b"S", b"D") for stat in stats)

    send(signal.SIGSTOP)
    try:
        wait_for(lambda: not any(map(moves, pids)), what=lambda: describe(pids))
        yield
    finally:
        send(signal.SIGCONT)


def environment(pid: int) -> list[bytes]:
    return read(f"/proc/{pid}/environ").split(b"\0")


def opens_below(pid: int, prefix: str) -> bool:
    try:
        names = os.listdir(f"/proc/{pid}/fd")
    except OSError:
        return False
    for name in names:
        try:
            if os.readlink(f"/proc/{pid}/fd/{name}").startswith(prefix):
                return True
        except OSError:
            continue
    return False


def works_below(pid: int, directory: Path) -> bool:
    return Path(os.path.realpath(f"/proc/{pid}/cwd")).is_relative_to(directory)


def children(pid: int) -> list[int]:
    found = []
    for name in os.listdir("/proc"):
        stat = read(f"/proc/{name}/stat") if name.isdigit() else b""
        if stat and int(stat[stat.rindex(b")") + 2 :].split()[1]) == pid:
            found.append(int(name))
    return found


def is_spawner(pid: int) -> bool:
    return read(f"/proc/{pid}/comm") == b"gpulayer-spawn\n" and is_alive(pid)


def zombies_of(pid: int) -> list[int]:
    return [child for child in children(pid) if not is_alive(child)]


def end_process(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass


def remove(path: Path) -> None:
    """Remove a path recursively, retrying if another process creates files in it meanwhile."""
    for _ in range(100):
        shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink(missing_ok=True)
        if not path.exists():
            return
    raise AssertionError(f"{path} comes back")


def interrupted(command: subprocess.Popen[str]) -> tuple[str, str]:
    """Send Ctrl-C until the command exits, and return its output.

    One signal may not be enough: Python notices a signal that arrives just before a blocking call only after the call,
    and drops one that arrives in an import callback.
    """
    for _ in range(6):
        os.killpg(command.pid, signal.SIGINT)
        try:
            return command.communicate(timeout=10)
        except subprocess.TimeoutExpired:
            continue
    raise AssertionError("Ctrl-C does not end it")


def describe(pids: Iterable[int]) -> str:
    return "; ".join(
        f"{pid} {read(f'/proc/{pid}/cmdline').replace(chr(0).encode(), b' ').decode()}" for pid in sorted(pids)
    )


# Network


def get(endpoint: str, path: str = "/", seconds: float = 10) -> str:
    """Return the body of a GET, or raise OSError if the endpoint does not respond."""
    host, _, port = endpoint.rpartition(":")
    connection = http.client.HTTPConnection(host.strip("[]"), int(port), timeout=seconds)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def refuses(endpoint: str) -> bool:
    host, _, port = endpoint.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=60).close()
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:
        pass  # the listener accepted the handshake, and closed just afterwards
    return False
