"""Expose a service from the command line, find its URL on any node, and create a key that the API refuses."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from gpulayer.api.http.application import CLIENT_OPERATIONS
from tests.integration.daemon import SECONDS_MAX
from tests.integration.local_cluster import Hosts

pytestmark = pytest.mark.full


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
