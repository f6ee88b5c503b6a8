"""The parsers that `serve` selects read replies in each family's own format, at once and as a stream.

The replies are model-written, from the families' chat templates and the examples in vLLM's parsers.
"""

import json
import re
from typing import NamedTuple

import pytest

from gpulayer.core.serving.families import support_of
from tests.core.serving import corpus
from tests.core.serving.corpus import facts_of, needs_data, repository
from tests.fakes.hub import LLAMA

pytestmark = [pytest.mark.full, needs_data]

JSON = '{"city": "Oslo"}'
HERMES = f'<tool_call>\n{{"name": "weather", "arguments": {JSON}}}\n</tool_call>'
XML = "<tool_call>\n<function=weather>\n<parameter=city>\nOslo\n</parameter>\n</function>\n</tool_call>"
GLM = "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>Oslo</arg_value>\n</tool_call>"
LLAMA_3 = f'{{"name": "weather", "parameters": {JSON}}}'
DEEPSEEK = "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{}<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
DSML = (
    '<｜DSML｜{0}>\n<｜DSML｜invoke name="weather">\n<｜DSML｜parameter name="city" string="true">Oslo'
    "</｜DSML｜parameter>\n</｜DSML｜invoke>\n</｜DSML｜{0}>"
)
KIMI = (
    "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:0"
    f"<|tool_call_argument_begin|>{JSON}<|tool_call_end|><|tool_calls_section_end|>"
)
KIMI_3 = (
    '<|open|>tools<|sep|><|open|>call tool="weather" index="1"<|sep|><|open|>argument key="city" type="string"<|sep|>'
    "Oslo<|close|>argument<|sep|><|close|>call<|sep|><|close|>tools<|sep|>"
)
MINIMAX = (
    '<minimax:tool_call>\n<invoke name="weather">\n<parameter name="city">Oslo</parameter>\n</invoke>\n'
    "</minimax:tool_call>"
)
MINIMAX_3 = "]<]minimax[>[".join(
    ["", "<tool_call>", '<invoke name="weather">', "<city>Oslo", "</city>", "</invoke>", "</tool_call>"]
)
OPENED, CLOSED = "<think>\nHmm.\n</think>\n\n", "Hmm.\n</think>\n\n"
# What the families' tokenizers have as one token.
TOKEN = re.compile(
    r"<[|｜][\w▁\"]+[|｜]?>|<\w+\|>|</?(?:\w+:)?(?:think|tool_call|arg_key|arg_value)>|\[[A-Z_/]+\]|\]<\]minimax\[>\[|｜DSML｜"
)


class Case(NamedTuple):
    architecture: str
    template: str | None
    """The name of one in the data, or the marks that identify the format."""
    call: str
    thoughts: str = ""
    """The start of a reply, for a model that thinks by default."""
    answer: str = "Yes."
    tokens: str = ""
    """Further ones that its tokenizer has."""


CASES = {
    "Qwen2.5": Case("Qwen2ForCausalLM", "qwen2_5", HERMES),
    "Qwen3": Case("Qwen3ForCausalLM", "qwen3", HERMES, OPENED),
    "Qwen3 Instruct": Case("Qwen3MoeForCausalLM", "qwen3_instruct_2507", HERMES, tokens="<think></think>"),
    "Qwen3-VL": Case("Qwen3VLForConditionalGeneration", "qwen3_vl", HERMES),
    "Qwen3-Coder": Case("Qwen3MoeForCausalLM", corpus.STAND_INS["Qwen3-Coder"], XML, tokens="<think></think>"),
    "Qwen3.5": Case("Qwen3_5ForConditionalGeneration", "qwen3_5_think", XML, CLOSED),
    "small Qwen3.5": Case("Qwen3_5ForConditionalGeneration", "qwen3_5_nothink", XML),
    "Qwen3.6": Case("Qwen3_5MoeForConditionalGeneration", "qwen3_6", XML, CLOSED),
    "Nemotron 3 Nano": Case("NemotronHForCausalLM", "nemotron_3_nano", XML, CLOSED),
    "Nemotron 3 Ultra": Case("NemotronHForCausalLM", "nemotron_3_ultra", XML, CLOSED),
    "Llama 3.1": Case("LlamaForCausalLM", "llama3_1", LLAMA_3),
    "Llama 3.2": Case("LlamaForCausalLM", "llama3_2", f"<|python_tag|>{LLAMA_3}"),
    "Llama 4": Case("Llama4ForConditionalGeneration", "<|header_start|>{{ tools }}", '[weather(city="Oslo")]'),
    "GLM 4.5": Case("Glm4MoeForCausalLM", "glm4moe", GLM, "\n<think>Hmm.</think>\n"),
    "GLM's template elsewhere": Case("Glm4vForConditionalGeneration", "glm4moe", GLM, "\n<think>Hmm.</think>\n"),
    "GLM 5": Case("GlmMoeDsaForCausalLM", "<think>", GLM.replace("\n", ""), "Hmm.</think>"),
    "Gemma 4": Case(
        "Gemma4ForConditionalGeneration",
        "diffusion_gemma",
        '<|tool_call>call:weather{city:<|"|>Oslo<|"|>}<tool_call|>',
        "<|channel>thought\nHmm.<channel|>",
    ),
    "DeepSeek R1": Case(
        "DeepseekV3ForCausalLM",
        "deepseekv3",
        DEEPSEEK.format(f"function<｜tool▁sep｜>weather\n```json\n{JSON}\n```"),
        CLOSED,
    ),
    "DeepSeek V3.1": Case(
        "DeepseekV3ForCausalLM",
        corpus.STAND_INS["deepseek-ai-DeepSeek-V3.1"].replace("{}", ""),
        DEEPSEEK.format(f"weather<｜tool▁sep｜>{JSON}"),
    ),
    "DeepSeek V3.2": Case("DeepseekV32ForCausalLM", None, DSML.format("function_calls")),
    "DeepSeek V4": Case("DeepseekV4ForCausalLM", None, DSML.format("tool_calls"), CLOSED, tokens="<think>"),
    "Kimi K2": Case("DeepseekV3ForCausalLM", corpus.STAND_INS["Kimi-K2-Instruct"], KIMI),
    "Kimi K2.5": Case("KimiK25ForConditionalGeneration", "<think>", KIMI, "Hmm.</think>"),
    "Kimi K3": Case(
        "KimiK3ForConditionalGeneration",
        None,
        KIMI_3,
        "Hmm.<|close|>think<|sep|>",
        "<|open|>response<|sep|>Yes.<|close|>response<|sep|>",
    ),
    "MiniMax M2": Case("MiniMaxM2ForCausalLM", "<think>", MINIMAX, CLOSED),
    "MiniMax M3": Case("MiniMaxM3SparseForConditionalGeneration", "x", MINIMAX_3, "<mm:think>Hmm.</mm:think>"),
    "Step 3.5": Case("Step3p5ForCausalLM", "<think>", XML, CLOSED),
    "MiMo V2 Flash": Case("MiMoV2FlashForCausalLM", "<think></think>", XML),
    "Seed-OSS": Case(
        "SeedOssForCausalLM",
        "{# <seed:tool_call> #}",
        XML.replace("tool_call", "seed:tool_call"),
        "<seed:think>Hmm.</seed:think>",
    ),
    "LFM2.5": Case("Lfm2ForCausalLM", "lfm2_2_5", '<|tool_call_start|>[weather(city="Oslo")]<|tool_call_end|>'),
    "Mistral": Case("MistralForCausalLM", "[TOOL_CALLS]", f'[TOOL_CALLS][{{"name": "weather", "arguments": {JSON}}}]'),
    "Granite 3": Case(
        "GraniteForCausalLM",
        "<|start_of_role|><|tool_call|>",
        f'<|tool_call|>[{{"name": "weather", "arguments": {JSON}}}]',
    ),
}


def received(vllm, architecture, template, reply, tokens):
    facts = facts_of(repository(LLAMA | {"architectures": [architecture]}, template))
    words = ["serve", "m", *support_of(facts, "vllm", vllm.version, ()).arguments]
    question = [{"role": "user", "content": "Is it warm?"}]
    prompt = vllm.call("render", template, question, {"add_generation_prompt": True}) if template else ""
    return [
        (reasoning.strip(), content.strip(), [(name, json.loads(arguments)) for name, arguments in calls])
        for reasoning, content, calls in vllm.call("parse", words, tokens, prompt, reply)
    ]


def tokens_in(*texts):
    return sorted({token for each in texts for token in TOKEN.findall(each or "")})


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_call_and_an_answer_are_both_parted_from_the_thoughts(vllm, case):
    is_in_data = case.template and re.fullmatch(r"\w\w+", case.template)
    template = corpus.template(case.template) if is_in_data else case.template
    tokens = tokens_in(template, case.call, case.thoughts, case.answer, case.tokens)
    thought = "Hmm." if case.thoughts else ""
    call, answer = (
        received(vllm, case.architecture, template, case.thoughts + each, tokens) for each in (case.call, case.answer)
    )
    assert call == [(thought, "", [("weather", {"city": "Oslo"})])] * 2
    assert answer == [(thought, "Yes.", [])] * 2


@pytest.mark.parametrize("tokens", [[], ["<think>", "</think>"]], ids=["as text", "as tokens"])
def test_any_model_whose_prompt_opens_its_thoughts_has_them_parsed(vllm, tokens):
    """A parser that needs the tags as tokens would keep some models from starting."""
    replies = received(vllm, "LlamaForCausalLM", corpus.template("deepseekv3"), f"{CLOSED}Yes.", tokens)
    assert replies == [("Hmm.", "Yes.", [])] * 2


def test_a_call_of_gpt_oss_is_parted_from_its_thoughts(vllm):
    facts = facts_of(corpus.repository_of("openai/gpt-oss-20b"))
    words = ["serve", "m", *support_of(facts, "vllm", vllm.version, ()).arguments]
    reply = "<|channel|>analysis<|message|>Hmm.<|end|><|start|>assistant<|channel|>commentary to=functions.weather "
    reply += f"<|constrain|>json<|message|>{JSON}<|call|>"
    assert vllm.call("parse_harmony", words, reply) == ["Hmm.", None, [["weather", JSON]]]
