"""Model servers for tests, real and stand-in, and a client that keeps one under load."""

import http.client
import json
import os
import shlex
import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.programs import PYTHON
from tests.serving import smollm2

PROMPT = json.dumps({"messages": [{"role": "user", "content": "What is the capital of France?"}], "max_tokens": 4})


@dataclass(frozen=True)
class Server:
    program: list[str]
    model: Path
    """A model that loads."""

    def command(self, model=None, *, killed_after=None):
        killer = [] if killed_after is None else ["timeout", "--signal=KILL", str(killed_after)]
        words = shlex.join([*killer, *self.program, "-m", str(model or self.model)])
        return ["/bin/sh", "-c", f"exec {words} --host $HOST --port $PORT"]


def stand_in(directory):
    model = directory / "model"
    model.write_text("the model")
    return Server([*PYTHON, str(Path(__file__).with_name("model_server.py"))], model)


def llama_server():
    program = shutil.which("llama-server")
    if program is None:
        pytest.skip("llama-server is not on PATH; `.ci/run full` installs it with micromamba")
    # At temperature 0 nothing is sampled, so a reply is never empty by chance.
    return Server([program, "-t", "1", "-c", "2048", "--temp", "0"], smollm2.model_path())


def fifo(path):
    """Return a model that loads only when it is written to."""
    os.mkfifo(path)
    return path


def ask(endpoint, path, body=None, *, seconds=SECONDS_MAX):
    """Return the status and the JSON body of one request."""
    connection = http.client.HTTPConnection(endpoint, timeout=seconds)
    try:
        connection.request("GET" if body is None else "POST", path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, json.load(response)
    finally:
        connection.close()


def complete(endpoint):
    """Return the text of one chat completion."""
    status, document = ask(endpoint, "/v1/chat/completions", PROMPT)
    assert status == 200, (status, document)
    return document["choices"][0]["message"]["content"]


def listed(node, job):
    return [each["endpoint"] for each in node.call("GET", f"/v1/jobs/{job}/endpoints")]


class Load:
    """Sends completions, without retries, to each endpoint that `node` lists. An empty list counts as a failure."""

    def __init__(self, node, job):
        self.served = []
        """The endpoint of each successful request."""
        self.failures = []
        self._node, self._job = node, job
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        wait_for(lambda: self.served or self.failures)
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()

    def _run(self):
        turn = 0
        while not self._stop.wait(0.02):
            turn += 1
            try:
                endpoints = listed(self._node, self._job)
                assert endpoints, "no endpoint is listed"
                endpoint = endpoints[turn % len(endpoints)]
                assert complete(endpoint).strip()
                self.served.append(endpoint)
            except Exception as error:  # noqa: BLE001  (any failure is one that a user would see)
                self.failures.append(repr(error))
