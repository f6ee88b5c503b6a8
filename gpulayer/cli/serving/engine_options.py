"""Explain an option that `serve` does not have. It is usually the engine's, and belongs after `--`."""

import difflib
import shlex
from collections.abc import Sequence

from gpulayer.cli.argv import SUBMIT_FLAGS
from gpulayer.model.errors import InvalidRequest

# --gpu resembles --gpus (0.86) and --lora-paths --lora (0.57), but --gpu-memory-utilization not --gpu-memory (0.63).
_MISSPELLED = 0.8
_OWN_ADDRESS = "remove it; gpulayer chooses the engine's address, and the gateway's is in the node's configuration"
# Options of the engines for which gpulayer has its own way.
_INSTEAD = {
    "--port": _OWN_ADDRESS,
    "--host": _OWN_ADDRESS,
    "--api-key": "remove it; the gateway checks keys, and serve prints one",
}
_RENAMED = {"--served-model-name": "--model", "--alias": "--model"}


def unknown_option(option: str, arguments: Sequence[str], known: Sequence[str]) -> InvalidRequest:
    """`arguments` begin with `serve`, and `known` has the names of its options without their dashes."""
    hint = _INSTEAD.get(option, "")
    if not hint:
        command = shlex.join(["gpulayer", *_corrected(arguments, known)])
        meant = difflib.get_close_matches(option.lstrip("-"), known, n=1, cutoff=_MISSPELLED)
        if option in _RENAMED:
            hint = f"use: {command}"
        elif meant:
            hint = f"did you mean --{meant[0]}? If it is the engine's option, use: {command}"
        else:
            hint = f"the engine's options go after --: {command}"
    return InvalidRequest(f"unknown option {option}", hint=hint, field=option.lstrip("-"))


def _corrected(arguments: Sequence[str], known: Sequence[str]) -> list[str]:
    """Return the command with every unknown option, and its values, after `--`."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    own = [arguments[0]]
    of_engine = list[str]()
    for option, *values in _groups(arguments[1:end]):
        name, separator, attached = option.partition("=")
        if name in _RENAMED:
            name = _RENAMED[name]
            option = name + separator + attached
        if not _is_option(option) or name.removeprefix("--").replace("_", "-") in known:
            own += [option, *values]
        else:
            of_engine += [option, *values]
    # In `serve --max-model-len 8192 ORG/NAME`, the model follows the value of an unknown option.
    if not _has_model(own[1:]):
        model = next((each for each in reversed(of_engine) if "/" in each and not _is_option(each)), None)
        if model is not None:
            of_engine.remove(model)
            own.insert(1, model)
    of_engine += arguments[end + 1 :]
    return [*own, "--", *of_engine] if of_engine else own


def _groups(arguments: Sequence[str]) -> list[list[str]]:
    """Split arguments before each option."""
    groups: list[list[str]] = []
    for each in arguments:
        if _is_option(each) or not groups:
            groups.append([])
        groups[-1].append(each)
    return groups


def _has_model(own: Sequence[str]) -> bool:
    for first, *values in _groups(own):
        takes_value = first not in SUBMIT_FLAGS and "=" not in first
        if not _is_option(first) or len(values) > int(takes_value):
            return True
    return False


def _is_option(argument: str) -> bool:
    """A negative number, as in `--seed -1`, is a value."""
    return argument.startswith("-") and argument.lstrip("-")[:1].isalpha()
