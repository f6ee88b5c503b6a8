"""Each pinned vLLM accepts the command line that `serve` plans, or has the reason for which `serve` refuses."""

import json
import re

import msgspec
import pytest
from msgspec.structs import replace

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.families import support_of
from gpulayer.core.serving.family_table import built_in
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.core.serving.vllm_releases import Release, releases
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core.serving import corpus
from tests.core.serving.corpus import facts_of, needs_data, repository
from tests.fakes.hub import LLAMA
from tests.real_vllm.plans import cluster, stored, words_of
from tests.real_vllm.process import Rejected, python_of

pytestmark = pytest.mark.full

# A part of each refusal, and what vLLM says for the same cause.
CAUSES = {
    "does not know the model type": "does not recognize this architecture",
    "does not know the architecture": "are not supported for now",
    "the model's own code": "contains custom code",
    "quantized with": "Unknown quantization method",
}


def weight_bytes(name):
    """The data has no sizes. A recipe asks for 1.2 times the weights, and a model without one counts as 16 GB."""
    return int(float(corpus.recipes().get(name, {}).get("least_memory_gb") or 19.2) / 1.2 * 1e9)


def planned(version, name, facts):
    given = spec_from_json({"kind": "service", "name": "m", "command": ["true"]})
    order = ModelOrder(Part(name, "hf://org/m", facts), (), BUILT_IN["vllm"], (), given, is_sized=False)
    return plan_for(order, cluster(version))


def started(vllm, name, files, directory, size=2**30):
    """Return the task and what vLLM makes of the plan. Return None for a refusal, after checking its cause."""
    facts, weights = replace(facts_of(files, name), weight_bytes=size), stored(files, directory / "model")
    try:
        plan = planned(vllm.version, name, facts)
    except (InvalidRequest, Refused) as error:
        refusal = f"{error.message} {error.hint}"
        if "needs CUDA" in refusal:
            # Only a newer release has the model, and this driver cannot run that one.
            refusal = support_of(facts, "vllm", vllm.version, ()).lacks
        causes = [theirs for ours, theirs in CAUSES.items() if ours in refusal]
        assert causes, refusal
        with pytest.raises(Rejected, match="|".join(causes)):
            vllm.call("start", ["serve", weights])
        return None
    assert plan.version == vllm.version
    found = vllm.call("start", words_of(plan, weights, directory))
    assert found["runner"] == ("pooling" if plan.task in ("embedding", "rerank") else "generate")
    # No build has kernels for cards before 7.0.
    assert float(support_of(facts, "vllm", vllm.version, ()).capability or 7.0) >= found["capability"]
    return found | {"task": plan.task}


@needs_data
@pytest.mark.parametrize("name", corpus.MODELS)
def test_vllm_accepts_the_plan_or_has_the_reason_of_the_refusal(vllm, name, tmp_path):
    files = corpus.repository_of(name)
    found = started(vllm, name, files, tmp_path, weight_bytes(name))
    if found and found["tokenizer_mode"] != "auto":
        # vLLM writes this model's prompt itself, so it chats without a template.
        assert found["task"] == "chat"


def small(architecture, model_type, template=None, files=None, **config):
    return repository(
        LLAMA | {"architectures": [architecture], "model_type": model_type} | config, template, **files or {}
    )


@pytest.mark.parametrize("method", ["awq", "gptq", "fp8", "bitsandbytes", "exl3"])
def test_only_the_quantizations_that_vllm_lacks_are_refused(vllm, method, tmp_path):
    files = small("LlamaForCausalLM", "llama", quantization_config={"quant_method": method})
    assert (started(vllm, "a/m", files, tmp_path) is None) == (method in ("bitsandbytes", "exl3"))


def test_an_encoder_that_vllm_cannot_run_is_refused(vllm, tmp_path):
    assert started(vllm, "a/m", small("MPNetModel", "mpnet"), tmp_path) is None


@pytest.mark.parametrize(
    ("files", "task"),
    [
        (small("BertModel", "bert"), "embedding"),
        (small("XLMRobertaForSequenceClassification", "xlm-roberta", id2label={0: "LABEL_0"}), "rerank"),
        (small("Qwen3ForCausalLM", "qwen3", "x", {"modules": [{"path": "", "type": "Transformer"}]}), "embedding"),
    ],
    ids=["bert", "roberta", "qwen3"],
)
def test_encoders_are_started_for_pooling(vllm, files, task, tmp_path):
    assert started(vllm, "a/m", files, tmp_path)["task"] == task


def test_qwen3s_reranker_scores_its_own_prompt_by_yes_and_no(vllm, tmp_path):
    found = started(vllm, "Qwen/Qwen3-Reranker-0.6B", small("Qwen3ForCausalLM", "qwen3", "x"), tmp_path)
    assert (found["convert"], found["score_tokens"]) == ("classify", ["no", "yes"])
    pair = [{"role": "query", "content": "Q"}, {"role": "document", "content": "D"}]
    prompt = vllm.call("render", found["chat_template"], pair, {})
    assert prompt.startswith("<|im_start|>system\nJudge whether")
    assert prompt.endswith("query\n<Query>: Q\n<Document>: D<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n")


def test_a_model_in_mistrals_own_format_chats(vllm, tmp_path):
    tekken = max(python_of(vllm.version).parents[1].glob("lib/*/site-packages/mistral_common/data/tekken_24*.json"))
    params = {"dim": 512, "n_layers": 4, "n_heads": 8, "n_kv_heads": 2, "head_dim": 64, "vocab_size": 32000}
    files = {"params.json": json.dumps(params).encode(), "tekken.json": tekken.read_bytes()}
    files["consolidated.safetensors"] = repository({})["model.safetensors"]
    found = started(vllm, "a/m", files, tmp_path)
    assert (found["task"], found["architecture"]) == ("chat", facts_of(files).architecture)
    words = ["serve", str(tmp_path / "model"), *support_of(facts_of(files), "vllm", vllm.version, ()).arguments]
    assert re.fullmatch(
        r"<s>\[AVAILABLE_TOOLS\].*weather.*\[INST\]Is it warm\?\[/INST\]", vllm.call("chat_prompt", words)
    )


def test_whisper_is_started_for_transcription(vllm, tmp_path):
    sizes = {f"{part}_{key}": 4 for part in ("encoder", "decoder") for key in ("layers", "attention_heads")}
    config = {"architectures": ["WhisperForConditionalGeneration"], "model_type": "whisper", "is_encoder_decoder": True}
    config |= sizes | {"d_model": 384, "vocab_size": 51865, "max_source_positions": 1500, "max_target_positions": 448}
    found = started(vllm, "openai/whisper-tiny", repository(config), tmp_path)
    assert (found["task"], found["transcribes"]) == ("transcription", True)


def test_every_architecture_for_speech_to_text_transcribes(vllm):
    ours = {name for each in built_in() if each.task == "transcription" for name in each.architectures}
    found = {each: vllm.call("transcribes", each) for each in ours & releases()[vllm.version].architectures}
    # None is for a class that cannot be imported here.
    assert False not in found.values(), found
    assert sum(map(bool, found.values())) >= 7, found


def test_the_packaged_registries_are_those_of_vllm(vllm):
    """`python -m tests.real_vllm.releases` writes them."""
    assert msgspec.convert(vllm.call("registries"), Release) == releases()[vllm.version]
