"""The keys of the table of model families, and which families a model is in. It reads only the package's data."""

import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from functools import cache
from importlib.resources import files
from typing import Annotated, Any, TypeAlias, get_args

import msgspec
from msgspec import Meta, Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.model_facts import ModelFacts, Task, Trait

FAMILIES_MAX = 256
_HINT = "see docs/reference/models.md for the keys"

_Text: TypeAlias = Annotated[str, Meta(max_length=256)]
_Texts: TypeAlias = Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=256)], ...], Meta(max_length=32)]
_Parser: TypeAlias = Annotated[str, Meta(pattern=r"^([A-Za-z0-9][\w.-]{0,63})?\Z")]


class Family(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Conditions on a model, all of which must hold, and settings. docs/reference/models.md explains each key."""

    name: Annotated[str, Meta(min_length=1, max_length=256)]

    # Patterns, of which one must match.
    architectures: _Texts = ()
    quantizations: _Texts = ()
    names: _Texts = ()
    # All must be there.
    template: _Texts = ()
    prompt: _Texts = ()
    traits: tuple[Trait, ...] = ()
    # None may be there.
    without_architectures: _Texts = ()
    without_prompt: _Texts = ()
    without_traits: tuple[Trait, ...] = ()

    # None leaves a setting to later families, and an empty string turns it off.
    task: Task | None = None
    refusal: _Text | None = None
    tool_parser: _Parser | None = None
    reasoning_parser: _Parser | None = None
    arguments: dict[str, tuple[str, ...]] = {}
    lacks: dict[str, _Text] = {}
    capability: Annotated[str, Meta(pattern=r"^([0-9]{1,2}\.[0-9])?\Z")] = ""
    needs_bfloat16: bool = False
    like: _Text = ""

    def includes(self, facts: ModelFacts) -> bool:
        # A template ends with the part that opens the model's reply.
        prompt = facts.template.rpartition("add_generation_prompt")[2]
        return (
            _allows(self.architectures, facts.architecture)
            and _allows(self.quantizations, f"{facts.quantization}:{facts.number_format}")
            and self._allows_name(facts.name.lower())
            and all(each in facts.template for each in self.template)
            and all(each in prompt for each in self.prompt)
            and all(each in facts.traits for each in self.traits)
            and not any(fnmatchcase(facts.architecture, each) for each in self.without_architectures)
            and not any(each in prompt for each in self.without_prompt)
            and not any(each in facts.traits for each in self.without_traits)
        )

    def _allows_name(self, name: str) -> bool:
        # An organization's name says nothing about a model, unless the pattern has one.
        whole = name.partition(":")[0]
        subjects = {each.lower(): whole if "/" in each else whole.rpartition("/")[2] for each in self.names}
        return not subjects or any(fnmatchcase(subject, pattern) for pattern, subject in subjects.items())


def _allows(patterns: Sequence[str], text: str) -> bool:
    return not patterns or any(fnmatchcase(text, each) for each in patterns)


class Example(Struct, frozen=True, forbid_unknown_fields=True):
    """A model to suggest, with what `serve` would read from its files."""

    about: str
    facts: ModelFacts


def _table() -> dict[str, Any]:
    return tomllib.loads(files("gpulayer.core.serving").joinpath("families.toml").read_text(encoding="utf-8"))


@cache
def built_in() -> tuple[Family, ...]:
    return msgspec.convert(_table()["family"], tuple[Family, ...])


@cache
def examples() -> tuple[Example, ...]:
    return msgspec.convert(_table()["example"], tuple[Example, ...])


def families_for(facts: ModelFacts, own: Sequence[Family] = ()) -> list[Family]:
    """Return the families that a model is in, in the order of their precedence. `own` are the user's."""
    table = (*own, *built_in())
    by_name = {each.name: each for each in reversed(table)}
    return [each for family in table if family.includes(facts) for each in _with_likes(family, by_name)]


def _with_likes(family: Family, by_name: Mapping[str, Family]) -> Iterator[Family]:
    seen = {family.name}
    yield family
    while family.like and family.like not in seen:
        family = by_name[family.like]
        seen.add(family.name)
        yield family


def families_of(tables: Sequence[Mapping[str, Any]]) -> tuple[Family, ...]:
    """Validate a user's families. Raises InvalidRequest."""
    if len(tables) > FAMILIES_MAX:
        raise _invalid(f"there are {len(tables)}, and the limit is {FAMILIES_MAX}", "remove those of other models")
    families = tuple(_family_of(number, table) for number, table in enumerate(tables, 1))
    known = [each.name for each in (*families, *built_in())]
    for each in families:
        if each.like and each.like not in known:
            raise _invalid(f"{each.name!r} is like {each.like!r}, which is no family", _suggestion(each.like, known))
    return families


def _family_of(number: int, table: Mapping[str, Any]) -> Family:
    if not isinstance(table, Mapping):
        raise _invalid(f"family {number} is not a table", "start each family with [[family]]")
    # As in job files, - and _ are alike.
    keys = {key.replace("-", "_"): value for key, value in table.items()}
    for key in keys.keys() - Family.__struct_fields__:
        raise _invalid(f"family {number} has the unknown key {key!r:.80}", _suggestion(key, Family.__struct_fields__))
    try:
        family = msgspec.convert(keys, Family)
    except msgspec.ValidationError as error:
        is_task_known = keys.get("task", "chat") in get_args(Task)
        hint = _HINT if is_task_known else f"a task is one of {', '.join(get_args(Task))}"
        raise _invalid(f"family {number}: {error}", hint) from None
    for engine, words in family.arguments.items():
        if words and (not words[0].startswith("-") or " " in words[0]):
            hint = f'write each word by itself, as in arguments.{engine:.40} = ["--block-size", "128"]'
            raise _invalid(f"family {number}: its arguments start with {words[0]!r:.80}, which is not an option", hint)
    return family


def _suggestion(word: str, known: Iterable[str]) -> str:
    close = get_close_matches(word[:256], list(known), n=1)
    return f"did you mean {close[0]!r}?" if close else _HINT


def _invalid(problem: str, hint: str) -> InvalidRequest:
    return InvalidRequest(f"families: {problem}", hint=hint, field="families")
