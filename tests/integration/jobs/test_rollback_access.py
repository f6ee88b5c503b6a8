"""Every access option against every kind of rollback, with a real daemon."""

import json
import re
import shlex

import pytest

import gpulayer as gl
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.services.access_options import ACCESS_OPTIONS
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon, wait_for
from tests.integration.probing import is_open, status_of
from tests.integration.programs import PYTHON
from tests.own_ports import free_port
from tests.serving.trainings import written
from tests.suite import gate_runs_only

LISTEN = "import os, signal, socket; s = socket.create_server(('127.0.0.1', int(os.environ['PORT']))); signal.pause()"
SERVER = [*PYTHON, "-c", LISTEN]
FAST = ("--min-healthy", "0s")


def narrowing(name):
    """Return the options of an open service, and the change of one option that closes it."""
    return {
        "expose": ({"expose": True}, {"expose": None}),
        "models": ({"model": ["m"]}, {"model": None}),
        "public": ({"expose": True, "public": True}, {"public": None}),
        "shared": ({"expose": True, "shared": True}, {"shared": None}),
        "private": ({"expose": True}, {"private": True}),
        "expose_port": ({"expose": True, "expose_port": free_port()}, {"expose_port": None}),
    }[name]


KINDS = {
    "plain": lambda node: node.cli("job", "rollback", "web", *FAST).stderr,
    "named": lambda node: node.cli("job", "rollback", "web", "--to", "1", *FAST).stderr,
    "weights": lambda node: node.cli("job", "rollback", "web", "--weights", *FAST).stderr,
    "python": lambda node: "\n".join(node.client().job("web").rollback(min_healthy=0)["rollback"]["notes"]),
    # The web UI's request. tests/ui/test_rollback.py presses its buttons.
    "page": lambda node: "\n".join(node.call("POST", "/v1/jobs/web/rollback", {})["rollback"]["notes"]),
    "automatic": None,
}
CASES = [f"{name}-{kind}" for name in ACCESS_OPTIONS for kind in KINDS]


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("rollback-access"))
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.fixture
def node(shared_node):
    yield shared_node
    cancel_live_jobs(shared_node)


def access_of(job):
    spec = job.spec()
    return {name: spec[OPTIONS[name].json] for name in ACCESS_OPTIONS}


def settled(node):
    node.wait_job("web", lambda job: job["state"] == "running" and job["rollout"] is None)


def started(node, tmp_path, options):
    weights = [str(written(tmp_path / "1", {"w": b"1"}))]
    job = node.client().submit(gl.service(SERVER, name="web", weights=weights, **options))
    settled(node)
    return job


@pytest.mark.parametrize("case", gate_runs_only(CASES, "private-plain"))
def test_no_rollback_widens_access_and_its_hint_does(node, tmp_path, case):
    name, kind = case.split("-")
    options, change = narrowing(name)
    job = started(node, tmp_path, options)
    opened = access_of(job)
    first_weights = job.spec()["weights"]
    weights = [str(written(tmp_path / "2", {"w": b"2"}))]
    if kind == "automatic":
        flags = [f"--{OPTIONS[name].cli}"] if name == "private" else ["--unset", OPTIONS[name].cli]
        printed = node.cli("job", "update", "web", *flags, "--", "false").stderr
    else:
        job.update(weights=weights, min_healthy=0, **change)
        settled(node)
        printed = KINDS[kind](node)
    if case in ("expose-automatic", "models-automatic"):
        # Leaving the gateway opens the service's own port, so the change waits for the update to succeed.
        assert access_of(job) == opened
        assert "keeps its access until the update has succeeded" in printed
        return
    assert bool(access_of(job)[name]) != bool(opened[name]), printed
    assert job.spec()["weights"] == first_weights
    if kind != "weights":  # it prints no such command
        settled(node)
        command = re.search("to widen it.*?, run gpulayer (.*)", printed)[1]
        assert node.cli(*shlex.split(command)).returncode == 0
        assert access_of(job) == opened


def test_a_rollback_names_a_replaced_key_of_the_engine_without_showing_it(node, tmp_path):
    job = started(node, tmp_path, {"expose": True, "public": True, "env": {"VLLM_API_KEY": "leaked"}})
    job.update(env={"VLLM_API_KEY": "rotated"}, min_healthy=0)
    settled(node)
    printed = KINDS["plain"](node)
    assert not job.spec()["public"]
    assert "the engine's own key is that of the earlier revision" in printed
    assert "leaked" not in printed


def test_a_rollback_that_takes_a_scripts_key_away_closes_its_relayed_port(node, tmp_path):
    port = free_port()
    (script := tmp_path / "serve.sh").write_text(f"exec {shlex.join(PYTHON)} -m http.server --bind $HOST $PORT")
    job = node.client().submit(gl.service(["sh", str(script)], name="web", expose_port=port))
    settled(node)
    assert node.cli("job", "update", "web", *FAST, "--", "sh", str(script), "--api-key", "k1").returncode == 0
    wait_for(lambda: is_open(port))

    printed = KINDS["plain"](node)
    wait_for(lambda: not is_open(port))
    assert status_of(job.url_document()["url"]) == 401
    assert "k1" not in printed

    command = re.search("to widen it.*?, run gpulayer (.*)", printed)[1]
    assert node.cli(*shlex.split(command)).returncode == 0
    wait_for(lambda: is_open(port))


def test_the_hint_for_making_a_public_service_private_works(node, tmp_path):
    job = started(node, tmp_path, {"expose": True, "public": True})
    refusal = node.cli("job", "update", "web", "--private").stderr
    assert "an update needs --unset" in refusal
    assert node.cli("job", "update", "web", "--private", "--unset", "public").returncode == 0
    assert job.spec()["private"]


@pytest.mark.full
@pytest.mark.parametrize("how", ["file", "unset", "apply"])
def test_an_explicit_change_still_widens_access(node, tmp_path, how):
    spec = f"expose = true\ncommand = {json.dumps(SERVER)}\n"
    file = tmp_path / "web.toml"
    header = 'set = "test"\n[services.web]\n' if how == "apply" else ""
    if how == "apply":
        file.write_text(f"{header}{spec}private = true\n")
        assert (done := node.cli("apply", str(file))).returncode == 0, done.stderr
    else:
        started(node, tmp_path, {"expose": True, "private": True})
    file.write_text(header + spec)
    command = {
        "file": ("job", "update", "web", "--file", str(file), *FAST),
        "unset": ("job", "update", "web", "--unset", "private"),
        "apply": ("apply", str(file)),
    }[how]
    assert (done := node.cli(*command)).returncode == 0, done.stderr
    assert not node.client().job("web").spec()["private"]
