"""The table of families gives a model its task, its parsers and its arguments, or a refusal."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.serving.builds import builds_of
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.families import families_of, support_of, with_family
from gpulayer.core.serving.family_table import built_in
from gpulayer.core.serving.vllm_releases import releases
from gpulayer.core.serving.wishes import value_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.serving.model_facts import ModelFacts
from tests.core.serving import corpus
from tests.core.serving.corpus import described, facts_of, needs_data, repository
from tests.fakes.hub import LLAMA, gguf

NEWEST, CUDA_12 = "0.36.0", "0.32.0"
HERMES = "{{ tools }}<tool_call>arguments"
# Names of one format. nano_v3 is a plugin in the model's repository, and vLLM's own parser for it is nemotron_v3.
EQUIVALENT = {"qwen3_xml": "qwen3_coder", "glm47": "glm45", "nano_v3": "nemotron_v3"}


def model(architecture="LlamaForCausalLM", template=None, config=None, **more):
    return repository(LLAMA | {"architectures": [architecture]} | (config or {}), template, **more)


def parsers_of(facts, arguments=(), families=()):
    words = [*support_of(facts, "vllm", NEWEST, arguments, families).arguments, *arguments]
    return tuple(value_of([option], words) or "" for option in ("--tool-call-parser", "--reasoning-parser"))


@needs_data
def test_the_parsers_are_those_of_the_recipes_without_a_look_at_the_name():
    recipes = corpus.recipes()
    compared, differing = [each for each in corpus.MODELS if each in recipes], []
    for name in compared:
        wanted = recipes[name]["tool_parser"], recipes[name]["reasoning_parser"]
        pairs = zip(wanted, parsers_of(facts_of(corpus.repository_of(name))), strict=True)
        if any(theirs and EQUIVALENT.get(theirs, theirs) != EQUIVALENT.get(ours, ours) for theirs, ours in pairs):
            differing.append(name)
    assert len(compared) >= 43
    assert len(differing) <= 0.05 * len(compared), differing
    # None of them has a wrong parser: the data lacks their templates.
    assert all(parsers_of(facts_of(corpus.repository_of(each))) == ("", "") for each in differing)


@needs_data
@pytest.mark.parametrize(
    ("template", "parsers"),
    [
        ("qwen2_5", ("hermes", "")),
        ("qwen3", ("hermes", "qwen3")),
        ("qwen3_instruct_2507", ("hermes", "")),
        ("qwen3_vl", ("hermes", "")),
        ("qwen3_6", ("qwen3_coder", "qwen3")),
        ("nemotron_3_nano", ("qwen3_coder", "nemotron_v3")),
        ("llama3_1", ("llama3_json", "")),
        ("llama3_2", ("llama3_json", "")),
        # The distillations of R1 have no tokens for DeepSeek's tool calls.
        ("deepseekv3", ("", "qwen3")),
        *((each, ("", "")) for each in ("gemma3", "llama3", "phi3_5", "cohere2", "qwen2_5_vl", "llava_next")),
    ],
)
def test_a_fine_tune_gets_the_parsers_of_its_template(template, parsers):
    assert parsers_of(facts_of(model(template=corpus.template(template)), "someone/my-model")) == parsers


XML = "<tool_call><function=f><parameter=p>"


def prompting(text):
    return "{% if add_generation_prompt %}" + text + "{% endif %}"


@pytest.mark.parametrize(
    ("architecture", "template", "parsers"),
    [
        ("Llama", "{{ messages }}", ("", "")),
        ("Llama", HERMES, ("hermes", "")),
        ("Llama", HERMES + prompting("{% if not enable_thinking %}<think></think>{% endif %}"), ("hermes", "qwen3")),
        ("Llama", HERMES + prompting("<think></think>"), ("hermes", "")),
        ("Llama", HERMES + XML + prompting("<think>"), ("qwen3_coder", "qwen3")),
        ("Llama", XML + "{{ truncate_history_thinking }}" + prompting("<think>"), ("qwen3_coder", "nemotron_v3")),
        ("Llama", HERMES + "<arg_key>", ("glm45", "")),
        ("Llama", "<|start_header_id|>", ("", "")),
        ("Llama", '<|start_header_id|>{"parameters": {}}', ("llama3_json", "")),
        ("Llama", "<｜tool▁sep｜>```json" + prompting("<think>"), ("", "qwen3")),
        ("DeepseekV3", "<｜tool▁sep｜>```json" + prompting("<think>"), ("deepseek_v3", "deepseek_r1")),
        ("DeepseekV3", "<｜tool▁sep｜>", ("deepseek_v31", "deepseek_v3")),
        ("DeepseekV3", "<|tool_calls_section_begin|>", ("kimi_k2", "")),
        ("Mistral", "[TOOL_CALLS][THINK]", ("mistral", "mistral")),
        ("GptOss", "{{ tools }}", ("openai", "")),
    ],
)
def test_the_marks_in_a_small_template_select_the_parsers(architecture, template, parsers):
    assert parsers_of(facts_of(model(f"{architecture}ForCausalLM", template), "someone/my-model")) == parsers


def test_thoughts_in_the_history_do_not_make_a_model_think():
    """The parser would return the whole answer as reasoning."""
    template = HERMES + "{{ content.split('</think>')[-1] }}<think>{% if add_generation_prompt %}assistant{% endif %}"
    assert parsers_of(facts_of(model("Qwen3ForCausalLM", template))) == ("hermes", "")


def test_an_unknown_family_is_told_how_to_turn_tools_on():
    facts = facts_of(model(template="x"))
    support = support_of(facts, "vllm", NEWEST, ())
    assert (support.arguments, len(support.notes)) == ((), 1)
    assert "--tool-call-parser" in support.notes[0]
    assert support_of(facts, "vllm", NEWEST, ["--tool_call_parser=hermes"]).arguments == ("--enable-auto-tool-choice",)


def test_a_template_that_hides_the_tools_gets_a_note():
    hiding, showing = (facts_of(model(template=each)) for each in ("<tool_call>arguments", HERMES))
    assert "--chat-template" in support_of(hiding, "vllm", NEWEST, ()).notes[0]
    assert support_of(showing, "vllm", NEWEST, ()).notes == ()


def test_sglang_detects_its_parsers_and_other_engines_take_none():
    facts = facts_of(model(template=HERMES))
    assert support_of(facts, "sglang", "1.0.1", ()).arguments[1::2] == ("auto", "auto")
    assert not any(support_of(facts, each, "", ()).arguments for each in ("llama.cpp", "transformers", "mine"))


OPTIONS = ["--tool-call-parser", "--reasoning_parser", "--block-size", "--kv-cache-dtype", "--enable-auto-tool-choice"]


@given(st.lists(st.sampled_from(OPTIONS), unique=True), st.booleans())
def test_the_users_options_are_never_repeated(options, has_equals):
    facts = ModelFacts(
        format="safetensors", task="chat", architecture="DeepseekV4ForCausalLM", weight_bytes=1, patterns=()
    )
    arguments = [word for each in options for word in ([f"{each}=x"] if has_equals else [each, "x"])]
    added = {each for each in support_of(facts, "vllm", "", arguments).arguments if each.startswith("--")}
    assert added == {each.replace("_", "-") for each in OPTIONS if each not in options}


def labels(*names):
    return {"id2label": dict(enumerate(names))}


CROSS_ENCODER = {"config_sentence_transformers": {"model_type": "CrossEncoder"}}
JUDGE = "Judge whether the Document meets the requirements based on the Query"


@pytest.mark.parametrize(
    ("files", "name", "task"),
    [
        (model("WhisperForConditionalGeneration", config={"is_encoder_decoder": True}), "", "transcription"),
        (model("Qwen3ASRForConditionalGeneration", "x"), "", "transcription"),
        (model("BertForSequenceClassification", config=labels("LABEL_0")), "", "rerank"),
        (model("Qwen3ForCausalLM", JUDGE), "a/renamed", "rerank"),
        (model("Qwen3ForCausalLM", HERMES), "Qwen/Qwen3-Reranker-0.6B", "rerank"),
        (model("Qwen3ForCausalLM", HERMES), "reranker-lab/Qwen3-0.6B", "chat"),
        (model("Qwen3ForCausalLM", HERMES, modules=[{"path": ""}]), "", "embedding"),
        (model("T5EncoderModel", config={"is_encoder_decoder": True}, modules=[{"path": ""}]), "", "embedding"),
        (model("Wav2Vec2ForCTC"), "", "transcription"),
        (model("RoFormerModel"), "", "embedding"),
        (model("DeepseekV32ForCausalLM"), "", "chat"),
        (model("UltravoxModel", "x", preprocessor_config={}), "", "chat"),
        (model("GPT2LMHeadModel"), "", "completion"),
        ({"a.gguf": gguf("qwen3", pooling_type=4)}, "a/Qwen3-Reranker-GGUF:Q8_0", "rerank"),
    ],
)
def test_a_model_gets_the_task_that_it_was_trained_for(files, name, task):
    assert facts_of(files, name).task == task


@pytest.mark.parametrize(
    ("files", "name", "reason"),
    [
        (model("DistilBertForSequenceClassification", config=labels("NEGATIVE", "POSITIVE")), "", "a classifier"),
        (model("BertForSequenceClassification"), "", "a classifier"),
        (model("BertForSequenceClassification", config=labels("toxic")), "", "a classifier"),
        (model("LlamaForSequenceClassification", config=labels("LABEL_0")), "a/Skywork-Reward-V2", "a reward model"),
        (model("BertForTokenClassification"), "", "head"),
        (model("Wav2Vec2ForAudioClassification"), "", "head"),
        (model("Dinov2Model", preprocessor_config={}), "", "images or audio"),
        (repository({"architecture": "resnet18"}, tokenizer_config=None), "", "without a tokenizer"),
        (model("VitsModel"), "", "generates audio"),
        (model("Qwen3TTSForConditionalGeneration", "x"), "", "generates audio"),
        (model(template="x"), "canopylabs/orpheus-3b-0.1-ft", "generates audio"),
        (model("T5ForConditionalGeneration", config={"is_encoder_decoder": True}), "", "encoder-decoder"),
        (model("Eagle3LlamaForCausalLM"), "", "draft"),
        (model("BertForMaskedLM", config_sentence_transformers={"model_type": "SparseEncoder"}), "", "sparse"),
        (model(config={"quantization": {"group_size": 64}}), "", "MLX"),
        (model("GemmaForCausalLM", "x"), "BAAI/bge-reranker-v2-gemma", "scoring head"),
        ({"a.gguf": gguf("qwen3")}, "a/Qwen3-Reranker-GGUF", "scoring head"),
        (
            {"a.gguf": gguf("flux").replace(b"tokenizer.ggml.tokens", b"other_thing.gg.values")},
            "",
            "without a tokenizer",
        ),
    ],
)
def test_a_model_that_would_answer_wrongly_is_refused_unless_the_user_knows_better(files, name, reason):
    with pytest.raises(InvalidRequest, match=reason):
        facts_of(files, name)
    assert with_family(described(files), name=name, is_declared=True).task == described(files).task
    assert facts_of(files, name, families_of([{"name": "mine", "task": "embedding"}])).task == "embedding"


def test_a_diffusion_pipeline_is_called_one():
    with pytest.raises(InvalidRequest, match="diffusion"):
        described({"model_index.json": b"{}"})


@pytest.mark.parametrize(
    ("files", "name", "engines"),
    [
        (model("Qwen3ForCausalLM", JUDGE, **CROSS_ENCODER), "", {"vllm", "sentence-transformers"}),
        (model("Qwen3ForCausalLM", HERMES), "Qwen/Qwen3-Reranker-4B", {"vllm"}),
        (model("Qwen2ForCausalLM", "x", **CROSS_ENCODER), "a/mxbai-rerank-base-v2", {"sentence-transformers"}),
    ],
)
def test_a_language_model_reranks_only_where_it_gets_its_prompt_and_its_head(files, name, engines):
    facts, candidates = facts_of(files, name), ("vllm", "sglang", "sentence-transformers")
    assert {each for each in candidates if not support_of(facts, each, "", ()).lacks} == engines


@pytest.mark.parametrize(
    ("architecture", "quantization", "arguments", "capability"),
    [
        ("LlamaForCausalLM", {}, (), ""),
        ("LlamaForCausalLM", {"quant_method": "awq"}, (), "7.5"),
        ("LlamaForCausalLM", {"quant_method": "modelopt", "quant_algo": "NVFP4"}, (), "7.5"),
        ("LlamaForCausalLM", {"quant_method": "modelopt", "quant_algo": "FP8"}, (), "8.0"),
        ("GptOssForCausalLM", {"quant_method": "mxfp4"}, (), "8.0"),
        ("Gemma3ForConditionalGeneration", {"quant_method": "awq"}, (), "8.0"),
        ("Gemma3ForConditionalGeneration", {"quant_method": "awq"}, ("--dtype=float32",), "7.5"),
        ("GlmMoeDsaForCausalLM", {"quant_method": "fp8"}, (), "9.0"),
    ],
)
def test_the_highest_capability_that_a_model_needs_counts(architecture, quantization, arguments, capability):
    facts = facts_of(model(architecture, config={"quantization_config": quantization}))
    assert support_of(facts, "vllm", NEWEST, arguments).capability == capability


CODE = {"auto_map": {"AutoConfig": "a.Config", "AutoModel": "a.Model"}}


@pytest.mark.parametrize(
    ("files", "lacks", "way_out"),
    [
        (model(config={"quantization_config": {"quant_method": "bitsandbytes"}}), "bitsandbytes", "--quantization=x"),
        (model("NewForCausalLM", config={"model_type": "new"}), "model type new", "--hf-overrides={}"),
        (model("MPNetModel", config={"model_type": "mpnet"}), "architecture MPNetModel", "--model-impl=x"),
        (model("NewForCausalLM", config={"model_type": "new"} | CODE), "own code", "--trust-remote-code"),
    ],
)
def test_only_what_a_release_is_known_to_lack_is_refused(files, lacks, way_out):
    facts = facts_of(files)
    refused = support_of(facts, "vllm", f"{CUDA_12}+cu129", ())
    assert lacks in refused.lacks
    assert refused.remedy
    assert not support_of(facts, "vllm", CUDA_12, [way_out]).lacks
    assert not any(support_of(facts, "vllm", version, ()).lacks for version in ("", "0.99.0"))


def test_what_vllm_lacks_is_not_left_to_an_engine_that_lacks_it_too():
    encoder = facts_of(model("MPNetModel"))
    assert [bool(support_of(encoder, each, "", ()).lacks) for each in ("sglang", "sentence-transformers")] == [
        True,
        False,
    ]
    quantized = facts_of(model(config={"quantization_config": {"quant_method": "bitsandbytes"}}))
    assert all(support_of(quantized, each, "", ()).lacks for each in ("sglang", "transformers"))
    assert not support_of(quantized, "sglang", "", ["--quantization", "bitsandbytes"]).lacks


def test_a_models_code_is_needed_only_if_vllm_has_none_and_is_never_trusted_unasked():
    known = support_of(facts_of(model(config={"model_type": "llama"} | CODE)), "vllm", NEWEST, ())
    assert (known.lacks, known.arguments) == ("", ())
    tokenizer = {"auto_map": {"AutoTokenizer": ["a.Tokenizer", None]}}
    assert "--trust-remote-code" in support_of(facts_of(model(tokenizer_config=tokenizer)), "vllm", "", ()).remedy
    assert not any("trust" in word for each in built_in() for words in each.arguments.values() for word in words)


def test_a_model_that_only_the_newest_release_has_is_sent_there():
    facts = facts_of(model("Lfm3ForCausalLM", config={"model_type": "lfm3"}))
    assert NEWEST in support_of(facts, "vllm", CUDA_12, ()).remedy
    assert not support_of(facts, "vllm", NEWEST, ()).lacks


def test_a_users_family_precedes_the_built_in_ones_setting_by_setting():
    facts = facts_of(model(template=HERMES + "add_generation_prompt<think>"))
    own = {"name": "mine", "template": ["<tool_call>"], "tool-parser": "xlam", "arguments": {"vllm": ["--seed", "1"]}}
    assert parsers_of(facts, (), families_of([own])) == ("xlam", "qwen3")
    assert support_of(facts, "vllm", NEWEST, (), families_of([own])).arguments[:2] == ("--seed", "1")
    assert parsers_of(facts, (), families_of([own | {"reasoning_parser": ""}])) == ("xlam", "")
    assert parsers_of(facts, (), families_of([own | {"architectures": ["Other*"]}])) == ("hermes", "qwen3")
    assert parsers_of(facts, (), families_of([{"name": "mine", "like": "Kimi K2"}])) == ("kimi_k2", "qwen3")
    assert "'xlan'" in support_of(facts, "vllm", NEWEST, (), families_of([own | {"tool-parser": "xlan"}])).lacks


def test_a_user_is_told_if_none_of_their_families_applies():
    facts, own = facts_of(model(template=HERMES)), families_of([{"name": "mine", "architectures": ["llama"]}])
    assert "LlamaForCausalLM" in support_of(facts, "vllm", NEWEST, (), own).notes[0]


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ({"tool_call_parser": "hermes"}, "did you mean 'tool_parser'"),
        ({"architectures": "LlamaForCausalLM"}, "Expected `array`"),
        ({"task": "classify"}, "one of chat, completion"),
        ({"tool_parser": "--x"}, "tool_parser"),
        ({"like": "hermes"}, "did you mean 'Hermes'"),
        ({"arguments": {"vllm": ["--block-size 128"]}}, "each word by itself"),
    ],
)
def test_a_mistake_in_a_users_family_is_named(table, problem):
    with pytest.raises(InvalidRequest) as raised:
        families_of([{"name": "mine"} | table])
    assert problem in f"{raised.value.message} {raised.value.hint}"


def test_the_registries_of_every_pinned_release_are_recorded():
    builds = builds_of(BUILT_IN["vllm"], "cuda", Capabilities(cpus_milli=1000, memory_mib=1024))
    assert {each.version for each in builds} == releases().keys()


def test_the_built_in_table_names_only_what_exists():
    names = [each.name for each in built_in()]
    assert len(set(names)) == len(names)
    assert {each.like for each in built_in()} <= {"", *names}
    assert {engine for each in built_in() for engine in (*each.arguments, *each.lacks)} <= BUILT_IN.keys()
    for release in releases().values():
        assert {each.tool_parser for each in built_in()} <= {None, "", *release.tool_parsers}
        assert {each.reasoning_parser for each in built_in()} <= {None, "", *release.reasoning_parsers}
