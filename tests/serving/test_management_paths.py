"""Management keys, from the command that creates one to real engines."""

import os
import socket
import string
import subprocess
from contextlib import suppress
from random import Random

import pytest

from gpulayer.core.gateway.engine_paths import (
    HEAD_LINES_MAX,
    LINE_BYTES_MAX,
    needs_management_key,
    normal_path,
    why_engines_misread,
)
from gpulayer.core.serving.engines import BUILT_IN
from tests import suite
from tests.gateway.harness import request
from tests.gateway.sockets import head, read_response
from tests.gateway.spellings import ask, spelling
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.traffic import SERVER, gateway_port
from tests.own_ports import free_port
from tests.serving.models import llama_server


def test_only_a_key_that_was_created_to_manage_opens_a_management_path(make_daemon):
    daemon = make_daemon().start()
    daemon.wait_ready(daemon.submit(SERVER, name="llm", model="m", public=True))
    client, port = daemon.client(), gateway_port(daemon)
    chat, admin = client.create_token("invoke", job="llm"), client.create_token("admin")
    manager = daemon.cli_json("token", "create", "--role", "invoke", "--job", "llm", "--manage")
    client.update_token(manager["id"], requests_per_minute=10_000)

    def status(made):
        return request(port, "POST", "/s/llm/sleep", {}, {"Api-Key": made["token"]}).status

    wait_for(lambda: status(manager) == 200)
    assert (status(chat), status(admin)) == (403, 403)
    listed = {each["id"]: each["manages"] for each in client.tokens()}
    assert [listed[each["id"]] for each in (manager, chat, admin)] == [True, False, None]


def test_sglang_gets_an_admin_key_that_is_in_no_argument(tmp_path):
    program = tmp_path / "sglang"
    program.write_text('#!/bin/sh\necho "$SGLANG_ADMIN_API_KEY"; echo "$@"\n')
    program.chmod(0o755)

    def started(**env):
        env["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
        return subprocess.check_output(["sh", "-c", BUILT_IN["sglang"].command], env=env, text=True).splitlines()

    (key, arguments), (other_key, _) = started(), started()
    assert (len(key), key in arguments, key == other_key) == (48, False, False)
    assert started(SGLANG_ADMIN_API_KEY="own")[0] == "own"


@pytest.fixture(scope="module")
def llama_port():
    server, port = llama_server(), free_port()
    command = [*server.program, "-m", server.model, "--host", "127.0.0.1", "--port", str(port)]
    env = os.environ | BUILT_IN["llama.cpp"].env

    def is_ready():
        with suppress(ConnectionRefusedError):
            return ask(port, "GET", "/health").status == 200

    with subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for(is_ready)
            yield port
        finally:
            process.kill()


@pytest.mark.full
def test_no_spelling_that_the_gateway_lets_pass_reaches_llama_servers_management(llama_port):
    routes = ("GET", "/slots"), ("POST", "/slots/0"), ("POST", "/props"), ("POST", "/lora-adapters")
    # As `serve` starts it, it refuses the first three at its own port. The last has no adapter to change.
    assert [ask(llama_port, *each, b"[]").status for each in routes] == [501, 501, 501, 200]
    rng, unusual = Random(suite.SEED), 0
    for method, path in rng.choices(routes, k=4000):
        target = spelling(rng, path)
        response = ask(llama_port, method, target, b"[]")
        if response and (response.status == 501 or b'"success"' in response.body):
            assert needs_management_key(method.encode(), normal_path(target.encode()), False), target
            unusual += target != path
    assert unusual > 50


@pytest.mark.full
def test_llama_server_reads_every_head_that_the_gateway_passes_on(llama_port):
    rng, passed = Random(suite.SEED), 0
    for _ in range(500):
        query = "".join(rng.choices(string.punctuation, k=3)) + "a" * rng.choice((0, 0, LINE_BYTES_MAX - 30, 9000))
        lines = ["X: \t~é"] * rng.choice((0, 0, HEAD_LINES_MAX - 5, 100))
        lines += ["Y: " + "a" * rng.choice((0, 0, LINE_BYTES_MAX - 4, 9000))]
        request = head(rng.choice(("GET", "OPTIONS", "PROPFIND")), f"/health?{query}", *lines)
        if not why_engines_misread(request):
            with socket.create_connection(("127.0.0.1", llama_port), timeout=SECONDS_MAX) as sock:
                sock.sendall(request)
                assert read_response(sock).status == 200, request[:200]
            passed += 1
    assert passed > 50
