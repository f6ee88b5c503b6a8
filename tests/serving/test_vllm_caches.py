"""The KV caches of real models are estimated as vLLM's own code allocates them, and vLLM takes the sizes of a plan."""

import json
import subprocess
from pathlib import Path

import pytest

from gpulayer.files.serving.model_shapes import shape_of_config
from tests.core.serving.corpus import config_of, needs_data
from tests.core.serving.sizes import CPU, gpus, model, sized
from tests.real_vllm.process import Rejected, python_of, running
from tests.serving import stand_in_engine

pytestmark = [pytest.mark.full, needs_data]

# The probe follows the modules of the first.
VERSIONS = ("0.36.0", "0.32.0")
# One model of each layout that can be built without a GPU's kernels, with the class of its language model.
LAYOUTS = {
    "Qwen/Qwen3-8B": "Qwen3ForCausalLM",
    "nvidia/Gemma-4-31B-IT-NVFP4": "Gemma4ForCausalLM",
    "google/gemma-4-26B-A4B": "Gemma4ForCausalLM",
    "openai/gpt-oss-20b": "GptOssForCausalLM",
    "meta-llama/Llama-4-Scout-17B-16E-Instruct": "Llama4ForCausalLM",
    "XiaomiMiMo/MiMo-V2-Flash": "MiMoV2FlashForCausalLM",
    "Qwen/Qwen3.5-27B": "Qwen3_5ForCausalLM",
    "Qwen/Qwen3.5-122B-A10B": "Qwen3_5MoeForCausalLM",
    "nvidia/Nemotron-H-56B-Base-8K": "NemotronHForCausalLM",
    "nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16": "NemotronHForCausalLM",
    "nvidia/NVIDIA-Nemotron-3-Super-120B-A12B-FP8": "NemotronHForCausalLM",
}
# The cache is what the weights leave of one GPU: a little on a small one, and much on a large one.
CASES = [(name, gpu_gib, weights_gib) for name in LAYOUTS for gpu_gib, weights_gib in ((24, 12), (80, 50))]


def require(version):
    if not python_of(version).exists():
        pytest.skip(f"vLLM {version} is not installed; `.ci/run full` does that")


def language_model(name):
    """Return the configuration without the parts that hold no cache and need more than a CPU."""
    whole = config_of(name)
    config = {key: value for key, value in whole.get("text_config", whole).items() if key != "quantization_config"}
    if "hybrid_override_pattern" in config:  # plain feed-forward layers instead of experts
        config["hybrid_override_pattern"] = config["hybrid_override_pattern"].replace("E", "-")
    # With no limit of the model's own, memory decides the context.
    return config | {"architectures": [LAYOUTS[name]], "auto_map": {}, "max_position_embeddings": 2**24}


def written(directory, config):
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config))
    return directory


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    """For each case, the plan and what vLLM needs for its context and for one that is 15 % longer."""
    require(VERSIONS[0])
    home, plans, requests = tmp_path_factory.mktemp("caches"), {}, {}
    for case in CASES:
        name, gpu_gib, weights_gib = case
        config = language_model(name)
        plan = plans[case] = sized(model(shape_of_config(config), weights_gib), gpus(1, gpu_gib), gpus_milli=1000)
        # The tables of positions are not built on the meta device for every model.
        words = plan.words(written(home / name.replace("/", "-"), config | {"max_position_embeddings": 8192}))
        requests[str(case)] = {"words": words, "lengths": [plan.size.context, int(plan.size.context * 1.15)]}
    env = {"HOME": str(home), "HF_HUB_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    env |= {"VLLM_HOST_IP": "127.0.0.1", "PATH": "/usr/bin:/bin"}
    command = [python_of(VERSIONS[0]), "-P", Path(__file__).with_name("vllm_cache_probe.py"), home / "found.json"]
    done = subprocess.run(command, input=json.dumps(requests), env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads((home / "found.json").read_text())
    return {case: (plans[case], found[str(case)]) for case in CASES}


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_planned_context_fits_and_is_within_15_percent_of_the_longest(compared, case):
    plan, found = compared[case]
    size = plan.size
    room = size.usable_bytes - size.need.weights - size.need.working
    planned, longer = found["needed"]
    assert planned <= room < longer
    assert size.need.cache.of(size.context) == pytest.approx(planned, rel=0.08)


@pytest.mark.parametrize("case", [each for each in CASES if "Qwen3.5" in each[0] or "Nemotron" in each[0]], ids=str)
def test_each_sequence_has_a_block_even_in_half_the_promised_cache(compared, case):
    plan, found = compared[case]
    blocks = plan.size.cache_bytes // 2 // found["block"]
    assert int(plan.value("--max-num-seqs")) <= blocks


@pytest.mark.parametrize("version", VERSIONS)
def test_each_release_takes_the_arguments_of_a_share_a_window_and_a_cpu(tmp_path, version):
    require(version)
    config = language_model("openai/gpt-oss-20b") | {"max_position_embeddings": 131072}
    facts, directory = model(shape_of_config(config), 13), written(tmp_path / "model", config)
    plans = [sized(facts, gpus(1, 80)), sized(facts, gpus(1, 18)), sized(facts, CPU._replace(memory_mib=2**16))]
    assert [(each.size.is_share, each.size.is_tight) for each in plans[:2]] == [(True, False), (False, True)]
    options = " ".join(getattr(stand_in_engine, each) for each in ("SWITCHES", "NUMBERS", "TEXTS", "LISTS")).split()
    with running(version, tmp_path) as vllm:
        assert [vllm.call("start", each.words(directory))["runner"] for each in plans] == ["generate"] * 3
        # The stand-in's options exist: the parser misses a value or names the next option, but does not name them.
        for option in options:
            with pytest.raises(Rejected) as raised:
                vllm.call("start", ["serve", str(directory), option, "--unheard-of"])
            assert f"unrecognized arguments: {option}" not in str(raised.value)
