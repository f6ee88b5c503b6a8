"""The table of features agrees with the manual and with the engines' declarations, and reaches a plan's notes."""

from pathlib import Path
from typing import get_args

import pytest

from gpulayer.core.serving.engine_features import FEATURES, Feature, lacks_of, notes_on_features
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.llama_conda import FOR_ALL_CARDS, NEWEST
from gpulayer.model.serving.plan_record import Given, PlanRecord
from tests.core.serving.adapters import planned

MANUAL = Path(__file__).parents[3] / "docs/reference/engines.md"
TITLES = {
    "tools": "tool calls",
    "tool_choice": "`tool_choice`",
    "json_schema": "a JSON schema in `response_format`",
    "responses": "OpenAI's Responses API, `/v1/responses`",
    "messages": "Anthropic's Messages API, `/v1/messages`",
    "images": "images",
    "adapters": "LoRA adapters",
}


def record(engine, task="chat", **more):
    return PlanRecord(request="", model="m", engine=engine, task=task, sources=(), scaling={}, **more)


def test_the_manual_has_the_table():
    def cell(gap):
        return "yes" if gap is None else f"only {gap.only}" if gap.only else "**no**"

    rows = [["feature", "in `lacks`", *FEATURES], ["---"] * (len(FEATURES) + 2)]
    for feature in get_args(Feature):
        rows.append([TITLES[feature], f"`{feature}`", *(cell(each.gaps.get(feature)) for each in FEATURES.values())])
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    assert f"\n\n{table}\n" in MANUAL.read_text(), f"put this table in {MANUAL.name}:\n{table}"


@pytest.mark.parametrize("engine", [each for each in BUILT_IN.values() if "chat" in each.tasks], ids=lambda e: e.name)
def test_each_engine_for_chat_has_a_row_that_agrees_with_its_arguments(engine):
    assert ("adapters" not in FEATURES[engine.name].gaps) == bool(engine.lora_arguments)


def test_only_the_old_build_of_llama_cpp_lacks_whole_features():
    old, new = (["hf://org/m", f"env://{each.name}"] for each in (FOR_ALL_CARDS, NEWEST[0]))
    assert (lacks_of(record("llama.cpp"), old), lacks_of(record("llama.cpp"), new)) == (["responses", "messages"], [])
    assert "only with -- --jinja" in notes_on_features("llama.cpp", old)[0]
    assert "--jinja" not in notes_on_features("llama.cpp", new)[0]


@pytest.mark.parametrize("weights", [[], *([f"env://{each.name}"] for each in (FOR_ALL_CARDS, NEWEST[0]))])
def test_no_build_of_llama_cpp_is_said_to_obey_a_tool_choice_that_names_a_tool(weights):
    [note] = notes_on_features("llama.cpp", weights)
    assert "ignores a tool_choice that names a tool" in note
    assert '"required"' in note


def test_the_table_says_nothing_of_other_tasks_or_of_a_declared_engine_with_a_known_name():
    declared = record("transformers", given=Given(inputs={"declaration": {"name": "transformers"}}))
    assert (lacks_of(declared, []), lacks_of(record("transformers", "transcription"), [])) == (None, None)


@pytest.mark.parametrize(("engine", "has_note"), [("transformers", True), ("vllm", False), ("sglang", False)])
def test_a_plan_has_a_note_only_if_its_engine_lacks_something(engine, has_note):
    assert any("response_format" in note for note in planned(engine=engine).notes) == has_note
