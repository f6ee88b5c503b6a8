"""Run one health check: an HTTP request or a shell command. Each costs bounded time and memory."""

import errno
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

import h11
import structlog
import trio
from msgspec import Struct

from gpulayer.core.replica.streaming import is_streaming
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.jobs.services.check import OUTPUT_CHARS_MAX, CheckResult, HealthCheck
from gpulayer.model.units import format_duration
from gpulayer.runtime.checks.connections import traffic
from gpulayer.runtime.process.session_command import Surroundings, run_command

log = structlog.get_logger()

# Set for check commands, so that an audit can tell them from processes that escaped their shim.
CHECK_VARIABLE = "GPULAYER_CHECK"

HEAD_BYTES_MAX = 32 * 1024
# A response is read to its end, because a streaming server sends its status before it does the work. A longer
# response is judged by its status at this size.
RESPONSE_BYTES_MAX = 256 * 1024
# A command that writes more blocks on its pipe, and times out.
COMMAND_BYTES_MAX = 4 * 1024 * 1024
KEPT_BYTES_MAX = 4096
CLEANUP_SECONDS_MAX = 1.0
# Shorter secrets would match harmless text.
SECRET_CHARS_MIN = 6

# These errors mean that the node is short of a resource, not that the replica is unhealthy.
_LOCAL_ERRORS = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN, errno.EADDRNOTAVAIL))
_VARIABLE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)\}")
# Standard input is a pipe from the daemon. If the daemon dies, the pipe closes and the process group is killed.
_TETHERED = """
exec 3<&0 </dev/null
(read -r _ <&3; kill -s KILL 0) >/dev/null 2>&1 &
/bin/sh -c "$1" 3<&-
status=$?
kill $! && wait $! 2>/dev/null
exit $status
"""


class Target(Struct, frozen=True, kw_only=True):
    """The run that is checked."""

    endpoint: Endpoint | None
    env: Mapping[str, str]
    cwd: str
    secrets: tuple[str, ...] = ()
    """The job's secrets and the node's [env] values. The output masks them, because the specification lacks them."""
    beside: Surroundings | None = None
    """Set if a check command must run in the run's container, under its account or within its GPU isolation."""


class _Failed(Exception):
    """The check failed without a status. The message is the result's summary."""


@dataclass(slots=True)
class _Output:
    """The start of a response body or of a command's output."""

    kept: bytes = b""

    def add(self, data: bytes) -> None:
        self.kept += data[: KEPT_BYTES_MAX - len(self.kept)]

    def text(self, secrets: tuple[str, ...]) -> str:
        text = self.kept.decode("utf-8", "replace")
        for secret in secrets:
            if len(secret) >= SECRET_CHARS_MIN:
                text = text.replace(secret, "[redacted]")
        line = " ".join(text.split())[:OUTPUT_CHARS_MAX]
        return "".join(char if char.isprintable() else "\ufffd" for char in line)


async def probe(check: HealthCheck, target: Target) -> CheckResult | None:
    """Run the check once. Return None if the result says nothing about the run's health.

    That is so if this node lacks the resources to run the check, or if it times out while the run is streaming.
    """
    at_utc = time.time()
    began = trio.current_time()
    output = _Output()
    status: int | None = None
    passed = False
    summary = f"timed out after {format_duration(check.timeout_seconds)}"
    try:
        with trio.move_on_after(check.timeout_seconds) as timeout:
            if check.command is None:
                status = await _request(check, target, output)
                passed = check.accepts(status)
                summary = f"HTTP {status}"
            else:
                if target.beside is None:
                    status = await _run(check.command, target, output)
                else:
                    status = await _run_beside(check.command, target.beside, output)
                passed = status == 0
                summary = f"exit code {status}" if status >= 0 else f"killed by signal {-status}"
        if timeout.cancelled_caught and await _is_streaming(target, began):
            log.info("check.timeout_excused", endpoint=str(target.endpoint))
            return None
    except _Failed as failure:
        summary = str(failure)
    except OSError as error:
        if error.errno in _LOCAL_ERRORS:
            log.warning("check.not_run", error=str(error))
            return None
        cause = os.strerror(error.errno).lower() if error.errno else "failed"
        summary = cause if check.command is None else f"cannot be run in its working directory: {cause}"
    return CheckResult(
        passed=passed,
        at_utc=at_utc,
        latency_seconds=trio.current_time() - began,
        status=status,
        summary=summary,
        output=output.text(target.secrets),
    )


async def _is_streaming(target: Target, since: float) -> bool:
    if target.endpoint is None:
        return False
    connections = await trio.to_thread.run_sync(traffic, target.endpoint.port, abandon_on_cancel=True)
    return is_streaming(connections, trio.current_time() - since)


async def _request(check: HealthCheck, target: Target, output: _Output) -> int:
    """Return the response's status. Redirects are not followed."""
    endpoint = target.endpoint
    assert endpoint is not None, "a job with an HTTP check has a port"
    connection = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
    unsent = _encode_request(connection, check, target)
    with trio.socket.socket(socket.AF_INET6 if ":" in endpoint.address else socket.AF_INET) as peer:
        await peer.connect((endpoint.address, endpoint.port))
        while unsent:
            unsent = unsent[await peer.send(unsent) :]
        status = None
        received = 0
        while received < RESPONSE_BYTES_MAX:
            data = await peer.recv(HEAD_BYTES_MAX)
            if not data and not received:
                raise _Failed("connection closed without a response")
            received += len(data)
            connection.receive_data(data)
            try:
                while (event := connection.next_event()) is not h11.NEED_DATA:
                    if isinstance(event, h11.Response):
                        status = event.status_code
                    elif isinstance(event, h11.Data):
                        output.add(event.data)
                    elif status is not None:
                        return status
                    elif not isinstance(event, h11.InformationalResponse):
                        raise _Failed("no HTTP response")
            except h11.RemoteProtocolError:
                raise _Failed("malformed or incomplete HTTP response") from None
    if status is None:
        raise _Failed("no final HTTP status")
    return status


def _encode_request(connection: h11.Connection, check: HealthCheck, target: Target) -> bytes:
    def expand(found: re.Match[str]) -> str:
        if found[1] not in target.env:
            raise _Failed(f"a header uses ${{{found[1]}}}, which the replica's environment lacks")
        return target.env[found[1]]

    body = check.body.encode()
    headers = [
        (name, _VARIABLE.sub(expand, value).strip()) for name, _, value in (h.partition(":") for h in check.headers)
    ]
    defaults = {"Host": str(target.endpoint), "User-Agent": "gpulayer-check", "Connection": "close"}
    if body:
        is_json = check.body.lstrip().startswith(("{", "["))
        defaults["Content-Type"] = "application/json" if is_json else "text/plain; charset=utf-8"
    if body or check.method in ("POST", "PUT", "PATCH"):
        defaults["Content-Length"] = str(len(body))
    given = {name.lower() for name, _ in headers}
    headers = [*((name, value) for name, value in defaults.items() if name.lower() not in given), *headers]
    try:
        head = h11.Request(method=check.method, target=check.path or "/", headers=headers)
        return b"".join(connection.send(event) or b"" for event in (head, h11.Data(data=body), h11.EndOfMessage()))
    except h11.LocalProtocolError, UnicodeError:
        # h11's message would quote the value.
        raise _Failed("a header is invalid after its variables were expanded") from None


async def _run(command: str, target: Target, output: _Output) -> int:
    """Return the command's exit code. Its whole process group is killed afterwards, also on cancellation."""
    process = await trio.lowlevel.open_process(
        ["/bin/sh", "-c", _TETHERED, "gpulayer-check", command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**target.env, CHECK_VARIABLE: "1"},
        cwd=target.cwd,
        start_new_session=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_read, process.stdout, output)
            code = await process.wait()
            _kill_group(process.pid)
            # The rest of the output is in the pipe. A process that left the group may keep the pipe open.
            nursery.cancel_scope.relative_deadline = CLEANUP_SECONDS_MAX
        return code
    finally:
        if process.returncode is None:
            _kill_group(process.pid)
        with trio.move_on_after(CLEANUP_SECONDS_MAX, shield=True):
            await process.stdin.aclose()
            await process.stdout.aclose()
            await process.wait()


async def _run_beside(command: str, where: Surroundings, output: _Output) -> int:
    try:
        async with run_command(["/bin/sh", "-c", command], where, terminal=None, env={CHECK_VARIABLE: "1"}) as running:
            running.stdin.close()
            async with trio.open_nursery() as nursery:
                for stream in filter(None, (running.stdout, running.stderr)):
                    nursery.start_soon(_read, stream, output)
            return await running.wait()
    except GpulayerError as error:
        raise _Failed(error.message) from None


async def _read(stream: trio.abc.ReceiveStream, output: _Output) -> None:
    received = 0
    while received < COMMAND_BYTES_MAX and (data := await stream.receive_some()):
        received += len(data)
        output.add(bytes(data))


def _kill_group(pid: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
