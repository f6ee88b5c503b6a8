"""Real llama-server allocates what the plan says, and serves every length that the plan announces."""

import json
import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from gpulayer.core.serving.kv_cache import cache_of
from tests.core.serving.sizes import CPU, gpus, model, sized
from tests.serving import random_gguf
from tests.serving.models import ask
from tests.serving.planned_llama import facts_of, running

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(
        not shutil.which("llama-server"), reason="llama-server is not on PATH; `.ci/run full` installs it"
    ),
]
MIB = 2**20
# One thread needs over a minute for a whole context while other tests use both cores.
WHOLE_CONTEXT_SECONDS_MAX = 300


def allocated(directory, *kinds):
    # A rehearsal comes first, in which llama-server sees what fits.
    log = (directory / "log").read_text().rpartition("model buffer size")[2]
    return MIB * sum(map(float, re.findall(rf"(?:{'|'.join(kinds)}) buffer size = +([\d.]+) MiB", log)))


@pytest.mark.parametrize("architecture", random_gguf.LAYOUTS)
@pytest.mark.parametrize("arguments", ["", "-c 40960 -ctk q8_0 -ctv q8_0 -fa on", "-np 2 -ub 1024", "--swa-full"])
def test_the_cache_is_allocated_as_planned(tmp_path, architecture, arguments):
    # This build runs the plan for a GPU on the CPU, with the same buffers.
    facts = facts_of(random_gguf.write(tmp_path / "m.gguf", architecture, context_length=16384))
    plan = sized(facts, gpus(1, 24), *arguments.split())
    with running(plan, tmp_path, *arguments.split()):
        cache, everything = allocated(tmp_path, "KV", "RS"), allocated(tmp_path, "KV", "RS", "compute", "output")
    size = plan.size
    masks = 6 * size.batch_tokens * size.tokens
    assert size.cache_bytes - masks == pytest.approx(cache, rel=0.01)
    assert everything < size.cache_bytes + size.need.working
    # The masks are part of the compute buffer, which also holds this small model's activations.
    assert everything - cache < masks + 16 * MIB


def test_long_prompts_run_together_at_the_concurrency_that_is_let_through(tmp_path):
    """With a unified cache, two prompts of more than half the context both got 500."""
    plan = sized(facts_of(random_gguf.write(tmp_path / "m.gguf", "llama", context_length=1024)), CPU)
    context, requests = plan.size.context, plan.concurrency + 1
    # Each request fills its context, and generates for long enough to overlap with the others.
    options = {"n_predict": 100, "ignore_eos": True, "grammar": 'root ::= "a"+'}
    bodies = [json.dumps({"prompt": [10 + number] * (context - 101)} | options) for number in range(requests)]
    with running(plan, tmp_path) as endpoint, ThreadPoolExecutor(requests) as pool:
        answers = list(
            pool.map(lambda body: ask(endpoint, "/completion", body, seconds=WHOLE_CONTEXT_SECONDS_MAX), bodies)
        )
        announced = ask(endpoint, "/props")[1]["default_generation_settings"]["n_ctx"]
    assert [(status, answer.get("tokens_predicted")) for status, answer in answers] == [(200, 100)] * requests
    assert (announced, plan.concurrency) == (context, 4)


@pytest.mark.parametrize(("pooling", "context"), [(1, 2048), (3, 4096)], ids=["mean", "last"])
def test_an_embedding_of_the_announced_length_works(tmp_path, pooling, context):
    """An input that must be read in one step was refused above the step's length."""
    path = random_gguf.write(tmp_path / "m.gguf", "llama", context_length=4096, pooling_type=pooling)
    plan = sized(facts_of(path, task="embedding"), CPU)
    with running(plan, tmp_path) as endpoint:
        body = json.dumps({"input": [10] * (plan.size.context - 1)})
        status, answer = ask(endpoint, "/v1/embeddings", body, seconds=WHOLE_CONTEXT_SECONDS_MAX)
    assert (status, plan.size.context) == (200, context), answer


def test_llama_server_takes_the_arguments_of_a_spill(tmp_path):
    facts = facts_of(random_gguf.write(tmp_path / "m.gguf", "gemma3"))
    plan = sized(model(facts.shape, 30, format="gguf", main_file="m.gguf"), gpus(1, 24))
    with running(plan, tmp_path):
        planned = cache_of(facts.shape, "llama.cpp", pending_tokens=512).of(plan.size.context)
        assert allocated(tmp_path, "KV") == pytest.approx(planned, rel=0.01)
    assert plan.size.host_memory_mib > 0


@pytest.mark.parametrize("where", ["cpu", "gpu", "share"])
def test_a_build_of_august_2025_accepts_every_plan(tmp_path, where):
    if not os.path.exists(program := os.environ.get("GPULAYER_TEST_OLD_LLAMA_SERVER", "")):
        pytest.skip("needs an old llama-server; `.ci/run full` installs it")
    facts = facts_of(random_gguf.write(tmp_path / "m.gguf", "llama", context_length=4096))
    plan = sized(facts, CPU if where == "cpu" else gpus(1, 24), gpus_milli=500 if where == "share" else None)
    with running(plan, tmp_path, program=program) as endpoint:
        assert ask(endpoint, "/v1/models")[0] == 200


def test_a_start_on_a_cpu_skips_what_the_plan_has_done(tmp_path):
    facts = facts_of(random_gguf.write(tmp_path / "m.gguf", "llama", context_length=4096))

    def steps(*arguments):
        with running(sized(facts, CPU), tmp_path, *arguments):
            log = (tmp_path / "log").read_text()
        return ["fitting params" in log, "warming up" in log, "prompt cache is enabled" in log]

    assert steps("--fit", "on", "--warmup", "--cache-ram", "1") == [True, True, True]
    assert steps() == [False, False, False]
