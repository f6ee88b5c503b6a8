"""Tokens, names and ports at a node that is not the leader, with two real daemons."""

import json
import socket
import sys
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path

import pytest

from tests.api.conftest import SECONDS_MAX, start_daemon, stop_daemon
from tests.integration.daemon import wait_for

WAITING = {"command": ["true"], "labels": {"nowhere": "1"}}


@pytest.fixture(scope="module")
def follower(daemon, tmp_path_factory):
    directory = tmp_path_factory.mktemp("follower")
    made = daemon.ask("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"}).json
    (directory / "token").write_text(made["token"])
    joining = "--join", made["seed"], "--token-file", str(directory / "token")
    started = start_daemon(directory / "data", "--name", "follower", *joining)
    try:
        yield started
    finally:
        stop_daemon(started)


@pytest.fixture(scope="module")
def job(daemon, follower):
    job = daemon.submit("sleep", "600", name="shell", node="follower")
    daemon.wait_for(job, lambda status: status["replicas"][0]["pid"])
    return job


def used_token(daemon, follower):
    """Return a token's id and header, once the follower has approved and cached it."""
    made = daemon.ask("POST", "/v1/tokens", {"role": "admin"}).json
    headers = {"Authorization": f"Bearer {made['token']}"}
    assert follower.ask("GET", "/v1/whoami", role="", headers=headers).status == 200
    return made["id"], headers


def line(**body):
    return json.dumps(body).encode() + b"\n"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs/shell/exec", line(command=["true"])),
        ("/v1/jobs/shell/upload", line(path="a")),
        ("/v1/jobs/shell/download", line(path=".")),
        ("/v1/jobs/shell/forward", line()),
        (f"/v1/chunks/{sha256(b'').hexdigest()}", None),
        (f"/v1/bundles/{'0' * 64}", None),
        ("/v1/cluster/recover", {}),
        ("/v1/leave", {"no such key": 1}),
    ],
    ids=lambda value: value.split("/")[-1][:8] if isinstance(value, str) else "",
)
def test_a_revoked_token_changes_nothing_at_a_node_that_has_just_approved_it(daemon, follower, job, path, body):
    token, headers = used_token(daemon, follower)
    daemon.ask("DELETE", f"/v1/tokens/{token}")
    assert follower.ask("POST", path, body, role="", headers=headers).status == 401


def test_a_token_that_is_revoked_before_its_body_arrives_changes_nothing(daemon, follower):
    token, headers = used_token(daemon, follower)
    body = json.dumps(WAITING).encode()
    with closing(daemon.connect("")) as connection:
        more = {"Content-Type": "application/json", "Content-Length": str(len(body))}
        connection.request("POST", "/v1/jobs", body[:-1], headers | more)
        daemon.ask("DELETE", f"/v1/tokens/{token}")
        connection.send(body[-1:])
        assert connection.getresponse().status == 401


def test_revoking_a_token_ends_the_command_of_its_session(daemon, follower, job, tmp_path):
    token, headers = used_token(daemon, follower)
    body = line(command=["sh", "-c", f"echo $$ >{tmp_path}/new; mv {tmp_path}/new {tmp_path}/pid; exec sleep 600"])
    with socket.create_connection(("127.0.0.1", follower.port), timeout=SECONDS_MAX) as sock:
        sock.sendall(
            f"POST /v1/jobs/{job}/exec HTTP/1.1\r\nHost: localhost\r\nAuthorization: {headers['Authorization']}\r\n"
            f"Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n{len(body):x}\r\n".encode()
            + body
            + b"\r\n"
        )
        wait_for((tmp_path / "pid").exists)
        daemon.ask("DELETE", f"/v1/tokens/{token}")
        with suppress(ConnectionResetError):
            while sock.recv(65536):
                pass
    wait_for(lambda: not Path("/proc", (tmp_path / "pid").read_text().strip()).exists())


def test_a_follower_resolves_a_name_to_the_callers_own_job(daemon, follower):
    follower.tokens["submit"] = daemon.token("submit")
    own = daemon.ask("POST", "/v1/jobs", WAITING | {"name": "web"}, role="submit").json["id"]
    daemon.ask("POST", f"/v1/jobs/{own}/cancel")
    server = f"exec {sys.executable} -m http.server --bind $HOST $PORT"
    daemon.submit("sh", "-c", server, name="web", kind="service", node="follower")
    wait_for(lambda: follower.ask("GET", "/v1/jobs/web/endpoints").json)
    assert follower.ask("GET", "/v1/jobs/web/endpoints", role="submit").json == []
    assert follower.ask("GET", "/v1/jobs/web", role="submit").json["id"] == own
    assert "batch" in follower.ask("GET", "/v1/jobs/web/url", role="submit").json["message"]
    assert follower.ask("POST", "/v1/jobs/web/exec", line(command=["true"]), role="submit").status == 409


def test_only_the_configured_ports_are_reserved_for_replicas(daemon, follower):
    low, high = map(int, daemon.ask("POST", "/v1/connectivity").json["service_ports"].split("-"))
    service = WAITING | {"kind": "service"}
    refused = follower.ask("POST", "/v1/jobs", service | {"expose_port": low})
    assert (refused.status, f"{low}-{high}" in refused.json["message"]) == (400, True)
    job = daemon.ask("POST", "/v1/jobs", service).json["id"]
    assert follower.ask("POST", f"/v1/jobs/{job}/update", {"changes": {"expose_port": high}}).status == 400
    outside = service | {"expose_port": 29999 if high < 29999 else 20000}
    assert follower.ask("POST", "/v1/jobs?dry_run=1", outside).status == 200
