"""Test single health checks against misbehaving sockets and processes."""

import itertools
import os

import pytest
import trio

from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.jobs.services.check import OUTPUT_CHARS_MAX, HealthCheck
from gpulayer.runtime.checks.probes import COMMAND_BYTES_MAX, Target, probe
from tests.integration.daemon import is_alive, wait_for
from tests.own_ports import free_port

OK = b"HTTP/1.1 200 OK\r\n"
HANG = None
PATIENT = 60.0


async def answered(chunks, *, env=None, **keys):
    """Return the result of checking a server that sends these chunks, and the request that it received."""
    received = []

    async def serve(stream):
        received.append(await stream.receive_some())
        try:
            for chunk in chunks:
                if chunk is HANG:
                    await trio.sleep_forever()
                await stream.send_all(chunk)
        except trio.BrokenResourceError:
            pass

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    endpoint = Endpoint(address="127.0.0.1", port=listener.socket.getsockname()[1])
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, [listener])
        check = HealthCheck(**{"path": "/health", "timeout_seconds": PATIENT} | keys)
        result = await probe(check, Target(endpoint=endpoint, env=env or {}, cwd="/", secrets=("hunter22",)))
        nursery.cancel_scope.cancel()
    return result, b"".join(received)


@pytest.mark.parametrize(
    ("chunks", "passed", "summary"),
    [
        ([OK + b"Content-Length: 2\r\n\r\nok", HANG], True, "HTTP 200"),
        ([b"HTTP/1.0 200 OK\r\n\r\nok"], True, "HTTP 200"),
        ([b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 204 No Content\r\n\r\n", HANG], True, "HTTP 204"),
        ([b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n"], True, "HTTP 302"),
        ([b"HTTP/1.1 503 Busy\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"], False, "HTTP 503"),
        ([], False, "connection closed without a response"),
        ([b"SSH-2.0-OpenSSH\r\n\r\n"], False, "malformed or incomplete HTTP response"),
        ([b"\x16\x03\x01\x00\x02"], False, "malformed or incomplete HTTP response"),
        ([OK + b"Content-Length: 9\r\n\r\nshort"], False, "malformed or incomplete HTTP response"),
        ([b"HTTP/1.1 101 Switching\r\nUpgrade: x\r\n\r\n"], False, "malformed or incomplete HTTP response"),
    ],
)
async def test_a_response_is_judged_by_its_status_if_it_is_well_formed(chunks, passed, summary):
    result, _ = await answered(chunks)
    assert (result.passed, result.summary) == (passed, summary)


@pytest.mark.parametrize(
    ("start", "repeated", "summary"),
    [
        (OK + b"\r\n", b"x" * 65536, "HTTP 200"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n", b"1\r\nx\r\n" * 1000, "HTTP 200"),
        (OK, b"A: b\r\n" * 1000, "malformed or incomplete HTTP response"),
        (b"", b"HTTP/1.1 100 Continue\r\n\r\n" * 100, "no final HTTP status"),
    ],
    ids=["body", "chunks", "headers", "continues"],
)
async def test_an_endless_response_is_cut_off_before_the_timeout(start, repeated, summary):
    result, _ = await answered(itertools.chain([start], itertools.repeat(repeated)))
    assert result.summary == summary
    assert len(result.output) <= OUTPUT_CHARS_MAX


@pytest.mark.parametrize("chunks", [[HANG], [OK, HANG], [OK + b"\r\ndata: ", HANG]])
async def test_a_response_that_hangs_at_any_point_times_out(chunks):
    result, _ = await answered(chunks, timeout_seconds=0.2)
    assert (result.passed, result.status, result.summary) == (False, None, "timed out after 0.2s")


async def test_a_refused_connection_fails_the_check():
    target = Target(endpoint=Endpoint(address="127.0.0.1", port=free_port()), env={}, cwd="/")
    assert (await probe(HealthCheck(path="/"), target)).summary == "connection refused"


async def test_the_accepted_statuses_can_be_chosen():
    assert (await answered([b"HTTP/1.1 401 No\r\n\r\n"], status="200-204,401"))[0].passed
    assert not (await answered([OK + b"\r\n"], status="204"))[0].passed


async def test_the_output_is_one_printable_line_without_the_secrets_of_the_request():
    body = b"bad key hunter22\r\n\x1b[31m\xff\xe2\x80\xae"
    headers = ("Authorization: Bearer ${KEY}", "Host: model.internal")
    result, request = await answered([OK + b"\r\n" + body], headers=headers, env={"KEY": "hunter22"})
    assert result.output == "bad key [redacted] \ufffd[31m\ufffd\ufffd"
    assert b"\r\nAuthorization: Bearer hunter22\r\n" in request
    assert request.count(b"Host: ") == 1


@pytest.mark.parametrize(("env", "cause"), [({}, "${KEY}"), ({"KEY": "a\r\nInjected: b"}, "a header is invalid")])
async def test_no_request_is_sent_with_a_header_that_cannot_be_expanded(env, cause):
    result, request = await answered([OK + b"\r\n"], headers=("X-Key: ${KEY}",), env=env)
    assert (result.passed, request) == (False, b"")
    assert cause in result.summary
    assert "Injected" not in result.summary + result.output


async def commanded(command, cwd, timeout_seconds=PATIENT):
    target = Target(endpoint=None, env={"PATH": os.environ["PATH"]}, cwd=str(cwd))
    return await probe(HealthCheck(command=command, timeout_seconds=timeout_seconds), target)


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("cat; echo out; echo err >&2", "exit code 0: out err"),
        ("exit 3", "exit code 3"),
        ("kill -9 0", "killed by signal 9"),
        ("head -c 1000000 /dev/zero | tr '\\0' x", "exit code 0: " + "x" * OUTPUT_CHARS_MAX),
    ],
)
async def test_a_command_is_judged_by_its_exit_code(command, text, tmp_path):
    result = await commanded(command, tmp_path)
    assert (": ".join(filter(None, (result.summary, result.output))), result.passed) == (
        text,
        text.startswith("exit code 0"),
    )


@pytest.mark.parametrize(("then", "seconds", "summary"), [("true", PATIENT, "exit code 0"), ("yes", 1, "timed out")])
async def test_no_process_of_a_command_outlives_the_check(then, seconds, summary, tmp_path):
    result = await commanded(f"sleep 300 & echo $! > pid; {then}", tmp_path, seconds)
    assert result.summary.startswith(summary)
    wait_for(lambda: not is_alive(int((tmp_path / "pid").read_text())))


async def test_a_missing_working_directory_fails_the_check(tmp_path):
    assert "working directory: no such file" in (await commanded("true", tmp_path / "gone")).summary


async def test_the_output_of_a_command_hides_a_secret_unless_it_is_short(tmp_path):
    env = {"LONG": "hf_123456", "SHORT": "short"}
    target = Target(endpoint=None, env=env, cwd=str(tmp_path), secrets=tuple(env.values()))
    result = await probe(HealthCheck(command="echo $LONG $SHORT"), target)
    assert result.output == "[redacted] short"


async def test_a_command_that_writes_more_than_is_read_times_out(tmp_path):
    result = await commanded(f"head -c {2 * COMMAND_BYTES_MAX} /dev/zero", tmp_path, timeout_seconds=0.5)
    assert result.summary.startswith("timed out")
