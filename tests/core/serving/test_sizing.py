"""What `serve` gives a model, and what it tells the engine about that."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.kv_cache import Cache, Window, cache_of
from gpulayer.core.serving.memory import GIB
from gpulayer.core.serving.size import MIB, Rank
from gpulayer.core.serving.wishes import wishes_of
from gpulayer.model.serving.model_shape import CacheLayers, Shape
from tests.core.serving.sizes import CPU, gpus, model, sized

# The dimensions of Qwen3-8B, Qwen3-0.6B, Gemma 3 27B, Qwen3.5-27B and Whisper large.
DENSE = Shape(layers=36, heads=32, kv_heads=8, head_dim=128, vocabulary=151936, context=40960)
SMALL = replace(DENSE, layers=28, heads=16)
SLIDING = Shape(
    **{"layers": 62, "heads": 32, "kv_heads": 16, "head_dim": 128, "vocabulary": 262208, "context": 131072},
    sliding_layers=52,
    caches=(CacheLayers(count=52, heads=16, elements=256, window=1024), CacheLayers(count=10, heads=16, elements=256)),
)
HYBRID = Shape(
    **{"layers": 64, "heads": 24, "kv_heads": 4, "head_dim": 256, "vocabulary": 248320, "context": 262144},
    stateful_layers=48,
    state_elements=48 * 817152,
)
WHISPER = Shape(layers=32, heads=20, kv_heads=20, head_dim=64, vocabulary=51866, context=448, encoder_tokens=1500)
EXPERTS = replace(DENSE, has_experts=True)

SHAPES = st.sampled_from([DENSE, SMALL, SLIDING, HYBRID, WHISPER, EXPERTS])
WEIGHTS_GIB = st.floats(0.1, 200) | st.floats(0.1, 20)
HARDWARE = st.builds(gpus, st.sampled_from([1, 2, 8]), st.sampled_from([8, 24, 48, 80])) | st.just(CPU)
TASKS = st.sampled_from(["chat", "embedding"])
OPTIONS = st.sampled_from(
    "-c -np -ub -ngl -ncmoe -cmoe -ot -kvu -ctk -tp -q --dtype --max-model-len --max-num-seqs --cpu-offload-gb "  # noqa: SIM905
    "--gpu-memory-utilization --kv-cache-memory-bytes --swa-full --max-num-batched-tokens".split()
)
VALUES = st.sampled_from(
    ["0", "-1", "1", "3", "0.3", "1e-9", "0.000000001", "8K", "999999999G", "auto", "fp8", "float32", ""]
)


@given(st.floats(0, 1e6), st.integers(1, 10**5), st.floats(0, 1e6), st.floats(0, 1e9), st.integers(0, 10**6))
def test_the_longest_request_that_fits_is_the_inverse_of_its_cache(full, window, sliding, fixed, tokens):
    cache = Cache(full + 1, (Window(window, sliding),), fixed)
    assert (cache.tokens_in(cache.of(tokens)), cache.tokens_in(cache.of(tokens) - 1)) == (tokens, tokens - 1)


@given(SHAPES, WEIGHTS_GIB, HARDWARE, TASKS, st.sampled_from(list(BUILT_IN.values())))
def test_without_a_choice_of_the_user_a_plan_fits_or_spills(shape, gib, hardware, task, engine):
    if (plan := sized(model(shape, gib, task=task), hardware, engine=engine)) is None:
        assert gib * GIB > hardware.memory_mib * MIB - 9 * GIB
        return
    size = plan.size
    assert size.rank != Rank.FORCED
    assert size.excess_bytes * size.gpus_milli / 1000 <= size.host_memory_mib * MIB
    assert size.cache_bytes >= size.need.cache.of(size.context)
    assert 1 <= plan.concurrency <= size.sequences


@given(SHAPES | st.none(), WEIGHTS_GIB, HARDWARE, st.lists(st.tuples(OPTIONS, VALUES), max_size=4), st.data())
def test_no_arguments_give_a_plan_that_no_node_can_hold(shape, gib, hardware, pairs, data):
    facts = model(shape, gib, format=data.draw(st.sampled_from(["gguf", "safetensors"])), task=data.draw(TASKS))
    milli = data.draw(st.sampled_from([None, 0, 250, 1000]))
    if plan := sized(facts, hardware, *(word for pair in pairs for word in pair), gpus_milli=milli):
        assert 0 < plan.size.memory_mib <= hardware.memory_mib
        assert plan.size.host_memory_mib <= hardware.host_memory_mib
        assert min(plan.concurrency, plan.size.sequences, plan.size.cache_bytes) >= 1


@given(SHAPES, st.floats(0.1, 30), st.sampled_from([24, 80]), TASKS, st.sampled_from([None, 250, 500, 1000]))
def test_vllm_measures_only_gpus_that_it_has_to_itself(shape, gib, gpu_gib, task, milli):
    """On a share, it took its neighbour's start or stop for its own use of memory."""
    if plan := sized(model(shape, gib, task=task), gpus(1, gpu_gib), gpus_milli=milli):
        cache = plan.value("--kv-cache-memory-bytes")
        assert (cache is not None) == (plan.size.is_share and not plan.size.overruns_share)
        assert cache is None or plan.size.need.weights + int(cache) <= plan.size.memory_mib * MIB


def test_a_hybrid_model_gets_no_more_sequences_than_it_has_states():
    """vLLM's default on an H100 is 1,024, and it does not start without a block for each."""
    plan = sized(model(HYBRID, 52), gpus(1, 80))
    assert 32 <= int(plan.value("--max-num-seqs")) <= plan.size.cache_bytes // (4 * HYBRID.state_elements)


def test_vllm_cuts_the_context_itself_unless_the_user_has_set_one():
    plan = sized(model(DENSE, 15.3), gpus(1, 24))
    assert (plan.value("--max-model-len"), plan.size.context < DENSE.context) == ("auto", True)
    assert sized(model(DENSE, 15.3), gpus(1, 24), "--max-model-len", "8K").value("--max-model-len") is None


def test_sliding_layers_hold_only_their_window():
    """Charged as full attention, Gemma 3 27B in 4 bits had a context of 9,216 on 24 GiB."""
    assert sized(model(SLIDING, 15.4, format="gguf"), gpus(1, 24)).size.context > 50_000
    plan = sized(model(SLIDING, 51), gpus(1, 80))
    assert (plan.size.context, plan.value("--max-num-batched-tokens")) == (SLIDING.context, "4096")
    assert sized(model(SLIDING, 15.4, format="gguf"), gpus(1, 24), "--swa-full").size.context < 12_000


def test_a_shape_from_release_0_3_is_charged_as_it_was():
    assert cache_of(replace(SLIDING, caches=()), "llama.cpp").of(1) == 62 * 2 * 16 * 128 * 2


def test_a_small_chat_model_an_embedder_and_a_reranker_share_one_gpu():
    plans = [sized(model(SMALL, 1.2, task=task), gpus(1, 24)) for task in ("chat", "embedding", "rerank")]
    assert sum(each.size.gpus_milli for each in plans) <= 1000
    assert min(each.size.context for each in plans) >= 8192


@given(SHAPES, WEIGHTS_GIB, HARDWARE, TASKS, st.sampled_from([(), ("-np", "3")]))
def test_llama_cpp_has_a_whole_context_for_each_request_that_is_let_through(shape, gib, hardware, task, arguments):
    """Four slots shared one context, so two long prompts at once both failed."""
    if plan := sized(model(shape, gib, format="gguf", task=task), hardware, *arguments):
        slots = int(plan.value("--parallel"))
        assert (int(plan.value("--ctx-size")), plan.concurrency) == (slots * plan.size.context, slots)
        assert task == "chat" or int(plan.value("--ubatch-size")) >= plan.size.context


@pytest.mark.parametrize(
    ("arguments", "context", "slots"),
    [("-c 8192", 8192, 1), ("-c 8192 -np 2", 4096, 2), ("--ctx-size=8192 --parallel 4 --kv-unified", 8192, 1)],
)
def test_the_users_context_for_llama_cpp_is_that_of_all_slots(arguments, context, slots):
    plan = sized(model(DENSE, 5, format="gguf"), gpus(1, 24), *arguments.split())
    assert (plan.size.context, plan.concurrency, plan.value("--ctx-size")) == (context, slots, None)


def test_a_gguf_model_that_is_too_large_spills_to_reserved_host_memory():
    plan = sized(model(DENSE, 40, format="gguf"), gpus(1, 24))
    assert (plan.size.rank, plan.variable("LLAMA_ARG_FIT"), plan.value("--gpu-layers")) == (Rank.SPILLED, "on", None)
    assert 40 - 24 < plan.size.host_memory_mib / 1024 < 30
    assert "stay in host memory" in plan.notes[0]
    assert sized(model(DENSE, 40, format="gguf"), gpus(1, 24, host_gib=16)) is None


@pytest.mark.parametrize(
    ("format", "arguments", "uses_host"),
    [
        ("gguf", "--n-cpu-moe 20", True),
        ("gguf", "--cpu-moe", True),
        ("gguf", "-ngl 10", True),
        ("gguf", "-ot exps=CPU", True),
        ("safetensors", "--quantization fp8", False),
        ("safetensors", "-q unheard-of", False),
        ("safetensors", "--cpu-offload-gb 20", True),
    ],
)
@pytest.mark.parametrize("milli", [None, 1000])
def test_an_option_that_saves_memory_gets_a_note_and_runs(format, arguments, uses_host, milli):
    plan = sized(model(EXPERTS, 30, format=format), gpus(1, 24), *arguments.split(), gpus_milli=milli)
    assert (plan.size.gpus_milli, plan.size.host_memory_mib > 0) == (1000, uses_host)
    assert "out of memory" in plan.notes[0]


def test_an_option_that_saves_memory_also_saves_gpus():
    facts = model(EXPERTS, 60, format="gguf")
    assert [sized(facts, gpus(4, 24), *each).size.gpus_milli for each in ((), ("--cpu-moe",))] == [3000, 1000]


def test_gpus_or_a_context_that_do_not_fit_get_a_warning():
    for plan in (
        sized(model(DENSE, 22), gpus(2, 24), gpus_milli=1000),
        sized(model(DENSE, 15.3), gpus(1, 24), "--max-model-len", "60000"),
    ):
        assert (plan.size.rank, plan.notes[0].partition(":")[0]) == (Rank.FORCED, "warning")


def test_a_share_that_is_far_too_small_leaves_vllm_to_stop_at_its_fraction():
    plan = sized(model(DENSE, 1), gpus(1, 24), "--max-model-len", "1M", gpus_milli=250)
    assert (plan.value("--kv-cache-memory-bytes"), "other jobs" in plan.notes[0]) == (None, True)


def test_what_no_choice_of_the_user_explains_is_still_refused():
    assert sized(model(DENSE, 30), gpus(1, 24)) is None
    assert sized(model(DENSE, 30), gpus(1, 24), "--max-model-len", "2048") is None
    assert sized(model(DENSE, 1), gpus(3, 24), gpus_milli=3000) is None


def test_a_fraction_for_vllm_is_never_more_than_the_share():
    plan = sized(model(SMALL, 1.2, task="embedding"), gpus(1, 80), "--gpu-memory-utilization", "0.4")
    assert (plan.size.gpus_milli, plan.size.fraction) == (500, 0.4)


def test_keys_and_values_may_have_different_types():
    assert wishes_of(["-ctk", "q8_0"], None, None).element_bytes == (34 / 32 + 2) / 2


def test_a_vision_gguf_is_served_with_its_projector():
    facts = model(DENSE, 5, format="gguf", main_file="m.gguf", projector_file="a b/mmproj.gguf")
    assert sized(facts, CPU).value("--mmproj") == "$GPULAYER_WEIGHTS/a b/mmproj.gguf"
    assert sized(replace(facts, projector_file=""), CPU).value("--mmproj") is None


def test_speech_to_text_is_sized_with_the_encoders_output():
    facts = model(WHISPER, 2.9, task="transcription")
    plan = sized(facts, gpus(1, 24))
    assert (plan.size.is_share, plan.value("--max-model-len"), plan.notes) == (True, None, [])
    assert plan.size.cache_bytes >= plan.concurrency * (1500 + 448) * plan.size.need.per_token
    assert sized(facts, CPU, engine=BUILT_IN["transformers"]).size.memory_mib > 2.9 * 1024


@pytest.mark.parametrize(
    ("name", "option"), [("vllm", "--enable-prompt-tokens-details"), ("sglang", "--enable-cache-report")]
)
def test_engines_report_cached_tokens_and_add_no_usage_that_nobody_asked_for(name, option):
    script = sized(model(DENSE, 15.3), gpus(1, 80), engine=BUILT_IN[name]).script
    assert (option in script.split(), "include-usage" in script) == (True, False)


def test_a_declared_engine_keeps_its_placeholders_and_one_context():
    released = "weights model models environment gpus fraction static_fraction cache_bytes batch rank nodes"
    command = " ".join(f"--{name} {{{name}}}" for name in released.split())
    plan = sized(model(DENSE, 15.3), gpus(1, 80), engine=Engine(name="mine", command=command, context_option="--n"))
    assert [plan.value(each) for each in ("--n", "--batch", "--cache_bytes")] == [
        "32768",
        "2048",
        str(32768 * 144 * 1024),
    ]


@pytest.mark.parametrize(
    ("name", "version", "domain"),
    [
        ("vllm", "0.36.0", "data:"),
        ("vllm", "", "data:"),  # the owner's image
        ("vllm", "0.10.2", None),
        ("sglang", "1.0.1", "only-data-urls.invalid"),
        ("sglang", "0.5.15.post1", None),
    ],
)
def test_an_engine_that_has_the_option_takes_only_inline_media(name, version, domain):
    plan = sized(model(DENSE, 15.3), gpus(1, 80), engine=BUILT_IN[name], version=version)
    assert plan.value("--allowed-media-domains") == domain
