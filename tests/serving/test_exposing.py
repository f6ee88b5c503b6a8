"""Expose a service from the command line, find its URL on any node, and create a key that the API refuses."""

import json
import re
import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import trio

import gpulayer as gl
from gpulayer.api.http.application import CLIENT_OPERATIONS
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.own_ports import free_port

SERVE = ("sh", "-c", "exec python3 -m http.server --bind $HOST $PORT")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    made = Hosts(tmp_path, 2)
    try:
        yield made.start()
    finally:
        made.end()


def test_a_follower_refuses_an_invoke_token_in_every_operation(hosts: Hosts) -> None:
    follower = hosts[2]
    key = follower.cli_json("token", "create", "--role", "invoke", "--job", "llm")["token"]
    assert re.search(r"invoke +llm ", follower.cli("token", "list").stdout)
    port = json.loads((follower.data_dir / "api.json").read_text())["port"]
    # The first request asks the leader about the token, and the others find it in the cache.
    for each in (operation for operation in CLIENT_OPERATIONS if operation.role != "public"):
        with closing(HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)) as connection:
            connection.request(
                each.method, re.sub(r"\{\w+\}", "0", each.path), headers={"Authorization": f"Bearer {key}"}
            )
            assert connection.getresponse().status == 403, each.path


@pytest.mark.full
def test_any_node_gives_its_own_url_also_without_a_leader(hosts: Hosts) -> None:
    leader, follower = hosts.all
    follower.cli("submit", "--service", "--name", "web", "--", *SERVE)
    pid = leader.replica("web")["pid"]
    with pytest.raises(gl.Refused) as refused:
        follower.client().job("web").url()
    assert "gpulayer job update web --expose" in refused.value.hint

    updated = follower.cli("job", "update", "web", "--model", "Qwen/Qwen3", "--keep-prefix")
    gateway = follower.cli_json("status")["gateway_url"]
    url = f"{gateway}/s/web/"
    assert follower.cli("job", "url", "web").stdout == url + "\n"
    for text in (updated.stderr, follower.cli("job", "status", "web").stdout):
        assert f"url: {url}" in text
        assert "gpulayer token create --role invoke --job web" in text
    assert follower.cli("job", "update", "web", "--unset", "keep-prefix").returncode == 0
    assert leader.replica("web")["pid"] == pid
    assert follower.cli("job", "url", "web.7").returncode == 4

    async def url_of_replica() -> str:
        async with gl.aio.connect(f"unix://{follower.socket}") as client:
            return await (await client.job("web")).url(0)

    assert trio.run(url_of_replica) == f"{gateway}/s/web.0/"
    key = follower.client().create_token("invoke", job="web")["token"]

    def is_served() -> bool:
        request = Request(url, headers={"Authorization": f"Bearer {key}"})
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=SECONDS_MAX) as response:
                return b"Directory listing" in response.read()
        except OSError:  # the key has not reached the gateway yet
            return False

    wait_for(is_served)
    wait_for(lambda: len(follower.cli_json("job", "url", "web")["nodes"]) == 2)
    leader.kill9()
    found = follower.cli_json("job", "url", "web")
    assert (found["url"], found["base_url"], found["models"]) == (url, f"{gateway}/v1", ["Qwen/Qwen3"])


@pytest.mark.full
def test_a_taken_gateway_port_is_reported_until_it_is_free(make_daemon: DaemonMaker) -> None:
    relayed = free_port()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        daemon = make_daemon().start("--gateway-port", str(port))
        done = daemon.cli("submit", "--service", "--name", "rpc", "--expose-port", str(relayed), "--", *SERVE)
        assert done.returncode == 0
        (problem,) = daemon.cli_json("status")["nodes"][0]["gateway"]["problems"]
        assert str(port) in problem
        assert problem in done.stderr
        for words in (("status",), ("node", "status", daemon.name)):
            assert " ".join(daemon.cli(*words).stdout.split()).count(problem) == 1
    wait_for(lambda: daemon.cli("job", "url", "rpc").stdout == f"tcp://127.0.0.1:{relayed}\n")
