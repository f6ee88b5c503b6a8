"""Build the parts of a JSON Schema by hand."""

from collections.abc import Iterable

from gpulayer.wire.api.fields import Json


def ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def or_null(schema: Json) -> Json:
    if "enum" in schema:
        return schema | {"type": [schema["type"], "null"], "enum": [*schema["enum"], None]}
    return schema | {"type": [schema["type"], "null"]} if "type" in schema else {"anyOf": [schema, {"type": "null"}]}


def without_none(**keywords: object) -> Json:
    return {key: value for key, value in keywords.items() if value is not None}


def record(**keys: Json) -> Json:
    return {"type": "object", "required": list(keys), "properties": keys}


def closed(required: Iterable[str], **keys: Json) -> Json:
    return without_none(type="object", required=list(required) or None, properties=keys, additionalProperties=False)


def array(of: Json, **bounds: object) -> Json:
    return {"type": "array", "items": of, **bounds}


def pairs(of: Json, **bounds: object) -> Json:
    return {"type": "object", "additionalProperties": of, **bounds}


def text(description: str | None = None, **bounds: object) -> Json:
    return without_none(type="string", description=description, **bounds)


def one_of(values: Iterable[str], description: str | None = None) -> Json:
    return text(description, enum=list(values))


def whole(least: int, most: int | None = None, description: str | None = None) -> Json:
    return without_none(type="integer", description=description, minimum=least, maximum=most)


def number(description: str | None = None, **bounds: object) -> Json:
    return without_none(type="number", description=description, **bounds)
