"""The names under which structs and their fields are stored and sent.

A wire name defaults to the Python name. To rename a class or a field without changing the format, declare the old name:

    class RaftServer(Struct, frozen=True):
        WIRE_NAME: ClassVar[str] = "Voter"

        models: tuple[str, ...] = msgspec.field(default=(), name="gpu_models")
"""

from functools import cache
from typing import Annotated, get_origin

from msgspec import NODEFAULT, Struct
from msgspec.structs import fields


class WireField(Struct, frozen=True, kw_only=True):
    attribute: str
    name: str
    hint: object
    default: object
    """`msgspec.NODEFAULT` if the field is required."""


def wire_name(kind: type[Struct]) -> str:
    """Return the tag of a struct type. A subclass does not inherit its base's WIRE_NAME."""
    return str(vars(kind).get("WIRE_NAME", kind.__name__))


@cache
def wire_fields(kind: type[Struct]) -> tuple[WireField, ...]:
    """Return the fields of a struct type, in declaration order."""
    return tuple(
        WireField(
            attribute=field.name,
            name=field.encode_name,
            hint=field.type.__origin__ if get_origin(field.type) is Annotated else field.type,
            default=field.default if field.default_factory is NODEFAULT else field.default_factory(),
        )
        for field in fields(kind)
    )
