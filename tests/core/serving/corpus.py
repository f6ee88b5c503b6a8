"""Real models as repositories without weights, from $GPULAYER_MODELS or shared/data/models."""

import csv
import json
import os
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from gpulayer.core.serving.families import with_family
from gpulayer.files.serving.model_files import describe
from tests.fakes.hub import safetensors

DATA = Path(os.environ.get("GPULAYER_MODELS", Path(__file__).parents[4] / "shared/data/models"))
needs_data = pytest.mark.skipif(not DATA.exists(), reason=f"{DATA} is missing")
MODELS = sorted(each.stem.replace("--", "/") for each in DATA.glob("configs/*.json"))

# The data has no template for most models. These stand-ins are model-written, and have only the marks of a tool call
# from the template of that name in llama.cpp's models/templates.
STAND_INS = {
    "deepseek-ai-DeepSeek-V3.1": "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{}",
    "Kimi-K2-Instruct": "{{ tools }}<|tool_calls_section_begin|><|tool_call_begin|>",
    "Qwen3-Coder": "{{ tools }}<tool_call><function=NAME><parameter=KEY>",
    "unknown": "{{ tools }}{{ messages }}",
}
# Which template a model has is model-labelled. The first pattern that matches counts.
TEMPLATES = {
    "*-Base*": None,
    "*/Meta-Llama-3.1-*": None,
    "*/Mixtral-*": None,
    "*/gemma-4-26B-A4B": None,
    "*/DeepSeek-V3.2": None,
    "*/DeepSeek-V4*": None,
    "*/Kimi-K3": None,
    "*/DeepSeek-R1": "deepseekv3",
    "*/DeepSeek-V3.1*": "deepseek-ai-DeepSeek-V3.1",
    "*/Kimi-K2-Instruct": "Kimi-K2-Instruct",
    "*/Qwen3-Coder*": "Qwen3-Coder",
    "*/Qwen3-VL-*-Instruct": "qwen3_vl",
    "*/Qwen3-VL-*": "unknown",
    "*/Qwen3-*": "qwen3",
    "*/Qwen3.5-*": "qwen3_5_think",
    "*/Qwen3.6-*": "qwen3_6",
    "*/Llama-3.1-*": "llama3_1",
    "*Nemotron-3-Nano*": "nemotron_3_nano",
    "*Nemotron-3-Super*": "nemotron_3_super",
    "*Nemotron-3-Ultra*": "nemotron_3_ultra",
    "*/gpt-oss*": "gptoss",
    "*": "unknown",
}


def config_of(model):
    return json.loads((DATA / "configs" / f"{model.replace('/', '--')}.json").read_text())


def template_name_of(model):
    return next(name for pattern, name in TEMPLATES.items() if fnmatchcase(model, pattern))


def template(name):
    return name and (STAND_INS.get(name) or (DATA / "templates" / f"{name}.jinja").read_text())


def recipes():
    with open(DATA / "recipes.csv", newline="") as file:
        return {row["model"]: row for row in csv.DictReader(file)}


def repository(config, chat_template=None, **more):
    """`more` are further JSON files, by their names without the suffix."""
    documents = {"config": config, "tokenizer_config": {"chat_template": chat_template}} | more
    files = {f"{name}.json": json.dumps(each).encode() for name, each in documents.items() if each is not None}
    return files | {"model.safetensors": safetensors()}


def repository_of(model):
    return repository(config_of(model), template(template_name_of(model)))


def described(files):
    return describe({path: len(each) for path, each in files.items()}, lambda path, start, end: files[path][start:end])


def facts_of(files, name="", families=()):
    return with_family(described(files), families, name=name)
