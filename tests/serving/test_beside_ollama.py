"""The table in docs/guides/ollama-and-gpustack.md, with real Ollama and real llama.cpp on one file."""

import re
import shutil
from contextlib import closing

import httpx
import pytest

from tests.fakes.hub import FakeHub
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon, wait_for
from tests.integration.traffic import gateway_port
from tests.serving import smollm2
from tests.serving.ollama import ollama_in

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(not (shutil.which("ollama") and shutil.which("llama-server")), reason="needs both programs"),
]
MODEL = "smollm2:360m"
REPOSITORY = "HuggingFaceTB/SmolLM2-360M-Instruct-GGUF"
SETTINGS = {
    "OLLAMA_CONTEXT_LENGTH": "512",
    "OLLAMA_NUM_PARALLEL": "2",
    "OLLAMA_FLASH_ATTENTION": "1",
    "OLLAMA_KV_CACHE_TYPE": "q8_0",
    "OLLAMA_MAX_LOADED_MODELS": "1",
}


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    home = tmp_path_factory.mktemp("ollama")
    with ollama_in(home, OLLAMA_MODELS=str(home / "elsewhere"), **SETTINGS) as ollama:
        ollama.create(MODEL, smollm2.model_path(), "PARAMETER num_thread 1", "PARAMETER temperature 0")
        yield ollama


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        hub.add(REPOSITORY, {"small-f16.gguf": smollm2.model_path().read_bytes()})
        yield hub


@pytest.fixture(scope="module")
def shared_node(hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("beside")
    daemon = Daemon(home, env=hub.env(home / "hf"))
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.fixture
def node(shared_node):
    run(shared_node, "serve", MODEL, "--name", "small", "--public", "--gpus", "0", "--", "--threads", "1")
    yield shared_node
    cancel_live_jobs(shared_node)


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def update(node, *arguments):
    return run(node, "serve", MODEL, "--update", *arguments)


def call(server, path, body=None, **headers):
    port = gateway_port(server) if isinstance(server, Daemon) else server.port
    url = f"http://127.0.0.1:{port}{path}"
    return httpx.request("POST" if body else "GET", url, json=body, headers=headers, timeout=120, trust_env=False)


def chat(server, text="The capital of France is", model=MODEL, **options):
    body = {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": 12, "temperature": 0}
    return call(server, "/v1/chat/completions", body | options)


def loaded(ollama):
    return {model["name"]: model for model in call(ollama, "/api/ps").json()["models"]}


def test_run_ps_and_the_cpu(node, ollama):
    for server in (node, ollama):
        assert "Paris" in chat(server).text
    assert loaded(ollama)[MODEL]["size_vram"] == 0
    assert "small" in run(node, "job", "list")
    assert "eval rate" in ollama.cli("run", "--verbose", MODEL, "What is the capital of France?").stderr
    assert chat(node).json()["timings"]["predicted_per_second"] > 0


def test_a_copy_is_a_route(node, ollama):
    ollama.cli("cp", MODEL, "copy")
    run(node, "route", "set", "copy", "small")
    wait_for(lambda: chat(node, model="copy").is_success)
    assert chat(ollama, model="copy").is_success
    run(node, "route", "remove", "copy")


def test_only_ollama_loads_a_stopped_model_for_a_request(node, ollama):
    ollama.cli("stop", MODEL)
    run(node, "job", "scale", "small", "0")
    assert chat(ollama).is_success
    wait_for(lambda: chat(node).status_code == 503)


def test_both_unload_a_model_after_its_time_and_load_it_again(node, ollama):
    call(ollama, "/api/generate", {"model": MODEL, "keep_alive": "1s"})
    update(node, "--scale-down-after", "1s")
    wait_for(lambda: MODEL not in loaded(ollama))
    node.wait_job("small", lambda status: status["state"] == "idle")
    assert [chat(server).status_code for server in (node, ollama)] == [200, 200]


def test_settings_add_up_but_only_ollama_cuts_a_long_prompt(node, ollama):
    update(node, "--", "--parallel", "2", "--ctx-size", "1024")
    update(node, "--", "--flash-attn", "on", "--cache-type-k", "q8_0", "--cache-type-v", "q8_0")
    update(node, "--", "--temp", "0.25", "--reasoning", "off")
    settings = call(node, "/s/small/props").json()["default_generation_settings"]
    assert (settings["n_ctx"], settings["params"]["temperature"]) == (512, 0.25)
    assert [chat(server, "word " * 600).status_code for server in (node, ollama)] == [400, 200]
    assert loaded(ollama)[MODEL]["context_length"] == 512


def test_only_ollama_counts_loaded_models(node, ollama):
    other = ollama.home / "other.gguf"
    other.write_bytes(smollm2.model_path().read_bytes()[:-4] + bytes(4))
    ollama.create("other", other, "PARAMETER num_thread 1")
    run(node, "serve", str(other), "--public", "--", "--threads", "1")
    for server in (node, ollama):
        assert [chat(server, model=name).status_code for name in (MODEL, "other")] == [200, 200]
    assert list(loaded(ollama)) == ["other:latest"]
    assert [node.job(name)["ready"] for name in ("small", "other")] == [1, 1]


def test_only_ollama_refuses_other_origins(node, ollama):
    key = node.cli_json("token", "create", "--role", "invoke")["token"]
    headers = {"Origin": "https://app.test", "Authorization": f"Bearer {key}"}
    assert call(ollama, "/v1/models", **headers).status_code == 403
    wait_for(lambda: call(node, "/v1/models", **headers).headers.get("Access-Control-Allow-Origin"))


def test_both_keep_models_on_another_disk(node, ollama):
    assert list((ollama.home / "elsewhere/blobs").iterdir())
    run(node, "job", "scale", "small", "0")
    node.stop()
    (node.data_dir / "weights").rename(node.home / "elsewhere")
    (node.data_dir / "weights").symlink_to(node.home / "elsewhere")
    run(node.start(), "job", "scale", "small", "1")
    wait_for(lambda: chat(node).is_success)


def test_serve_names_the_lines_of_a_real_modelfile(shared_node, ollama):
    ollama.create("pirate", MODEL, "SYSTEM You are a pirate.", "PARAMETER top_k 5")
    lines = ollama.cli("show", "--modelfile", "pirate").stdout.splitlines()
    blob = next(line.removeprefix("FROM ") for line in lines if line.startswith("FROM "))
    said = run(shared_node, "serve", blob, "--model", "pirate", "--dry-run")
    assert re.search(r"pirate:latest \(SYSTEM, PARAMETER [\w ]*temperature top_k", said), said
    ollama.cli("rm", "pirate")


def test_an_update_and_the_removal(node, ollama, hub):
    newer = hub.add(REPOSITORY, {"small-f16.gguf": smollm2.model_path().read_bytes(), "README.md": b"new"})
    run(node, "serve", f"{MODEL}@main", "--update")
    assert newer.commit[:8] in run(node, "model", "list")
    assert chat(node).is_success
    assert node.cli("model", "remove", MODEL).returncode
    run(node, "job", "cancel", MODEL, "--wait", "1m")
    run(node, "model", "remove", MODEL)
    ollama.cli("rm", MODEL)
    assert MODEL not in ollama.cli("list").stdout
