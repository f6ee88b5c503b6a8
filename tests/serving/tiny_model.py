"""A daemon with one GPU and a hub with one model, which the tests of a file share."""

from contextlib import closing

import pytest

from tests.fakes.hub import FakeHub, chat_model
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon
from tests.serving.serve_command import chatty_engine, offline_index

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 1\n'


@pytest.fixture(scope="module")
def shared_hub():
    with closing(FakeHub()) as hub:
        yield hub


@pytest.fixture
def hub(shared_hub):
    shared_hub.refusal, shared_hub.refuses_only_files, shared_hub.refused = None, False, []
    shared_hub.add("org/Tiny-1.5", chat_model())
    return shared_hub


@pytest.fixture(scope="module")
def shared_node(shared_hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("again")
    daemon = Daemon(home, config=GPU, env=shared_hub.env(home / "hf") | offline_index(home))
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.fixture
def node(shared_node, hub):
    yield shared_node
    cancel_live_jobs(shared_node)


def serve(node, *arguments, model="org/Tiny-1.5", code=0):
    done = node.cli("serve", model, *chatty_engine(node.home), *arguments)
    assert done.returncode == code, done.stderr
    return done


def spec_of(node, job="tiny-1-5"):
    return node.call("GET", f"/v1/jobs/{job}/spec")


def pid_of(node, job="tiny-1-5"):
    [pid] = [each["pid"] for each in node.job(job)["replicas"] if each["state"] == "ready"]
    return pid
