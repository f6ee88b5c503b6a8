"""`gpulayer serve` with real models from the hub and real engines, on the CPU."""

import json
import math
import shutil
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from gpulayer.core.serving.engine_features import FEATURES
from tests.fakes.hub import FakeHub
from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon
from tests.serving import random_gguf, smollm2, tool_calls
from tests.serving.feature_probes import Probes
from tests.serving.models import ask, llama_server

pytestmark = pytest.mark.full
openai = pytest.importorskip("openai")

# The first test installs PyTorch.
SERVE_SECONDS_MAX = 540
EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    smollm2.model_path()  # skips without a hub
    daemon = Daemon(home := tmp_path_factory.mktemp("engines"), env={"OMP_NUM_THREADS": "1"})
    try:
        yield daemon.start()
    finally:
        daemon.end()
        shutil.rmtree(home / "data/weights", ignore_errors=True)


@pytest.fixture
def serve(shared_node):
    def serve(*arguments):
        command = [*shared_node.command, "--data-dir", shared_node.data_dir, "serve", "--json", *arguments]
        done = subprocess.run(command, env=shared_node.env, capture_output=True, text=True, timeout=SERVE_SECONDS_MAX)
        assert done.returncode == 0, done.stderr
        found = json.loads(done.stdout)
        return found, openai.OpenAI(base_url=found["base_url"], api_key=found["key"] or "unused", max_retries=0)

    yield serve
    cancel_live_jobs(shared_node)


def answer(client, model):
    response = client.chat.completions.create(model=model, messages=QUESTION, max_tokens=12, temperature=0)
    return response.choices[0].message.content


def test_a_chat_model_needs_no_installed_engine(serve):
    found, client = serve(smollm2.REPOSITORY)
    assert (found["engine"], "Paris" in answer(client, smollm2.REPOSITORY)) == ("transformers", True)


def follows_openais_api(embeddings, model):
    """The model has 512 positions, and sentence-transformers would cut an input at 256."""

    def vector(given, **more):
        return embeddings.create(model=model, input=given, **more).data[0].embedding

    assert vector([101, 7592, 102]) == vector("hello", dimensions=384)
    assert vector("cat " * 300 + "dog " * 100) != vector("cat " * 300 + "car " * 100)
    for problem, given, more in (
        ("maximum context length is 512", "cat " * 511, {}),
        ("check_embedding_ctx_length", [[15339, 1917]], {}),  # OpenAI's tokens, which LangChain sends
        ("has 384 dimensions", "hello", {"dimensions": 64}),
    ):
        with pytest.raises(openai.BadRequestError, match=problem):
            vector(given, **more)


def test_a_matryoshka_model_gives_shorter_unit_vectors(serve):
    found, client = serve(EMBEDDER, "--", "--matryoshka")
    whole, short = (
        client.embeddings.create(model=found["model"], input="hello", **more).data[0].embedding
        for more in ({}, {"dimensions": 64})
    )
    assert short == pytest.approx([each / math.hypot(*whole[:64]) for each in whole[:64]], abs=1e-5)


def test_whisper_transcribes_speech_beyond_its_window_of_thirty_seconds(serve, tmp_path):
    if shutil.which("espeak-ng") is None:
        pytest.skip("needs espeak-ng")
    text = "We are going to the park, and then we are going home. " * 9 + "I would like a cup of coffee."
    subprocess.run(["espeak-ng", "-s", "120", "-w", tmp_path / "speech.wav", text], check=True)
    found, client = serve("openai/whisper-tiny")
    transcribe = partial(client.audio.transcriptions.create, model=found["model"], language="en")
    heard = transcribe(file=tmp_path / "speech.wav", response_format="verbose_json")
    assert (found["task"], heard.duration > 35, "coffee" in heard.segments[-1].text) == ("transcription", True, True)
    with pytest.raises(openai.BadRequestError, match="not audio"):
        transcribe(file=("speech.wav", b"text"))


def test_a_model_loads_its_code_from_another_repository_while_the_engine_is_offline(shared_node, serve, tmp_path):
    hub_client = pytest.importorskip("huggingface_hub")
    source = Path(hub_client.snapshot_download(EMBEDDER, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
    files = {str(each.relative_to(source)): each.read_bytes() for each in source.rglob("*") if each.is_file()}
    config = json.loads(files["config.json"]) | {"auto_map": {"AutoModel": "org/code--ours.Ours"}}
    code = b"from transformers import BertModel\nprint('our code runs', flush=True)\nclass Ours(BertModel): pass\n"
    with closing(FakeHub()) as hub:
        hub.add("org/embedder", files | {"config.json": json.dumps(config).encode()})
        hub.add("org/code", {"ours.py": code, "model.safetensors": b"x" * 2000})
        shared_node.stop()
        try:
            shared_node.start(env=hub.env(tmp_path))
            found, client = serve("org/embedder", "--", "--trust-remote-code")
            assert len(client.embeddings.create(model="org/embedder", input="hello").data[0].embedding) == 384
            assert "our code runs" in shared_node.output(found["id"])
            assert hub.bytes_of("org/code") == len(code)
        finally:
            shared_node.stop()
            shared_node.start()


def test_an_embedding_model_and_a_reranker(serve):
    found, client = serve(EMBEDDER)
    texts = ["How do I get my money back?", "Refunds take five days.", "We are closed on Sundays."]
    question, *others = (each.embedding for each in client.embeddings.create(model=found["model"], input=texts).data)
    near, far = (sum(a * b for a, b in zip(question, each, strict=True)) for each in others)
    assert near > 0.3 > far
    follows_openais_api(client.embeddings, found["model"])
    assert client.models.retrieve(found["model"]).max_model_len == 512
    found, client = serve("cross-encoder/ms-marco-MiniLM-L6-v2", "--public")
    body = json.dumps({"model": found["model"], "query": texts[0], "documents": texts[:0:-1]})
    assert ask(client.base_url.netloc.decode(), "/v1/rerank", body)[1]["results"][0]["index"] == 1


def test_a_gguf_file_is_served_by_llama_cpp(serve, shared_node):
    found, client = serve(str(llama_server().model), "--", "--threads", "1")
    assert (found["engine"], "Paris" in answer(client, "smollm2")) == ("llama.cpp", True)
    assert shared_node.cli("chat", "smollm2", "Say hello.").stdout.strip()


def test_a_forced_tool_call_and_its_result_pass_through_the_gateway(serve, tmp_path):
    anthropic = pytest.importorskip("anthropic")
    (template := tmp_path / "tools.jinja").write_text(tool_calls.TEMPLATE)
    found, client = serve(str(llama_server().model), "--", "--threads", "1", "--chat-template-file", str(template))
    tool_calls.through_openai(client, "smollm2")
    url = found["base_url"].removesuffix("/v1")
    tool_calls.through_anthropic(anthropic.Anthropic(base_url=url, api_key=found["key"], max_retries=0), "smollm2")


def copy_of(repository, directory):
    hub_client = pytest.importorskip("huggingface_hub")
    source = hub_client.snapshot_download(repository, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    return shutil.copytree(source, directory)


def change_json(path, **keys):
    path.write_text(json.dumps(json.loads(path.read_text()) | keys))


def probes_of(found):
    return Probes(found["base_url"], found["model"], found["key"])


def missing(probes, *more):
    features = ("tools", "tool_choice", "json_schema", "responses", "messages", *more)
    return {feature for feature in features if not getattr(probes, feature)()}


def test_llama_cpp_has_the_features_of_its_row(serve, tmp_path):
    """test_gguf_files.py has its adapters."""
    (model := tmp_path / "seeing").mkdir()
    shutil.copy(llama_server().model, model)
    random_gguf.write_projector(model / "mmproj-f32.gguf", text_width=576)
    (template := tmp_path / "tools.jinja").write_text(tool_calls.TEMPLATE)
    found, _ = serve(str(model), "--", "--threads", "1", "--chat-template-file", str(template))
    assert missing(probes_of(found), "images") == set(found["lacks"])
    assert probes_of(found).named_tool_choice() == ("tool_choice" not in FEATURES["llama.cpp"].gaps)


def test_transformers_has_the_features_of_its_row(serve, tmp_path):
    model = copy_of(smollm2.REPOSITORY, tmp_path / "calling")
    (model / "chat_template.jinja").write_text(tool_calls.TEMPLATE)
    change_json(model / "tokenizer_config.json", response_template=tool_calls.RESPONSE_TEMPLATE)
    found, _ = serve(str(model), "--", "--dtype", "float32")
    assert missing(probes_of(found)) | {"adapters"} == set(found["lacks"])


def test_transformers_returns_no_tool_call_of_a_model_whose_format_it_does_not_know(serve, tmp_path):
    model = copy_of(smollm2.REPOSITORY, tmp_path / "unknown")
    (model / "chat_template.jinja").write_text(tool_calls.TEMPLATE)
    found, _ = serve(str(model), "--", "--dtype", "float32")
    assert probes_of(found).tools() == ("tools" not in FEATURES["transformers"].gaps)


def test_transformers_takes_images(serve, tmp_path):
    model = copy_of("HuggingFaceTB/SmolVLM-256M-Instruct", tmp_path / "seeing")
    change_json(model / "preprocessor_config.json", do_image_splitting=False)  # one tile instead of 17
    found, _ = serve(str(model), "--", "--dtype", "float32")
    assert probes_of(found).images() == ("images" not in found["lacks"])


def test_truncate_gives_the_vectors_of_the_library(serve, shared_node, tmp_path):
    texts = ["hello", "cat " * 254 + "We are closed on Sundays. " * 31, "dog " * 2000]

    def cosines(texts):
        ours = client.embeddings.create(model=EMBEDDER, input=texts).data
        return [sum(a * b for a, b in zip(each.embedding, library[each.index], strict=True)) for each in ours]

    _, client = serve(EMBEDDER)
    python = next(shared_node.data_dir.glob("weights/**/embedding_server.py")).with_name("bin") / "python"
    program = (
        "import json, sys, sentence_transformers as library; "
        "print(json.dumps(library.SentenceTransformer(sys.argv[1]).encode(sys.argv[2:]).tolist()))"
    )
    model = copy_of(EMBEDDER, tmp_path / "model")
    library = json.loads(subprocess.check_output([python, "-c", program, model, *texts]))
    short, long = cosines(texts[:2])
    assert short > 0.9999 > 0.99 > long
    serve(EMBEDDER, "--update", "--", "--truncate")
    assert min(cosines(texts)) > 0.9999
