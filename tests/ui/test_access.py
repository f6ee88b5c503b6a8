"""Who gets the page and what it allows: the daemon's headers, and the relay of `gpulayer ui`."""

import http.client
import json
import socket
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.integration.daemon import Daemon, wait_for
from tests.ui.browser import address_of, relay


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    started = Daemon(tmp_path_factory.mktemp("access"))
    try:
        yield started.start()
    finally:
        started.end()


@pytest.fixture(scope="module")
def opened(daemon):
    with relay(daemon) as running:
        status, _, body = log_in(running["link"])
        assert status == 200
        yield running | {"session": {"Authorization": f"Bearer {json.loads(body)['token']}"}}


def ask(url, path, method="GET", body=None, headers=None):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def log_in(link):
    return ask(link, "/ui/login", "POST", json.dumps({"code": link.partition("#login=")[2]}))


@pytest.mark.parametrize("path", ["/ui", "/ui/", "/ui/jobs/web/logs?q=a", "/ui/static/main.js"])
def test_the_page_needs_no_token_and_has_a_strict_policy(daemon, path):
    status, headers, body = ask(address_of(daemon), path)
    assert (status, bool(body)) == (200, True)
    policy = headers["Content-Security-Policy"]
    assert all(rule in policy for rule in ("default-src 'none'", "frame-ancestors 'none'", "trusted-types 'none'"))
    assert "unsafe" not in policy
    assert ask(address_of(daemon), path, headers={"If-None-Match": headers["ETag"]})[0] == 304


@pytest.mark.parametrize(
    "path", ["/ui/static/../api/http/page.py", "/ui/static/%2e%2e/__init__.py", "/ui/static//etc/passwd"]
)
def test_only_the_pages_own_files_are_served(daemon, path):
    assert ask(address_of(daemon), path)[0] == 404


def test_the_root_leads_only_a_browser_to_the_page(daemon):
    assert ask(address_of(daemon), "/", headers={"Accept": "text/html"})[1]["Location"] == "/ui"
    assert ask(address_of(daemon), "/")[0] == 401
    assert ask(address_of(daemon), "/ui", headers={"Host": "rebound.example"})[0] == 400


def test_a_link_works_once(opened):
    assert log_in(opened["link"])[0] == 401
    assert json.loads(ask(opened["url"], "/v1/whoami", headers=opened["session"])[2])["role"] == "admin"


@pytest.mark.parametrize("body", ["", "[]", '{"code": []}', '{"code": "guess"}', "[" * 100_000, "\xff"], ids=range(6))
def test_a_wrong_code_is_refused(opened, body):
    assert ask(opened["url"], "/ui/login", "POST", body)[0] == 401


@pytest.mark.parametrize(
    "path", ["/v1/tokens", "/ui/../v1/tokens", "/ui/%2e%2e/v1/tokens", "/uix", "http://localhost/v1/tokens"]
)
@pytest.mark.parametrize("authorization", ["", "Bearer ", "Bearer gps_guess"])
def test_the_relay_lends_its_rights_only_to_its_session(opened, path, authorization):
    headers = {"Authorization": authorization, "Host": "localhost"}
    status, _, body = ask(opened["url"], path, headers=headers)
    assert status == 401 or body.startswith(b"<!doctype html>")
    assert ask(opened["url"], path, "POST", "{}", headers)[0] == 401


def test_each_request_on_a_connection_is_checked(opened):
    with closing(http.client.HTTPConnection(urlsplit(opened["url"]).netloc, timeout=30)) as connection:
        statuses = []
        for path, headers in (("/ui", {}), ("/v1/tokens", opened["session"]), ("/v1/tokens", {})):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            response.read()
            statuses.append(response.status)
    assert statuses == [200, 200, 401]


def test_a_body_cannot_smuggle_a_request_past_the_relay(daemon, opened):
    inner = b"POST /v1/tokens HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    inner += b'Content-Length: 16\r\n\r\n{"role":"admin"}'
    head = b"GET /ui HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(inner)
    with socket.create_connection(("127.0.0.1", urlsplit(opened["url"]).port), timeout=30) as connection:
        connection.sendall(head + inner)
        assert connection.recv(65536).startswith(b"HTTP/1.1 ")
    assert daemon.call("GET", "/v1/tokens")["tokens"] == []


def test_the_relay_refuses_another_host_name(opened):
    assert ask(opened["url"], "/v1/whoami", headers={**opened["session"], "Host": "rebound.example"})[0] == 400
    assert ask(opened["url"], "/v1/whoami", headers={**opened["session"], "Host": "localhost:9"})[0] == 200


@pytest.mark.root
def test_the_link_in_the_browsers_arguments_is_useless_to_other_users(daemon, tmp_path):
    seen = tmp_path / "link"
    with relay(
        daemon, env={"BROWSER": f"{sys.executable} -c \"import sys; open('{seen}', 'w').write(sys.argv[1])\" %s"}
    ):
        link = wait_for(lambda: seen.exists() and seen.read_text())
        body = json.dumps({"code": link.partition("#login=")[2]})
        command = ["curl", "-s", "-d", body, link.partition("#")[0] + "/login"]
        other = subprocess.run(command, user=65534, capture_output=True, check=True, timeout=30)
        assert json.loads(other.stdout)["code"] == "permission_denied"
        assert log_in(link)[0] == 200


def test_errors_of_the_command(daemon, opened, tmp_path):
    taken = daemon.cli("ui", "--port", str(urlsplit(opened["url"]).port))
    assert "Address already in use" in taken.stderr
    absent = daemon.cli("ui", "--data-dir", str(tmp_path))
    assert (absent.returncode != 0, absent.stdout) == (True, "")
