"""One GPU, one model, and its owner's training, with default options."""

import json
import os
import shlex
from pathlib import Path

import pytest

from tests.fakes.hub import gguf
from tests.integration.daemon import wait_for
from tests.integration.programs import PYTHON
from tests.serving.models import llama_server
from tests.serving.serve_command import in_background

ONE_GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "NVIDIA L4"\nmemory = "24GiB"\n'
ENGINE = """
import http.server, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'data: {"choices": [{"delta": {"content": "Paris"}}]}\\n\\n')

    do_POST = do_GET

http.server.HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.full)])
def node(request, make_daemon, tmp_path):
    if request.param == "real":
        from tests.serving.smollm2 import model_path

        llama_server()
        model = model_path()
    else:
        (model := tmp_path / "small.gguf").write_bytes(gguf())
        (tmp_path / "llama-server").write_text(f"#!/bin/sh\nexec {shlex.join([*PYTHON, '-c', ENGINE])}\n")
        (tmp_path / "llama-server").chmod(0o755)
    daemon = make_daemon(config=ONE_GPU, env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}).start()
    served = daemon.cli("serve", str(model), "--name", "chat")
    assert served.returncode == 0, served.stderr
    return daemon


def answers_on_cpu(node):
    done = node.cli("chat", "chat", "What is the capital of France? Answer in one word.")
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()
    return "answers on a CPU" in done.stderr


def test_a_training_starts_at_once_and_the_chat_goes_on(node):
    assert not answers_on_cpu(node)
    with in_background(node, "run", "--name", "train", "--", "sh", "-c", "echo step $((0+1)); exec sleep 600") as run:
        run.wait_for("step 1")
        assert answers_on_cpu(node)
        assert "answers on a CPU" in node.cli("job", "status", "chat").stdout
        stand_in = node.job("chat-on-cpu")
        assert Path(f"/proc/{stand_in['replicas'][0]['pid']}/oom_score_adj").read_text() == "1000\n"
        assert "chat-on-cpu" not in json.dumps(node.cli_json("export"))
    node.wait_ready("chat")
    wait_for(lambda: not answers_on_cpu(node))
    assert node.wait_ended(stand_in["id"])["reason"]["text"] == "chat has a GPU again"


@pytest.mark.full
def test_the_error_names_the_training_if_the_cpu_is_no_way_out(node):
    with in_background(node, "run", "--name", "train", "--timeout", "2h", "--", "sh", "-c", "pwd; exec sleep 600"):
        node.wait_job("chat", lambda status: status["state"] == "idle" and not status["replicas"])
        assert answers_on_cpu(node)
        os.kill(node.replica("chat-on-cpu")["pid"], 9)
        node.wait_ended("chat-on-cpu")
        refused = node.cli("chat", "chat", "Hello").stderr
        assert "batch work holds its GPUs (train), and it cannot use a CPU" in refused
        assert "try again when that work has ended" in refused
        assert node.job("train")["state"] == "running"


@pytest.mark.full
@pytest.mark.parametrize("node", ["fake"], indirect=True)
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_an_update_leaves_the_gpus_to_serve(node, tmp_path, is_of_earlier_release):
    job = node.client().job("chat")
    record = json.loads(job.spec()["env"]["SERVE_PLAN"])
    if is_of_earlier_release:
        job.update(env={"SERVE_PLAN": json.dumps(record | {"given": None})}, min_healthy=0)
    done = node.cli("serve", str(tmp_path / "small.gguf"), "--update", "--", "--temp", "0.2")
    assert done.returncode == 0, done.stderr
    assert job.spec()["command"][-2:] == ["--temp", "0.2"]
    assert json.loads(job.spec()["env"]["SERVE_PLAN"])["builds"]["on_cpu"] == record["builds"]["on_cpu"]


@pytest.mark.full
@pytest.mark.parametrize("node", ["fake"], indirect=True)
def test_serve_does_not_wait_for_the_gpu_of_a_model_on_the_cpu(node, tmp_path):
    with in_background(node, "run", "--", "sh", "-c", "echo step $((0+1)); exec sleep 600") as run:
        run.wait_for("step 1")
        assert answers_on_cpu(node)
        for change in ([], ["--update", "--private"], ["--update", "--", "--temp", "0.2"]):
            done = node.cli("serve", str(tmp_path / "small.gguf"), "--name", "chat", "--wait", "10s", *change)
            assert done.returncode == 0, done.stderr
            assert "OPENAI_BASE_URL" in done.stdout
            assert ("untested" in done.stderr) == ("--temp" in change)
            assert answers_on_cpu(node)

        def has_new_options():
            """A stand-in gets another name if the one before it is still finishing its requests."""
            client = node.client()
            stand_ins = [each["id"] for each in client.jobs() if each["name"].startswith("chat-on-cpu")]
            return {"--temp" in client.job(id).spec()["command"] for id in stand_ins} == {True}

        wait_for(lambda: answers_on_cpu(node) and has_new_options())
        change = ["--update", "--gpus", "0.125", "--wait", "25s", "--", "--temp", "0.3"]
        only_on_gpus = node.cli("serve", str(tmp_path / "small.gguf"), *change)
        assert only_on_gpus.returncode == 0, only_on_gpus.stderr
        assert "is idle" in only_on_gpus.stderr
