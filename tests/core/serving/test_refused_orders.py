"""An order that no engine could serve is refused before any download, with the step that mends it."""

import pytest
from msgspec.structs import replace

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.model.errors import GpulayerError
from gpulayer.wire.api.job_spec import spec_from_json
from tests.core.serving.adapters import adapter, planned
from tests.core.serving.corpus import described
from tests.core.serving.hosts import Host, plan
from tests.fakes.hub import chat_model

MODEL = described(chat_model())
ADAPTER = described(adapter())
GGUF_MODEL = replace(MODEL, format="gguf", architecture="qwen3")
GGUF_ADAPTER = replace(ADAPTER, format="gguf", architecture="qwen3")


def refusal_of(function, *arguments, **options):
    with pytest.raises(GpulayerError) as raised:
        function(*arguments, **options)
    return f"{raised.value.message}\n{raised.value.hint}"


def without_gpus():
    node = Host().node()
    return replace(node, capabilities=replace(node.capabilities, accelerators=()))


@pytest.mark.parametrize(
    ("model", "adapters", "message", "hint"),
    [
        (ADAPTER, [], "m is a LoRA adapter", "serve it with its base model: gpulayer serve org/m --lora m"),
        (
            replace(ADAPTER, adapter_of=""),
            [],
            "m is a LoRA adapter",
            "serve it with its base model: gpulayer serve BASE",
        ),
        (MODEL, [MODEL], "lora: a is a whole model, not an adapter", "name an adapter"),
        (GGUF_MODEL, [ADAPTER], "lora: m is in GGUF, but a is not", "convert the adapter"),
        (MODEL, [GGUF_ADAPTER], "lora: a is in GGUF, but m is not", "serve a GGUF file of the base model"),
        (
            GGUF_MODEL,
            [replace(GGUF_ADAPTER, architecture="llama")],
            "lora: a is for the architecture 'llama', but m has 'qwen3'",
            "serve a GGUF file of the base model",
        ),
        (GGUF_MODEL, [GGUF_ADAPTER] * 2, "lora: a request cannot choose among GGUF adapters by name", "run serve once"),
    ],
)
def test_a_model_and_its_adapters_must_suit_each_other(model, adapters, message, hint):
    parts = [Part(name, f"hf://org/{name}", facts) for name, facts in zip("ab", adapters, strict=False)]
    given = spec_from_json({"kind": "service", "command": ["sh"], "gpus": 1})
    order = ModelOrder(Part("m", "hf://org/m", model), parts, None, (), given, is_sized=False)
    assert refusal_of(plan_for, order, [Host().node()]).startswith(f"{message}\n{hint}")


@pytest.mark.parametrize("engine", ["vllm==0.11.0", "vllm:image"])
def test_the_users_own_image_leaves_no_choice_of_a_version_or_source(engine):
    expected = f"--engine {engine} contradicts --image and --setup, which provide the engine\nuse --engine vllm"
    assert refusal_of(plan, [Host(containers="toolkit").node()], engine=engine, image="mine") == expected


@pytest.mark.parametrize("task", ["embedding", "rerank", "transcription"])
def test_the_users_own_setup_cannot_provide_a_server_that_is_part_of_gpulayer(task):
    options = {"gib": 0.1, "gpus": 0, "described": {"task": task}}
    assert plan([without_gpus()], **options)
    refusal = refusal_of(plan, [without_gpus()], setup="pip install einops", **options)
    assert refusal.startswith("on a CPU, org/m needs gpulayer's own server, which --image and --setup leave out")


def test_a_model_of_unknown_shape_is_served_only_with_a_number_of_gpus():
    unknown = {"shape": None}
    assert refusal_of(plan, [Host().node()], described=unknown) == (
        "cannot size org/m: its architecture 'Qwen3ForCausalLM' is unknown, or its configuration lacks a number such "
        "as the layers, the heads or the context length\nsay what it needs with --gpus N, or use --gpus 0 for the CPU"
    )
    assert plan([Host().node()], described=unknown, gpus=2).size.gpus_milli == 2000


def test_a_cluster_without_gpus_says_what_it_cannot_do():
    assert refusal_of(plan, [without_gpus()], gpus=1) == "org/m was given GPUs, but no node has one\nremove --gpus"
    assert refusal_of(planned, adapter(), nodes=[without_gpus()]).startswith("no default engine serves a PEFT adapter")
