"""Run the stages of a training in a private project, on a daemon with the stand-in engine."""

import json
import os
import shlex
import sys

import pytest

from tests.gateway.harness import request
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import Daemon, wait_for
from tests.integration.run.repository import ended
from tests.integration.traffic import gateway_port
from tests.serving import stand_in_engine
from tests.serving.trainings import written

PRIVATE = '[tool.gpulayer]\nprivate = true\noutputs = ["out"]\n'


@pytest.fixture(scope="module")
def daemon_of_module(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shared")
    engine = shlex.join([sys.executable, stand_in_engine.__file__])
    programs = written(tmp_path_factory.mktemp("bin"), {"vllm": f'#!/bin/sh\nexec {engine} "$@"\n'.encode()})
    (programs / "vllm").chmod(0o755)
    shared = Daemon(directory, config=TWO_GPUS)
    shared.env["PATH"] = f"{programs}:{os.environ['PATH']}"
    try:
        yield shared.start()
    finally:
        shared.end()


def done(project, *arguments):
    job = project.queue("--gpus", "0", *arguments)
    ended(project, job)
    return job


def ok(project, *arguments):
    code, output, errors = project.cli(*arguments)
    assert code == 0, errors
    return output.decode()


def sources_of(project, *arguments):
    """Serve a model, and return the job and the path of each of its sources, with its status."""
    model = json.loads(ok(project, "serve", "--json", *arguments))["id"]
    status = json.loads(ok(project, "job", "status", "--json", model))
    return [(each["job"], each["path"]) for each in status["weight_sources"]], status


def start_of(node, job):
    """Return the engine's arguments and files."""
    port = gateway_port(node)
    return wait_for(lambda: (found := request(port, "GET", f"/s/{job}/version")).status == 200 and found).json
