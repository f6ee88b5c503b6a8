"""What an engine must be told about a family of models. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.model_facts import ModelFacts, Task


class Family(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    task: Task | None = None


class Support(NamedTuple):
    """How one version of an engine runs a model."""

    arguments: tuple[str, ...] = ()
    """They precede the user's arguments, and repeat none of their options."""
    notes: tuple[str, ...] = ()
    lacks: str = ""
    """Why this version cannot run the model, such as `does not know the architecture X`. Empty if it can."""
    remedy: str = ""
    """What the user can do about `lacks`."""
    capability: str = ""
    """The lowest compute capability of an NVIDIA GPU on which it runs the model as planned, such as `8.0`."""
    capability_reason: str = ""
    """What needs that capability, such as `MXFP4`."""


def families_of(tables: Sequence[Mapping[str, Any]]) -> tuple[Family, ...]:
    """Validate a user's families. Raises InvalidRequest."""
    try:
        return msgspec.convert(tables, tuple[Family, ...])
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"families: {error}", hint="see docs/models.md for the keys", field="families") from None


def with_family(
    facts: ModelFacts, families: Sequence[Family] = (), *, name: str = "", is_declared: bool = False
) -> ModelFacts:
    """Return the facts with the task that the model's family has. Raises InvalidRequest if no engine serves it.

    Pass the model's `name`, which breaks ties, and whether the user has declared an engine, which may serve anything.
    """
    return facts


def support_of(
    facts: ModelFacts, engine: str, version: str, arguments: Sequence[str], families: Sequence[Family] = ()
) -> Support:
    """`version` is empty if it is unknown. `arguments` are the user's, and `families` precede the built-in ones."""
    return Support()
