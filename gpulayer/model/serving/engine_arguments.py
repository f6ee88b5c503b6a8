"""Split an engine's arguments into options, and merge two lists of them by the options' names. Pure."""

import re
from collections.abc import Collection, Sequence

# A negative number is a value.
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*(=|\Z)")
# Other spellings need no entry: the newer argument comes last, and wins.
_SYNONYMS = {
    **dict.fromkeys(("c", "ctx-size", "context-length"), "max-model-len"),
    **dict.fromkeys(("ngl", "n-gpu-layers"), "gpu-layers"),
    **dict.fromkeys(("tp", "tp-size"), "tensor-parallel-size"),
    **dict.fromkeys(("a", "alias"), "served-model-name"),
    "np": "parallel",
}


def options_in(arguments: Sequence[str]) -> list[list[str]]:
    """Return each option with its values."""
    options: list[list[str]] = []
    for word in arguments:
        if not options or _OPTION.match(word):
            options.append([])
        options[-1].append(word)
    return options


def spelling_of(word: str) -> str:
    """Return an option's name without its dashes and its value. Values before the first option have the empty name."""
    return word.partition("=")[0].lstrip("-") if _OPTION.match(word) else ""


def name_of(word: str) -> str:
    """Return the name that an option shares with its other spellings and with its negation."""
    name = spelling_of(word).replace("_", "-").removeprefix("no-")
    return _SYNONYMS.get(name, name)


def names_in(arguments: Sequence[str]) -> set[str]:
    return {name_of(option[0]) for option in options_in(arguments)}


def without_options(arguments: Sequence[str], names: Collection[str]) -> list[str]:
    return [word for option in options_in(arguments) if name_of(option[0]) not in names for word in option]


def merge_arguments(old: Sequence[str], new: Sequence[str]) -> list[str]:
    """An option of `new` replaces every occurrence in `old`. If no value changes, neither does the order."""
    names = names_in(new)
    replaced = [option for option in options_in(old) if name_of(option[0]) in names]
    if replaced == options_in(new):
        return list(old)
    options = options_in(without_options(old, names)) + options_in(new)
    # Leading values stay in front, where no option takes them as its own.
    options.sort(key=lambda option: name_of(option[0]) != "")
    return [word for option in options for word in option]
