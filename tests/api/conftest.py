"""A real daemon per module, and requests to it as bytes on a socket or through http.client: no client code of ours."""

import http.client
import json
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.configs import clean_environment, undisturbed

# Of anything that is waited for: on a machine that does much else it may take long.
SECONDS_MAX = 60.0
# A log that is soon as long as it may be: all of it is read now and then.
CONFIG = """
[[accelerators]]
kind = "cuda"
model = "Test A100"
memory = "40GiB"
count = 2

[logs]
max_bytes = "1MiB"
"""


@dataclass(frozen=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost", timeout=SECONDS_MAX)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(SECONDS_MAX)
        self.sock.connect(str(self._path))


@dataclass
class Daemon:
    data_dir: Path
    process: subprocess.Popen[bytes]
    port: int
    tokens: dict[str, str] = field(default_factory=dict)

    @property
    def socket_path(self) -> Path:
        return self.data_dir / "gpulayer.sock"

    def connect(self, role: str | None = None) -> http.client.HTTPConnection:
        """Over the unix socket; with a role (or "") over TCP."""
        if role is None:
            return _UnixConnection(self.socket_path)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=SECONDS_MAX)

    def ask(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        role: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """`role`: over TCP with a token of that role; "" without one. `body`: bytes as they are, else as JSON."""
        sent = dict(headers or {})
        if role:
            sent.setdefault("Authorization", f"Bearer {self.token(role)}")
        content = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        if content is not None:
            sent.setdefault("Content-Type", "application/json")
        connection = self.connect(role)
        try:
            connection.request(method, path, body=content, headers=sent)
            response = connection.getresponse()
            found = {key.lower(): value for key, value in response.getheaders()}
            return Answer(response.status, found, response.read())
        finally:
            connection.close()

    def token(self, role: str) -> str:
        if role not in self.tokens:
            self.tokens[role] = self.ask("POST", "/v1/tokens", {"role": role}).json["token"]
        return self.tokens[role]

    def submit(self, *argv: str, **keys: object) -> str:
        """The job's id."""
        answer = self.ask("POST", "/v1/jobs", {"command": list(argv), **keys})
        assert answer.status == 201, answer
        return str(answer.json["id"])

    def status(self, job: str) -> Any:
        answer = self.ask("GET", f"/v1/jobs/{job}")
        assert answer.status == 200, answer
        return answer.json

    def wait_for(self, job: str, is_so: Callable[[Any], bool]) -> Any:
        until = time.monotonic() + SECONDS_MAX
        while not is_so(status := self.status(job)):
            assert time.monotonic() < until, status
            time.sleep(0.1)
        return status

    def wait_for_end(self, job: str) -> Any:
        return self.wait_for(job, lambda status: status["ended_at_utc"] is not None)

    def wait_for_output(self, job: str, text: str) -> None:
        """Until it has said so."""
        self.wait_for(job, lambda _: text in [line["text"] for line in self.documents(f"/v1/jobs/{job}/logs")])

    def documents(self, path: str, **keywords: Any) -> list[Any]:
        """A stream to its end; empty lines are only to keep it alive."""
        answer = self.ask("GET", path, **keywords)
        assert answer.status == 200, answer
        return [json.loads(line) for line in answer.body.splitlines() if line.strip()]

    def raw(self, request: bytes, *, unix: bool = False) -> bytes:
        """What comes back until the daemon closes."""
        with socket.socket(socket.AF_UNIX if unix else socket.AF_INET, socket.SOCK_STREAM) as sock:
            sock.settimeout(SECONDS_MAX)
            sock.connect(str(self.socket_path) if unix else ("127.0.0.1", self.port))
            sock.sendall(request)
            parts = []
            while part := sock.recv(65536):
                parts.append(part)
            return b"".join(parts)

    def start_again(self) -> None:
        again = start_daemon(self.data_dir)
        self.process, self.port = again.process, again.port

    def terminate(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(SECONDS_MAX)


def start_daemon(data_dir: Path, *arguments: str) -> Daemon:
    config = data_dir.parent / f"{data_dir.name}.toml"
    config.write_text(undisturbed(CONFIG))
    log = (data_dir.parent / f"{data_dir.name}.log").open("ab")
    ready = data_dir / "api.json"
    ready.unlink(missing_ok=True)
    environment = clean_environment() | {"GPULAYER_GATEWAY_PORT": "0"}
    command = [sys.executable, "-m", "gpulayer", "up", "--data-dir", str(data_dir), *arguments]
    process = subprocess.Popen(
        [*command, "--api-port", "0", "--peer-port", "0", "--config", str(config)],
        stdout=log,
        stderr=log,
        stdin=subprocess.DEVNULL,
        env=environment,
    )
    log.close()
    until = time.monotonic() + SECONDS_MAX
    while not ready.exists():
        said = Path(log.name).read_text()
        assert process.poll() is None, said
        assert time.monotonic() < until, said
        time.sleep(0.05)
    return Daemon(data_dir, process, json.loads(ready.read_text())["port"])


def stop_daemon(daemon: Daemon) -> None:
    """Nothing that it started is left."""
    try:
        if daemon.process.poll() is None:
            # Not SIGTERM: a shim that has not been let go by then waits for the next daemon.
            assert daemon.ask("POST", "/v1/leave", {"stop_all": True}).status == 200
            daemon.process.wait(SECONDS_MAX)
    finally:
        if daemon.process.poll() is None:
            daemon.process.kill()
            daemon.process.wait(60)
    said = (daemon.data_dir.parent / f"{daemon.data_dir.name}.log").read_text()
    assert "Traceback" not in said, said
    assert "api.request_failed" not in said, said


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    started = start_daemon(tmp_path_factory.mktemp("api") / "data")
    try:
        yield started
    finally:
        stop_daemon(started)


@pytest.fixture
def own_daemon(tmp_path: Path) -> Iterator[Daemon]:
    """For a test that stops it."""
    started = start_daemon(tmp_path / "data")
    try:
        yield started
    finally:
        stop_daemon(started)
