"""Derive JSON Schemas (2020-12) from the Python types of requests and responses. Pure.

A request is a Struct and rejects unknown keys. A response is a TypedDict: its keys are always present, and a later
version may add more. A class named `XBody` or `XJson`, or a type with the title `X`, becomes the shared schema `X`.
Other classes are inlined.
"""

import re
from collections.abc import Iterable
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import NODEFAULT, Meta, inspect

from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.schema_parts import or_null, ref, without_none

_SHARED_NAME = re.compile(r"(\w+)(?:Body|Json)")


def doc(description: str) -> Meta:
    return Meta(description=description)


def one_of(values: Iterable[str]) -> Meta:
    """Document the values of a response's string field whose source is not typed as a Literal."""
    return Meta(extra_json_schema={"enum": list(values)})


Count: TypeAlias = Annotated[int, Meta(ge=0)]
Positive: TypeAlias = Annotated[int, Meta(ge=1)]
Utc: TypeAlias = Annotated[float, doc("UTC seconds.")]
Mib: TypeAlias = Annotated[int, Meta(ge=0, description="MiB.")]
Share: TypeAlias = Annotated[float, Meta(ge=0, description="GPUs, or a share of one.")]
Kind: TypeAlias = Literal["service", "batch"]


class Schemas:
    """Converts types to schemas, and collects the shared ones by name."""

    def __init__(self) -> None:
        self.shared: dict[str, Json] = {}

    def of(self, hint: Any) -> Json:
        """Return the schema of a type, or of a tuple of alternative types."""
        if isinstance(hint, tuple):
            return {"anyOf": [self.of(each) for each in hint]}
        return self._schema(inspect.type_info(hint))

    def properties(self, fields: Iterable[inspect.Field]) -> dict[str, Json]:
        return {
            field.name: self._schema(field.type)
            | ({} if field.default is NODEFAULT or field.default is None else {"default": field.default})
            for field in fields
        }

    def _share(self, name: str, schema: Json) -> Json:
        assert self.shared.setdefault(name, schema) == schema, f"two schemas are named {name}"
        return ref(name)

    def _schema(self, info: inspect.Type) -> Json:
        match info:
            case inspect.Metadata():
                extra = dict(info.extra_json_schema or {})
                title = extra.pop("title", None)
                # Metadata with its own type or reference replaces the derived schema.
                schema = extra if extra.keys() & {"type", "$ref", "anyOf"} else self._schema(info.type) | extra
                return self._share(title, schema) if title else schema
            case inspect.UnionType():
                (other,) = (each for each in info.types if not isinstance(each, inspect.NoneType))
                return or_null(self._schema(other))
            case inspect.StructType() | inspect.TypedDictType():
                required = [field.name for field in info.fields if field.required]
                schema = without_none(type="object", required=required or None, properties=self.properties(info.fields))
                if isinstance(info, inspect.StructType):
                    schema |= {"additionalProperties": False, **getattr(info.cls, "SCHEMA", {})}
                name = _SHARED_NAME.fullmatch(info.cls.__name__)
                return self._share(name[1], schema) if name else schema
            case inspect.ListType() | inspect.VarTupleType():
                items = self._schema(info.item_type)
                return without_none(type="array", items=items, minItems=info.min_length, maxItems=info.max_length)
            case inspect.DictType():
                return without_none(type="object", additionalProperties=self._schema(info.value_type) or None)
            case inspect.LiteralType():
                return {"type": "string", "enum": list(info.values)}
            case inspect.StrType():
                return without_none(type="string", pattern=info.pattern, maxLength=info.max_length)
            case inspect.IntType() | inspect.FloatType():
                name_of_type = "integer" if isinstance(info, inspect.IntType) else "number"
                return without_none(type=name_of_type, minimum=info.ge, maximum=info.le)
            case inspect.BoolType():
                return {"type": "boolean"}
            case inspect.AnyType():
                return {}
        raise TypeError(f"no JSON Schema for {info}")
