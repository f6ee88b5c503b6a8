"""`gpulayer serve`, `chat` and `gl.model`, with a real daemon, a hub on loopback and a stand-in for vLLM."""

import json
import os
import shlex
import subprocess
import zipfile
from contextlib import closing
from pathlib import Path

import pytest

import gpulayer as gl
from tests.fakes.hub import FakeHub, chat_model, safetensors
from tests.gateway.harness import request
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon, interrupted, wait_for
from tests.integration.local_cluster import SLEEP
from tests.integration.programs import PYTHON
from tests.integration.traffic import gateway_port

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 1\n'
STAND_IN = Path(__file__).with_name("stand_in_engine.py")
ENGINE = f'exec {shlex.join([*PYTHON, str(STAND_IN)])} "$@"'
ADDRESS = "--host $GPULAYER_HOST --port $GPULAYER_PORT"


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        hub.add("org/Tiny-1.5B", chat_model() | {"pytorch_model.bin": b"x" * 2000, "onnx/config.json": b"{}"})
        hub.add("org/other", chat_model())
        adapter = json.dumps({"r": 12, "base_model_name_or_path": "org/Tiny-1.5B"}).encode()
        hub.add("org/sql", {"adapter_config.json": adapter, "adapter_model.safetensors": safetensors()})
        yield hub


@pytest.fixture(scope="module")
def shared_node(hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("serve")
    (home / "vllm").write_text(f"#!/bin/sh\n{ENGINE}\n")
    (home / "vllm").chmod(0o755)
    env = {"PATH": f"{home}:{os.environ['PATH']}", "UV_FIND_LINKS": str(home), "UV_OFFLINE": "1"}
    daemon = Daemon(home, config=GPU, env=hub.env(home / "hf") | env)
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.fixture
def node(shared_node):
    yield shared_node
    cancel_live_jobs(shared_node)


def start_of(node, job):
    """A gateway learns of a new service a moment after its submit."""
    port = gateway_port(node)
    return wait_for(lambda: (found := request(port, "GET", f"/s/{job}/version")).status == 200 and found).json


def test_a_name_becomes_an_endpoint_with_a_working_curl_line_and_a_chat(node):
    done = node.cli("serve", "org/Tiny-1.5B")
    assert done.returncode == 0, done.stderr
    assert "chat with vllm (installed) on 0.125 x Test, with a context of 4096" in done.stderr
    assert '"content": "Hello!|"' in subprocess.check_output(
        ["sh", "-c", done.stdout], text=True, stderr=subprocess.DEVNULL
    )
    keys = len(node.client().tokens())
    chat = node.cli("chat", "org/Tiny-1.5B", "--system", "s", stdin="a\n\nb\x1b[2J\n")
    assert (chat.stdout.splitlines()[0], chat.stdout.splitlines()[1][:10]) == ("s|a|", "s|a|s|a||b"), chat.stderr
    assert ("\x1b" in chat.stdout, len(node.client().tokens())) == (False, keys)
    assert "status 401" in node.cli("chat", "tiny-1-5b", "hi", env={"GPULAYER_KEY": "wrong"}).stderr
    missing = node.cli("chat", "org/none").stderr
    assert ("gpulayer serve org/none" in missing, "org/Tiny-1.5B" in missing) == (True, True)


@pytest.mark.full
def test_options_override_the_plan_and_only_the_served_files_are_fetched(node):
    options = ("--name", "m", "--public", "--gpus", "0.5", "--model", "$(id)", "--lora", "s=org/sql", "--json")
    done = node.cli("serve", "org/Tiny-1.5B", *options, "--", "--max-model-len=2048", "a b")
    assert json.loads(done.stdout)["key"] is None, done.stderr
    start = start_of(node, "m")
    assert start["files"] == ["config.json", "model.safetensors", "tokenizer_config.json"]
    line = shlex.join(start["arguments"])
    for expected in (
        "--served-model-name '$(id)'",
        "--gpu-memory-utilization 0.46",
        "--max-lora-rank 16 --lora-modules s=/",
    ):
        assert expected in line
    assert (line.count("--max-model-len"), start["arguments"][-1]) == (1, "a b")
    assert node.job("m")["gateway"]["models"] == ["$(id)", "s"]


@pytest.mark.full
def test_a_dry_run_prints_the_arithmetic_and_a_job_file_for_the_same_job(node, tmp_path):
    options = ("org/other", "--env", "A=1", "--check-interval", "2s", "--no-move", "--replicas", "2")
    (file := tmp_path / "job.toml").write_text(node.cli("serve", *options, "--dry-run").stdout)
    assert "KV cache" in file.read_text()
    assert node.call("GET", "/v1/jobs")["jobs"] == []
    specs = []
    for command in (("submit", "--file", str(file)), ("serve", *options)):
        job = node.cli_json(*command, "--detach")["id"]
        specs.append(node.call("GET", f"/v1/jobs/{job}/spec"))
        node.cancel(job), node.wait_ended(job)
    assert specs[0] == specs[1]
    assert (specs[0]["replicas"], specs[0]["max_replicas"]) == (2, None)


def test_a_model_that_needs_no_group_ignores_the_label_for_its_ranks(node):
    spec = node.cli_json("serve", "org/other", "--same", "rack", "--dry-run")["spec"]
    assert (spec.get("nodes"), spec.get("same")) == (None, None)


@pytest.mark.full
def test_served_models_take_turns_with_a_sweep_on_a_full_cluster(node):
    node.batch(SLEEP, name="sweep", gpus=1, completions=9, preemptible=True, priority=0)
    client = node.client()
    for name in ("org/other", "org/Tiny-1.5B"):
        job = client.submit(gl.model(name, gpus=1, public=True, max_wait_seconds=0.5))
        assert name in start_of(node, job.name)["arguments"]
    assert "org/other" in start_of(node, "other")["arguments"]
    assert node.job("tiny-1-5b")["state"] == "idle"


def test_a_declared_engine_is_installed_once_from_wheels(node, tmp_path):
    with zipfile.ZipFile(node.home / "tiny_engine-1.0-py3-none-any.whl", "w") as wheel:
        wheel.write(STAND_IN, "tiny_engine.py")
        wheel.writestr("tiny_engine-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny-engine\nVersion: 1.0\n")
        wheel.writestr(
            "tiny_engine-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        wheel.writestr("tiny_engine-1.0.dist-info/RECORD", "")
    declared = f'packages = "tiny-engine==1.0"\ncommand = "exec python -m tiny_engine go {{weights}} {ADDRESS}"\n'
    (file := tmp_path / "tiny.toml").write_text(declared + "check_timeout_seconds = 2.5\n")
    for name in ("a", "b"):
        node.client().submit(gl.model("org/other", engine=file, name=name, model=name, public=True, gpus=0))
        assert start_of(node, name)["arguments"][0] == "go"
    assert node.log_path.read_text().count("env://tiny-engine==1.0") == 1


def test_bad_input_is_refused_before_any_gpu_is_taken(node, hub, tmp_path):
    hub.add("org/strange", chat_model(num_attention_heads=None, architectures=["NewForCausalLM"]))
    hub.add("org/bomb", chat_model() | {"model.safetensors": b"\xff" * 16})
    (tmp_path / "typo.toml").write_text('command = "x {wieghts}"\n')
    (tmp_path / "families.toml").write_text('[[family]]\nnmae = "mine"\n')
    for expected, source, options in (
        ("architecture 'NewForCausalLM' is unknown", "org/strange", {}),
        ("'model.safetensors' is malformed", "org/bomb", {}),
        ("gpulayer serve org/Tiny-1.5B --lora org/sql", "org/sql", {}),
        ("no node has more than 1", "org/other", {"gpus": 2}),
        ("is not the name of a model", "a/b/c", {}),
        ("such as org/other", "https://hub.example/org/other/tree/main", {}),
        ("it has no config.json", tmp_path, {}),
        ("use vllm:installed or", "org/other", {"engine": "vllm:source"}),
        ("only [[family]] tables", "org/other", {"families": tmp_path / "typo.toml"}),
        ("nmae", "org/other", {"families": tmp_path / "families.toml"}),
        ("{wieghts} is unknown", "org/other", {"engine": tmp_path / "typo.toml"}),
        ("llama.cpp does not serve chat models in the format safetensors", "org/other", {"engine": "llama.cpp"}),
    ):
        with pytest.raises(gl.GpulayerError) as raised:
            node.client().submit(gl.model(source, **options))
        assert expected in f"{raised.value.message} {raised.value.hint}"
    assert node.call("GET", "/v1/jobs")["jobs"] == []


def test_without_a_daemon_a_local_model_runs_in_the_foreground(shared_node, tmp_path):
    (directory := tmp_path / "my model").mkdir()
    for path, content in chat_model().items():
        (directory / path).write_bytes(content)
    env = shared_node.env | {"GPULAYER_DATA_DIR": str(tmp_path / "data")}
    with open(tmp_path / "out", "w") as out:
        command = [*shared_node.command, "serve", str(directory), "--engine", "vllm"]
        process = subprocess.Popen(
            command, env=env, stdout=out, stderr=subprocess.PIPE, text=True, start_new_session=True
        )
    try:
        wait_for(lambda: "curl" in (tmp_path / "out").read_text() or process.poll() is not None)
        answer = subprocess.run(["sh", tmp_path / "out"], text=True, capture_output=True).stdout
    finally:
        errors = interrupted(process)[1]
    assert "Hello!|" in answer, errors
    assert "my-model is ready at http://" in errors


def test_an_applied_model_takes_families_from_a_file_beside_its_own(node, tmp_path):
    (tmp_path / "families.toml").write_text('[[family]]\nnmae = "mine"\n')
    (file := tmp_path / "cluster.toml").write_text('[models.m]\nsource = "org/other"\nfamilies = "families.toml"\n')
    done = node.cli("apply", str(file), "--dry-run")
    assert (done.returncode, "nmae" in done.stderr) == (2, True), done.stderr
