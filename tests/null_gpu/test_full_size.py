"""Hollow models of their real size: the memory plan beside vLLM's own figure, and a new host's whole first start."""

import json
import re

import pytest

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.memory import CONTEXT_GIB, GIB, need_of
from gpulayer.files.serving.local_models import describe_local
from tests.accounts import UserOf
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.traffic import gateway_port
from tests.null_gpu.engines import VLLM_WHEELS, installed
from tests.null_gpu.host import START_SECONDS_MAX, needs_device_filter, simulated_host
from tests.null_gpu.models import Model, directory_of
from tests.null_gpu.plans import plan_of
from tests.null_gpu.starts import LOGS, TOKENS, headers_for

pytestmark = [pytest.mark.full, pytest.mark.real_start]

QWEN3_8B = Model("Qwen/Qwen3-8B", layers=None)
# The last number is by how many GiB the plan is known to exceed what is left after the allowances. The estimate has no
# term for an image encoder on a whole GPU, nor for the larger activations on a T4. vLLM then takes a shorter context.
ON_CARDS = [
    (QWEN3_8B, "4090", 0),
    (Model("Qwen/Qwen3-32B", "AWQ", layers=None), "4090", 0),
    (Model("openai/gpt-oss-20b", layers=None), "3090", 0),
    (Model("Qwen/Qwen3-30B-A3B-FP8", layers=None), "H100", 0.05),
    (Model("Qwen/Qwen3-8B", "FP8", layers=None), "T4", 0.45),
    (Model("Qwen/Qwen3-VL-8B-Instruct", layers=None), "5090", 0.9),
]


@pytest.mark.parametrize(("model", "card", "excess"), ON_CARDS, ids=[f"{each[0].name}-{each[1]}" for each in ON_CARDS])
def test_the_planned_cache_fits_into_what_vllm_finds(model, card, excess):
    """vLLM's figure is an upper bound here, so our allowances for the context and the graphs are taken from it."""
    with simulated_host(card) as host:
        directory = directory_of(model, installed(VLLM_WHEELS).python)
        facts = describe_local(str(directory)).facts
        plan = plan_of(model.name, facts, card)
        LOGS.mkdir(parents=True, exist_ok=True)
        log = LOGS / f"{directory.name}-{card}.log"
        # By path, because `serve` would copy the sparse files.
        with host.engine_by_hand(plan.job, directory, log) as (engine, _):
            wait_for(lambda: "startup complete" in log.read_text() or engine.poll() is not None, START_SECONDS_MAX)
            assert engine.poll() is None, log.read_text()[-4000:]
        assert host.driver.reports("unmodelled") == []
    found = float(re.search(r"Extended KV cache to \d+ blocks \(([\d.]+) GiB\)", log.read_text())[1])
    size = plan.size
    planned = (size.usable_bytes - size.need.weights - size.need.working) / GIB
    with_graphs, without = (need_of(facts, BUILT_IN["vllm"], 1, is_tight=each).working for each in (False, True))
    left = found - CONTEXT_GIB - (0 if size.is_tight else (with_graphs - without) / GIB)
    print(f"planned {planned:.2f} GiB, vLLM {found:.2f} GiB, after the allowances {left:.2f} GiB")
    assert planned <= min(found, left + excess)


@needs_device_filter
def test_a_new_host_installs_vllm_and_serves_qwen3_8b_for_a_user():
    """It takes 26 GiB of disk, which are free again afterwards."""
    with simulated_host("4090", config="gpu_isolation = true\n", accounts=["alice"], installs_itself=True) as host:
        host.publish(QWEN3_8B)
        alice = UserOf(host.node, "alice")
        served = host.cli("serve", QWEN3_8B.name, env={"GPULAYER_URL": alice.url, "GPULAYER_TOKEN": alice.token})
        print(served.stderr)
        assert served.returncode == 0, served.stderr
        assert "FlashInfer" not in served.stderr

        key = re.search(r"OPENAI_API_KEY=(\S+)", served.stdout)[1]
        chat = {"model": QWEN3_8B.name, "messages": [{"role": "user", "content": "Hello!"}]}
        chat |= {"stream": True, "max_tokens": TOKENS}
        response = request(gateway_port(host.node), "POST", "/v1/chat/completions", chat, headers_for(key))
        *events, last = re.findall(r"^data: (.*)$", response.body.decode(), re.MULTILINE)
        deltas = [choice["delta"] for event in events for choice in json.loads(event)["choices"]]
        text = "".join(delta.get("content") or delta.get("reasoning") or "" for delta in deltas)
        assert (response.status, text, last) == (200, "a" * TOKENS, "[DONE]")

        jobs = {job["name"].partition("-")[0]: job for job in host.node.call("GET", "/v1/jobs?state=all")["jobs"]}
        assert "Triton has compiled and loaded a kernel" in host.node.output(jobs["probe"]["id"])
        assert host.cli("job", "exec", jobs["qwen3"]["id"], "--", "id", "-un").stdout == "alice\n"
        assert any("Model loading took 15.2" in line for line in host.node.output(jobs["qwen3"]["id"]))
        assert (host.driver.reports("unmodelled"), host.driver.reports("captured")) == ([], ["a graph"])
