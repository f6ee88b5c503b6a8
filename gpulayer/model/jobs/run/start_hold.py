"""The hold of a job from `gpulayer run` whose next start would give a wrong result."""

from typing import Literal

from msgspec import Struct

from gpulayer.model.jobs.run.code import is_source

HoldCause = Literal["code", "weights", "predecessor"]
_CONFIGURATION_SUFFIXES = (".yaml", ".yml", ".toml", ".cfg", ".ini", ".gin", ".json")


class StartHold(Struct, frozen=True, kw_only=True):
    cause: HoldCause
    """Its code has changed, its tasks overwrite their weights, or a job before it has moved to a snapshot."""
    text: str
    node: str = ""
    """The name of the node that has found the changed code."""


def is_code(path: str) -> bool:
    """Return whether a name is that of a program or of a configuration."""
    return is_source(path) or path.endswith(".json")


def is_program(path: str) -> bool:
    return is_source(path) and not path.lower().endswith(_CONFIGURATION_SUFFIXES)
