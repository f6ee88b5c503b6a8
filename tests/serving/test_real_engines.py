"""`gpulayer serve` with real models from the hub and real engines, on the CPU."""

import json
import shutil
import subprocess

import pytest

from tests.integration.conftest import cancel_live_jobs
from tests.integration.daemon import Daemon
from tests.serving import smollm2
from tests.serving.models import ask, llama_server

pytestmark = pytest.mark.full
openai = pytest.importorskip("openai")

# The first test installs PyTorch.
SERVE_SECONDS_MAX = 540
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


def test_an_embedding_model_and_a_reranker(serve):
    found, client = serve("sentence-transformers/all-MiniLM-L6-v2")
    texts = ["How do I get my money back?", "Refunds take five days.", "We are closed on Sundays."]
    question, *others = (each.embedding for each in client.embeddings.create(model=found["model"], input=texts).data)
    near, far = (sum(a * b for a, b in zip(question, each, strict=True)) for each in others)
    assert near > 0.3 > far
    found, client = serve("cross-encoder/ms-marco-MiniLM-L6-v2", "--public")
    body = json.dumps({"model": found["model"], "query": texts[0], "documents": texts[:0:-1]})
    assert ask(client.base_url.netloc.decode(), "/v1/rerank", body)[1]["results"][0]["index"] == 1


def test_a_gguf_file_is_served_by_llama_cpp(serve, shared_node):
    found, client = serve(str(llama_server().model), "--", "--threads", "1")
    assert (found["engine"], "Paris" in answer(client, "smollm2")) == ("llama.cpp", True)
    assert shared_node.cli("chat", "smollm2", "Say hello.").stdout.strip()
