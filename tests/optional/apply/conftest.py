"""One daemon for each file, with a GPU, a hub, and an engine that never becomes ready."""

import os
from contextlib import closing
from functools import partial

import pytest

from tests.fakes.hub import FakeHub, chat_model
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import Daemon, wait_for
from tests.optional.apply.applying import write


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        hub.add("org/tiny", chat_model())
        yield hub


@pytest.fixture(scope="module")
def node(hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("apply")
    (home / "vllm").write_text("#!/bin/sh\nexec sleep 300\n")
    (home / "vllm").chmod(0o755)
    daemon = Daemon(home, config=ONE_GPU, env=hub.env(home / "hf") | {"PATH": f"{home}:{os.environ['PATH']}"})
    try:
        daemon.start().client().set_secret("HOOK", "http://127.0.0.1:1/")
        yield daemon
    finally:
        daemon.end()


@pytest.fixture
def files(node, tmp_path):
    """Write files to the test's directory. Afterwards, remove everything that the cluster has."""
    yield partial(write, tmp_path)
    client = node.client()
    for each in client.jobs():
        node.cancel(each["id"])
    exported = client.export()
    for remove, names in (
        (client.remove_schedule, exported["schedules"]),
        (client.remove_route, reversed(exported["routes"])),
        (client.remove_quota, exported["quotas"]),
        (client.remove_destination, exported["notifications"]),
    ):
        for name in names:
            remove(name)
    client.apply({"policy": {}, "limits": {owner: {} for owner in exported["limits"]}}, "defaults")
    client.apply({}, "defaults")
    wait_for(lambda: not client.jobs())
