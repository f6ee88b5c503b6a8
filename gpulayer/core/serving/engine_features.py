"""Which parts of the chat APIs each built-in engine supports. Pure.

This is the only such table. `serve` names an engine's gaps from it, tests/core/serving/test_engine_features.py compares
the manual with it, and tests/serving/test_real_engines.py compares it with the real engines. It describes the pinned
versions, and never refuses a model.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

from gpulayer.core.serving.llama_conda import FOR_ALL_CARDS, conda_build_in
from gpulayer.model.serving.plan_record import PlanRecord

Feature: TypeAlias = Literal["tools", "tool_choice", "json_schema", "responses", "messages", "images", "adapters"]


class Gap(NamedTuple):
    """A feature that an engine lacks, or has only in part."""

    effect: str
    """What the user will see, as a phrase that follows the engine's name."""
    only: str = ""
    """When the feature does work, for the manual's table. Empty if it never does."""


class Features(NamedTuple):
    gaps: Mapping[Feature, Gap] = {}
    """The engine has every other feature."""
    remedy: str = ""


_NO_MESSAGES = Gap("has no /v1/messages")
_OLD_LLAMA = f"llama.cpp b{FOR_ALL_CARDS.number}"
# llama.cpp reads tool_choice as a string, and takes an object for "auto".
_IGNORES_NAMED_TOOL = "ignores a tool_choice that names a tool"
_FORCE_TOOL = 'to force a call, send only that tool, and set tool_choice to "required"'

FEATURES: Mapping[str, Features] = {
    "vllm": Features(),
    "sglang": Features(),
    "llama.cpp": Features(
        gaps={"tool_choice": Gap(_IGNORES_NAMED_TOOL, only="without a tool's name")},
        remedy=_FORCE_TOOL,
    ),
    _OLD_LLAMA: Features(
        gaps={
            "tools": Gap("takes tools only with -- --jinja", only="with `-- --jinja`"),
            "tool_choice": Gap(_IGNORES_NAMED_TOOL, only="with `-- --jinja`, and without a tool's name"),
            "responses": Gap("has no /v1/responses"),
            "messages": _NO_MESSAGES,
        },
        remedy=f"{_FORCE_TOOL}. Newer builds of llama.cpp have both APIs, and need no --jinja",
    ),
    "transformers": Features(
        gaps={
            "tools": Gap(
                "returns tool calls only for some models, such as Qwen and Gemma 4",
                only="for some models",
            ),
            "tool_choice": Gap("ignores tool_choice"),
            "json_schema": Gap("ignores a JSON schema in response_format"),
            "messages": _NO_MESSAGES,
            "adapters": Gap("takes no LoRA adapters"),
        },
        remedy="if you need one of these, serve a GGUF version of the model",
    ),
}


def _row_of(engine: str, weights: Sequence[str]) -> str:
    """Return the key in FEATURES. `weights` are those of the job, and include the engine's build."""
    builds = filter(None, map(conda_build_in, weights))
    return _OLD_LLAMA if any(build.number == FOR_ALL_CARDS.number for build in builds) else engine


def notes_on_features(engine: str, weights: Sequence[str]) -> list[str]:
    """Name what a built-in engine lacks for a chat model."""
    row = _row_of(engine, weights)
    features = FEATURES[row]
    effects = [gap.effect for gap in features.gaps.values()]
    if not effects:
        return []
    return [f"the engine {row} {'; it '.join(effects)}. {features.remedy[0].upper()}{features.remedy[1:]}"]


def lacks_of(record: PlanRecord, weights: Sequence[str]) -> list[str] | None:
    """Return the features that never work with a planned model's engine, or None if the table does not describe it."""
    inputs = (record.given and record.given.inputs) or {}
    features = FEATURES.get(_row_of(record.engine, weights))
    if features is None or record.task != "chat" or "declaration" in inputs:
        return None
    return [feature for feature, gap in features.gaps.items() if not gap.only]
