"""Parse a request body or a query string into a Struct, using the types and bounds that its fields declare. Pure.

msgspec's own decoder is not used, because it accepts duplicate keys, rejects 2.0 as an integer, and suggests no fix.
"""

import re
from collections.abc import Iterable
from functools import cache
from typing import Any, NamedTuple

from msgspec import Meta, Struct, inspect

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.redaction import WithSecrets
from gpulayer.wire.api.fields import Fields, Json, invalid, parse_json, shown

_FLAGS = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}
# int() alone would also accept "1_0", " 7 " and the digits of other scripts.
_DIGITS = re.compile(r"[0-9]{1,19}")


class NothingBody(Struct, frozen=True):
    """The body or query of an operation that takes no input."""


def hint(text: str) -> Meta:
    """Set the hint for every error in a field."""
    return Meta(extra={"hint": text})


class _Field(NamedTuple):
    type: inspect.Type
    is_required: bool
    is_nullable: bool
    hint: str


def parse_body[S: Struct](struct: type[S], body: bytes) -> S:
    """Parse a JSON body. An empty body means `{}`. Raises InvalidRequest."""
    try:
        return from_document(struct, parse_json(body) if body.strip() else {})
    except InvalidRequest as error:
        if not issubclass(struct, WithSecrets):
            raise
        code = error.code
    # The original error may quote any part of the body.
    wanted = ", ".join(f'"{key}": "…"' for key in struct.__struct_fields__)
    raise InvalidRequest("the body is not the expected JSON object", hint=f"send {{{wanted}}}", code=code)


def parse_query[S: Struct](struct: type[S], pairs: Iterable[tuple[str, str]]) -> S:
    """Parse query parameters. Raises InvalidRequest."""
    declared = _fields_of(struct)
    document: Json = {}
    for key, text in pairs:
        if key in document:
            raise InvalidRequest(f"the parameter {key} is given twice", hint="remove one of them", field=key)
        Fields({key: text}, tuple(declared), noun="parameter")
        document[key] = _from_text(declared[key].type, text)
    return from_document(struct, document)


def _from_text(info: inspect.Type, text: str) -> object:
    """Convert a parameter to its JSON value. Text that does not convert is kept, and then fails the type check."""
    if isinstance(info, inspect.BoolType):
        return _FLAGS.get(text.lower(), text)
    if isinstance(info, inspect.IntType) and _DIGITS.fullmatch(text):
        return int(text)
    if isinstance(info, inspect.FloatType):
        try:
            return float(text)
        except ValueError:
            pass
    return text


def from_document[S: Struct](struct: type[S], document: object) -> S:
    """Read a parsed JSON object. Raises InvalidRequest."""
    declared = _fields_of(struct)
    fields = Fields(document, tuple(declared))
    values = {}
    for key, field in declared.items():
        try:
            if fields.given(key) or (fields.has(key) and not field.is_nullable):
                values[key] = _read(fields, key, field.type)
            elif field.is_required:
                raise invalid(key, "is required", f'add "{key}" to the body')
        except InvalidRequest as error:
            error.hint = field.hint or error.hint
            raise
    return struct(**values)


def _read(fields: Fields, key: str, info: inspect.Type) -> Any:
    match info:
        case inspect.Metadata():
            return _read(fields, key, info.type)
        case inspect.BoolType():
            return fields.flag(key)
        case inspect.IntType(ge=int(least), le=int(most)):
            return fields.whole(key, least, most)
        case inspect.FloatType() if info.ge is not None and info.le is not None:
            return fields.number(key, info.ge, info.le)
        case inspect.LiteralType():
            return fields.one_of(key, [str(value) for value in info.values])
        case inspect.StrType():
            text = fields.text(key)
            if info.max_length is not None and len(text) > info.max_length:
                raise invalid(key, f"has {len(text)} characters, and the limit is {info.max_length}", "shorten it")
            if info.pattern is not None and not re.fullmatch(info.pattern, text):
                raise invalid(key, f"{shown(text)} is malformed", f"it must match {info.pattern}")
            return text
        case inspect.DictType():
            return fields.mapping(key)
        case inspect.StructType():
            return from_document(info.cls, fields.mapping(key))
        case inspect.VarTupleType(min_length=int(least), max_length=int(most)):
            items = fields.array(key)
            if not least <= len(items) <= most:
                raise invalid(key, f"has {len(items)} elements", f"give {least} to {most} elements")
            return tuple(_read(Fields({key: item}, (key,)), key, info.item_type) for item in items)
    raise TypeError(f"{key}: {info} is unbounded or cannot be parsed")


@cache
def _fields_of(struct: type[Struct]) -> dict[str, _Field]:
    described = inspect.type_info(struct)
    assert isinstance(described, inspect.StructType)
    found = {}
    for field in described.fields:
        info = field.type
        is_nullable = False
        own_hint = ""
        while isinstance(info, inspect.Metadata | inspect.UnionType):
            if isinstance(info, inspect.Metadata):
                own_hint = (info.extra or {}).get("hint", own_hint)
                info = info.type
            else:
                (info,) = (each for each in info.types if not isinstance(each, inspect.NoneType))
                is_nullable = True
        found[field.name] = _Field(info, field.required, is_nullable, own_hint)
    return found
