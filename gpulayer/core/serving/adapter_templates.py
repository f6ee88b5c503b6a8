"""Choose the chat template of a model with LoRA adapters. Pure.

vLLM and SGLang read no template from an adapter's directory, and use one template for all the models of a process.
"""

from collections.abc import Sequence
from typing import NamedTuple

from gpulayer.core.serving.command import Part
from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.families import has_prompt_in_code
from gpulayer.model.serving.engine_arguments import names_in

# vLLM's and SGLang's --config may name a template, which our option would override.
_USERS_OPTIONS = ("chat-template", "config")


class TemplateChoice(NamedTuple):
    adapter: int | None
    """The position of the adapter whose template replaces the base model's."""
    notes: list[str]


def choose_template(
    model: Part, adapters: Sequence[Part], engine: Engine | None, arguments: Sequence[str]
) -> TemplateChoice:
    """The first adapter that has saved a template decides. `engine` is None if a built-in one will be chosen."""
    saving = [each for each in adapters if isinstance(each.facts.template_file, str)]
    differing = [each for each in saving if not _is_alike(each, model)]
    if not differing or model.facts.task not in ("chat", "completion"):
        return TemplateChoice(None, [])
    if obstacle := _obstacle(model, engine, arguments):
        return TemplateChoice(None, [f"the chat template of {_names(differing)} is not used, because {obstacle}"])

    first = saving[0]
    position = None
    notes = []
    if first in differing:
        position = adapters.index(first)
        others = _names([model, *(each for each in adapters if each not in saving)])
        notes += [f"{first.name} has its own chat template; the engine takes only one, so {others} will use it too"]
    if overruled := [each for each in saving if not _is_alike(each, first)]:
        notes += [
            f"the chat template of {_names(overruled)} is not used, because the engine takes only that of "
            f"{first.name}; for right answers, serve each template's adapters with a command of their own"
        ]
    return TemplateChoice(position, notes)


def _obstacle(model: Part, engine: Engine | None, arguments: Sequence[str]) -> str:
    if option := next((each for each in _USERS_OPTIONS if each in names_in(arguments)), ""):
        return f"the engine's arguments have --{option}"
    if engine is not None and not engine.template_arguments:
        return f"the engine {engine.name} has no template_arguments"
    if has_prompt_in_code(model.facts):
        return f"the engine writes the prompts of {model.name} without a template"
    return ""


def _is_alike(one: Part, other: Part) -> bool:
    """Jinja reads all kinds of line ends alike, and drops the last."""
    return one.facts.template.splitlines() == other.facts.template.splitlines()


def _names(parts: Sequence[Part]) -> str:
    return ", ".join(each.name for each in parts)
