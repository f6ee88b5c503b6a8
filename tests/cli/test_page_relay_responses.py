"""What the relay of `gpulayer ui` answers itself, and what it forwards. The browser is a socket of the test."""

import json
import socket

import pytest

from gpulayer.cli import page_relay
from gpulayer.cli.page_relay import LINK_SECONDS, PageRelay
from gpulayer.model.errors import Unreachable
from tests.cli import transcripts

shown = transcripts.shown


@pytest.fixture
def relay():
    relay = PageRelay(None, port=0)
    with relay._listener:
        yield relay


@pytest.fixture
def ask(relay, monkeypatch):
    """Return a function that sends one request, and returns the relay's response and what the daemon has got."""

    def exchange(start, *headers, body="", host="localhost:1", error=None):
        daemon, upstream = socket.socketpair()

        def open_socket(client):
            if error:
                raise error
            return upstream, {"Authorization": "Bearer gpl_own"}

        monkeypatch.setattr(page_relay, "open_socket", open_socket)
        lines = [f"{start} HTTP/1.1", f"host: {host}", *headers, f"content-length: {len(body)}", "", body]
        with daemon, socket.create_connection(("127.0.0.1", relay.port)) as browser:
            browser.sendall("\r\n".join(lines).encode())
            browser.shutdown(socket.SHUT_WR)
            with upstream, relay._listener.accept()[0] as accepted:
                relay._serve(accepted)
            return all_of(browser), all_of(daemon)

    return exchange


def all_of(connection):
    return b"".join(iter(lambda: connection.recv(65536), b"")).decode()


def log_in(ask, link):
    response, forwarded = ask("POST /ui/login", body=json.dumps({"code": link.partition("#login=")[2]}))
    assert forwarded == ""
    return json.loads(response.partition("\r\n\r\n")[2]).get("token")


def test_a_link_works_once_and_only_until_it_expires(shown, relay, ask):
    first, second, third = relay.link(), relay.link(), relay.link()
    assert log_in(ask, first).startswith("gps_")
    assert log_in(ask, first) is None
    shown.clock.sleep(LINK_SECONDS - 1)
    assert log_in(ask, second).startswith("gps_")
    shown.clock.sleep(1)
    assert log_in(ask, third) is None


def test_only_the_web_ui_and_requests_with_the_session_are_forwarded(shown, relay, ask):
    session = f"authorization: Bearer {log_in(ask, relay.link())}"
    exchanges = {
        "the start page": ask("GET /"),
        "the web UI": ask("GET /ui/app.js", "accept: */*", "cookie: a=b", host="[::1]"),
        "a request with the session": ask("POST /v1/jobs", session, "content-type: a/b", body="{}"),
        "one without": ask("GET /v1/jobs", "authorization: Bearer gps_other"),
        "a POST to the web UI": ask("POST /ui"),
        "a POST to the start page": ask("POST /"),
        "a login without a code": ask("POST /ui/login", body="[]"),
        "another host name": ask("GET /ui", session, host="localhost.example"),
        "a malformed request": ask("GET"),
        "no daemon": ask("GET /ui", error=Unreachable("no daemon", hint="start it")),
    }
    for title, (response, forwarded) in exchanges.items():
        with shown.case(title):
            shown.lines(f"browser: {line}".rstrip() for line in response.splitlines())
            shown.lines(f"daemon: {line}".rstrip() for line in forwarded.splitlines())
    assert shown.text == shown.snapshot
