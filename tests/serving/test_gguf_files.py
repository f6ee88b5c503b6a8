"""GGUF adapters, Ollama's files and models beside an applied file, with a real daemon."""

import json
import os
import random
import re
import shutil
import struct
import subprocess
from contextlib import closing
from urllib.parse import urlsplit

import pytest

import gpulayer as gl
from tests.fakes.hub import FakeHub, chat_model, gguf, safetensors
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon
from tests.own_ports import free_port
from tests.serving.models import ask, llama_server

SMOLLM2_WIDTH = 576
RANK = 8


def adapter(architecture="llama"):
    """Return an adapter for SmolLM2 as convert_lora_to_gguf.py lays it out. Its noise ruins every answer."""

    def text(value):
        return struct.pack("<Q", len(value)) + value.encode()

    keys = {"general.architecture": architecture, "general.type": "adapter", "adapter.type": "lora"}
    header = b"GGUF" + struct.pack("<IQQ", 3, 2, len(keys))
    for key, value in keys.items():
        header += text(key) + struct.pack("<I", 8) + text(value)
    count = SMOLLM2_WIDTH * RANK
    header += text("blk.0.attn_output.weight.lora_a") + struct.pack("<IQQIQ", 2, SMOLLM2_WIDTH, RANK, 0, 0)
    header += text("blk.0.attn_output.weight.lora_b") + struct.pack("<IQQIQ", 2, RANK, SMOLLM2_WIDTH, 0, 4 * count)
    noise = random.Random(0).choices((-3.0, 3.0), k=2 * count)
    return header + bytes(-len(header) % 32) + struct.pack(f"<{len(noise)}f", *noise)


@pytest.fixture(scope="module")
def hub():
    with closing(FakeHub()) as hub:
        hub.add("org/base", {"base-Q8_0.gguf": gguf()})
        hub.add("org/plain", chat_model())
        hub.add("org/sql", {"sql-f16.gguf": adapter()})
        hub.add("org/qwen", {"sql-f16.gguf": adapter("qwen3")})
        hub.add("org/peft", {"adapter_config.json": b'{"r": 8}', "adapter_model.safetensors": safetensors()})
        yield hub


@pytest.fixture(scope="module")
def shared_node(hub, tmp_path_factory):
    home = tmp_path_factory.mktemp("gguf")
    # A plan needs only the program's presence. The real one comes first on PATH.
    (home / "llama-server").symlink_to("/bin/false")
    daemon = Daemon(home, env=hub.env(home / "hf") | {"PATH": f"{os.environ['PATH']}:{home}"})
    try:
        yield daemon.start()
    finally:
        daemon.end()
        shutil.rmtree(home / "data/weights", ignore_errors=True)


@pytest.fixture
def node(shared_node):
    yield shared_node
    cancel_live_jobs(shared_node)


def plan(node, source, **options):
    return node.client().plan_model(gl.model(source, **options))


def test_a_name_of_ollama_is_planned_pulled_and_removed(node, hub):
    hub.add("Qwen/Qwen3-32B-GGUF", {"Qwen3-32B-Q4_K_M.gguf": gguf(), "Qwen3-32B-Q8_0.gguf": gguf()})
    planned = plan(node, "qwen3:32b")
    assert (planned["spec"]["name"], planned["spec"]["model"]) == ("qwen3-32b", ["qwen3:32b"])
    assert "qwen3:32b is Qwen/Qwen3-32B-GGUF:Q4_K_M on the hub" in planned["notes"]
    pulled = node.cli_json("model", "pull", "qwen3:32b")["reference"]
    assert node.client().remove_weights("qwen3:32b")["removed"] == [pulled]


@pytest.mark.full
def test_an_update_keeps_the_model_of_a_tag_that_ollama_has_moved(node, hub):
    hub.add("Qwen/Qwen3-4B-GGUF", {"Qwen3-4B-Q4_K_M.gguf": gguf()})
    hub.add("ggml-org/Qwen3-4B-Thinking-2507-Q8_0-GGUF", {"qwen3-4b-thinking-2507-q8_0.gguf": gguf()})
    assert "Thinking-2507" in plan(node, "qwen3:4b")["spec"]["weights"][0]
    node.client().submit(gl.model("Qwen/Qwen3-4B-GGUF", model="qwen3:4b"))
    updated = plan(node, "qwen3:4b", merge=True, env={"A": "1"})
    assert updated["spec"]["weights"][0].startswith("hf://Qwen/Qwen3-4B-GGUF@")
    assert updated["service"]["changes"] == ["env.A: added"]


def test_a_model_with_a_gguf_adapter_has_only_the_adapters_name(node):
    spec = plan(node, "org/base", lora="org/sql")["spec"]
    assert (spec["name"], spec["model"]) == ("sql", ["org/sql"])
    assert '--lora "$GPULAYER_WEIGHTS_1"/sql-f16.gguf' in spec["command"][2]
    assert plan(node, "org/base", lora="org/sql", model="mine")["spec"]["model"] == ["mine"]


@pytest.mark.full
def test_a_changed_option_keeps_the_adapters_commit(node, hub):
    first = hub.add("org/moving", {"a.gguf": adapter()}).commit
    node.client().submit(gl.model("org/base", lora="org/moving"))
    assert hub.add("org/moving", {"b.gguf": adapter()}).commit != first
    changed = plan(node, "org/base", lora="org/moving", arguments=["--threads", "1"], update=True)
    assert first in changed["spec"]["weights"][1]


@pytest.mark.parametrize(
    ("source", "lora", "expected"),
    [
        ("org/base", "org/peft", "convert_lora_to_gguf.py"),
        ("org/plain", "org/sql", "a GGUF file of the base model"),
        ("org/base", "org/qwen", "is for the architecture 'qwen3'"),
        ("org/base", "org/base", "is a whole model"),
        ("org/base", {"a": "org/sql", "b": "org/sql"}, "once for each adapter"),
    ],
)
def test_an_adapter_that_cannot_work_is_refused_with_the_next_step(node, source, lora, expected):
    with pytest.raises(gl.GpulayerError) as raised:
        plan(node, source, lora=lora)
    assert expected in f"{raised.value.message} {raised.value.hint}"


def test_a_gguf_file_needs_no_suffix(node, tmp_path):
    (blob := tmp_path / f"sha256-{'a' * 64}").write_bytes(gguf())
    (other := tmp_path / f"sha256-{'b' * 64}").write_text("{{ .Prompt }}")
    assert f"/{blob.name} " in plan(node, blob)["spec"]["command"][2]
    for wrong in (other, tmp_path):
        with pytest.raises(gl.GpulayerError) as raised:
            plan(node, wrong)
        assert "ollama show --modelfile" in raised.value.hint


def test_an_applied_file_names_models_beside_it(node, tmp_path):
    (tmp_path / "models/tiny").mkdir(parents=True)
    (tmp_path / "models/tiny/tiny-Q8_0.gguf").write_bytes(gguf())
    (tmp_path / "sql.gguf").write_bytes(adapter())
    (file := tmp_path / "cluster.toml").write_text(
        '[models.a]\nsource = "models/tiny"\n[models.b]\nsource = "models/tiny:Q8_0"\nlora = "sql.gguf"\n'
    )
    done = node.cli("apply", str(file), "--yes")
    assert done.returncode == 0, done.stderr
    weights = [each for name in "ab" for each in node.call("GET", f"/v1/jobs/{name}/spec")["weights"]]
    assert [each.partition(":")[0] for each in weights] == ["upload"] * 3


def stored_by_ollama(node, model, directory):
    """Import a model into a real Ollama, and return the file that it reports."""
    if (ollama := shutil.which("ollama")) is None:
        pytest.skip("ollama is not on PATH")
    closed_port = f"http://127.0.0.1:{free_port()}"
    env = {"OLLAMA_NO_CLOUD": "1", "HTTP_PROXY": closed_port, "HTTPS_PROXY": closed_port}
    script = 'HOME=$PWD OLLAMA_HOST=$GPULAYER_HOST:$GPULAYER_PORT exec "$0" serve'
    job = node.submit(["sh", "-c", script, ollama], env=env)
    replica = node.wait_replica(job, lambda replica: replica["state"] == "ready")
    env |= {"OLLAMA_HOST": replica["endpoint"], "HOME": str(directory)}
    (directory / "Modelfile").write_text(f"FROM {model}\n")
    subprocess.run([ollama, "create", "tiny"], cwd=directory, env=env, check=True, capture_output=True, timeout=120)
    shown = subprocess.check_output([ollama, "show", "--modelfile", "tiny"], env=env, text=True, timeout=60)
    return re.search("^FROM (.*)", shown, re.MULTILINE)[1]


@pytest.mark.full
def test_llama_cpp_serves_ollamas_file_with_and_without_an_adapter(node, tmp_path):
    blob = stored_by_ollama(node, llama_server().model, tmp_path)
    (lora := tmp_path / "my noise.gguf").write_bytes(adapter())
    for options in (["--model", "tiny"], ["--lora", str(lora)]):
        done = node.cli("serve", blob, *options, "--public", "--json", "--", "--threads", "1", "--ctx-size", "2048")
        assert done.returncode == 0, done.stderr
    gateway = urlsplit(json.loads(done.stdout)["base_url"]).netloc

    def answer(model):
        body = {"model": model, "prompt": "The capital of France is", "max_tokens": 4, "temperature": 0}
        return ask(gateway, "/v1/completions", json.dumps(body))[1]["choices"][0]["text"]

    assert "Paris" in answer("tiny")
    assert "Paris" not in answer("my-noise")
