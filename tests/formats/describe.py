"""Describe every format of the current code as a flat set of entries. No entry contains prose."""

import ast
import importlib
import json
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NewType

from msgspec import NODEFAULT, Struct
from msgspec.structs import asdict

import gpulayer
from gpulayer.api.http.application import CLIENT_OPERATIONS, openapi_document
from gpulayer.client.methods.logs import LogLine
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.core.consensus.rollback_guard import Mark
from gpulayer.core.orders.messages import LeaderToNode
from gpulayer.core.placement.explaining import refusal
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.run.origin import StandardStreams
from gpulayer.model.nodes.finding import Finding
from gpulayer.model.reasons.catalog import KINDS
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import FEATURES
from gpulayer.model.wire_names import WireField, wire_fields, wire_name
from gpulayer.node.worker.host_audit import Difference
from gpulayer.runtime.storage.data_dir import Membership
from gpulayer.runtime.storage.origin_store import ShellState
from gpulayer.runtime.storage.raft_db import LogStats
from gpulayer.wire import codec
from gpulayer.wire.peer import gossip
from gpulayer.wire.peer.messages import PeerFrame
from tests.formats import interfaces
from tests.formats.entry import Entry
from tests.formats.paths import paths

# The JSON made with asdict(), by the name of the call's argument: (format, type, whether gpulayer reads it back).
ASDICT_FORMATS: dict[str, tuple[str, type[Struct], bool]] = {
    "member": ("cluster-file", Membership, True),
    "mark": ("voters-file", Mark, True),
    "difference": ("audit-difference", Difference, False),
    "state": ("origin-file", ShellState, True),
    "origin.streams": ("shim-streams", StandardStreams, True),
    "finding": ("doctor-finding", Finding, False),
    "line": ("log-line", LogLine, False),
}
# An old node that ignored a new field of these would diverge, or run a replica differently.
REPLICATED = (LogEntry, ClusterState, LeaderToNode)
WORDING = ("description", "summary", "title", "examples")


def describe() -> dict[str, list[Entry]]:
    """Return the entries of each lock file."""
    return {
        "cbor": list(_cbor()),
        "gossip": list(_gossip()),
        "names": list(_names()),
        "api": list(_api()),
        "cli": list(interfaces.cli()),
        "python": list(interfaces.python()),
        "types": list(interfaces.result_types()),
        "paths": list(paths()),
        "levels": [Entry(name, str(feature.level)) for feature in FEATURES for name in feature.formats],
    }


# --- discovery ----------------------------------------------------------------------------------------------------


def _modules() -> Iterator[types.ModuleType]:
    package = Path(gpulayer.__file__).parent
    for path in sorted(package.rglob("*.py")):
        if path.name != "__main__.py":
            dotted = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            yield importlib.import_module(dotted.removesuffix(".__init__"))


def _resolve(node: ast.expr, module: types.ModuleType) -> Any:
    """Return the global that a name or a dotted name refers to, or None."""
    if isinstance(node, ast.Attribute):
        owner = _resolve(node.value, module)
        return vars(owner).get(node.attr) if isinstance(owner, types.ModuleType) else None
    return vars(module).get(node.id) if isinstance(node, ast.Name) else None


def _first_arguments(function: Any) -> Iterator[tuple[ast.expr, types.ModuleType]]:
    """Find the first argument of every `function(...)` and `partial(function, ...)` in the package."""
    for module in _modules():
        source = Path(module.__file__ or "").read_text()
        if function.__name__ not in source:
            continue
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call):
                for callee, argument in zip([call.func, *call.args], call.args, strict=False):
                    if _resolve(callee, module) is function:
                        yield argument, module


def _decoded_types() -> Iterator[Any]:
    """Find every type that the package passes to the codec's decode()."""
    for argument, module in _first_arguments(codec.decode):
        # The frame reader takes its type as a parameter.
        kind = PeerFrame if ast.unparse(argument) == "self.kind" else _resolve(argument, module)
        assert kind is not None, f"{module.__name__}: decode({ast.unparse(argument)}) must name a module-level type"
        yield kind


def _is_struct(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, Struct)


def _is_union(hint: Any) -> bool:
    return typing.get_origin(hint) in (typing.Union, types.UnionType)


def _nested(hint: Any) -> Iterator[Any]:
    """Yield a hint and all hints inside it, without entering structs."""
    while isinstance(hint, NewType):
        hint = hint.__supertype__
    yield hint
    if typing.get_origin(hint) is not Literal:
        for argument in typing.get_args(hint):
            yield from _nested(argument)


def _reachable(roots: Iterable[Any]) -> set[type[Struct]]:
    found: set[type[Struct]] = set()
    pending = list(roots)
    while pending:
        for hint in _nested(pending.pop()):
            if _is_struct(hint) and hint not in found:
                found.add(hint)
                pending += [field.hint for field in wire_fields(hint)]
    return found


# --- structs ------------------------------------------------------------------------------------------------------


def _tagged_members(hint: Any) -> list[type[Struct]]:
    """Return the structs of a union that the codec writes with a tag. It writes a union's only struct without one."""
    structs = [member for member in typing.get_args(hint) if _is_struct(member)] if _is_union(hint) else []
    return structs if len(structs) > 1 else []


def _shape(hint: Any) -> str:
    """Format a type hint. Literal values and tagged members have their own entries, because they may be added."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if isinstance(hint, NewType):
        return _shape(hint.__supertype__)
    if _is_struct(hint):
        return wire_name(hint)
    if origin is Literal:
        return "literal"
    if _is_union(hint):
        return " | ".join(sorted({"tagged" if each in _tagged_members(hint) else _shape(each) for each in arguments}))
    if origin is not None:
        return f"{'map' if issubclass(origin, Mapping) else origin.__name__}[{', '.join(map(_shape, arguments))}]"
    return {Ellipsis: "...", type(None): "None"}.get(hint) or hint.__name__


def _value(value: Any) -> str:
    """Format a default by wire names. As in the codec, a struct's own defaults are left out."""
    if isinstance(value, Struct):
        contents = [(field, getattr(value, field.attribute)) for field in wire_fields(type(value))]
        given = sorted(f"{field.name}={_value(content)}" for field, content in contents if content != field.default)
        return f"{wire_name(type(value))}({', '.join(given)})"
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{_value(key)}: {_value(item)}" for key, item in value.items())) + "}"
    if isinstance(value, tuple | frozenset):
        items = [_value(item) for item in value]
        return f"[{', '.join(items if isinstance(value, tuple) else sorted(items))}]"
    return repr(value)


def _signature(field: WireField) -> str:
    return _shape(field.hint) + ("" if field.default is NODEFAULT else f" = {_value(field.default)}")


def _literals(hint: Any) -> list[Any]:
    return [value for each in _nested(hint) if typing.get_origin(each) is Literal for value in typing.get_args(each)]


def _cbor() -> Iterator[Entry]:
    replicated = _reachable(REPLICATED)
    yield Entry("peer-frame")
    for frame in typing.get_args(PeerFrame):
        yield Entry(f"peer-frame|{wire_name(frame)}", parent="peer-frame", needs_level=wire_name(frame))
    for kind in _reachable(_decoded_types()):
        tag = wire_name(kind)
        yield Entry(tag)
        for field in wire_fields(kind):
            key = f"{tag}.{field.name}"
            yield Entry(key, _signature(field), tag, field.default is NODEFAULT, key if kind in replicated else "")
            # An old node cannot decode a new value or member, wherever it occurs.
            for value in _literals(field.hint):
                yield Entry(f"{key}={value}", parent=key, needs_level=f"{key}={value}")
            for member in (member for hint in _nested(field.hint) for member in _tagged_members(hint)):
                yield Entry(f"{key}|{wire_name(member)}", parent=key, needs_level=wire_name(member))


def _gossip() -> Iterator[Entry]:
    for number, kind in gossip.KINDS.items():
        yield Entry(f"kind.{number:02}", wire_name(kind))
    for kind in _reachable(gossip.KINDS.values()):
        tag = wire_name(kind)
        yield Entry(tag)
        for position, field in enumerate(wire_fields(kind)):
            key = f"{tag}.{position:02}"
            yield Entry(key, f"{field.name}: {_signature(field)}", tag, field.default is NODEFAULT)
            for number, value in enumerate(_literals(field.hint)):
                yield Entry(f"{key}={number}", repr(value), key, needs_level=f"{tag}.{field.name}={value}")


def _names() -> Iterator[Entry]:
    for argument, module in _first_arguments(asdict):
        name = ast.unparse(argument)
        assert name in ASDICT_FORMATS, f"{module.__name__}: add asdict({name}) to ASDICT_FORMATS"
    for label, kind, is_read in [*ASDICT_FORMATS.values(), ("store-metrics", LogStats, False)]:
        yield Entry(label)
        for field in wire_fields(kind):  # asdict() uses the Python names
            yield Entry(f"{label}.{field.attribute}", _signature(field), label, is_read and field.default is NODEFAULT)
    yield from (Entry(f"refusal.{refusal.code_of_type(kind)}") for kind in typing.get_args(refusal.Refusal))
    yield from (Entry(f"reason.{code}") for code in KINDS)
    yield from (Entry(f"error.{code}") for code in set(_error_codes(GpulayerError)))
    yield from (Entry(f"python.{name}") for name in gpulayer.__all__)


def _error_codes(kind: type[GpulayerError]) -> Iterator[str]:
    if kind.__module__.startswith("gpulayer."):
        yield kind.default_code
    for subclass in kind.__subclasses__():
        yield from _error_codes(subclass)


# --- the HTTP API -------------------------------------------------------------------------------------------------


def _api() -> Iterator[Entry]:
    document = openapi_document()
    for operation in CLIENT_OPERATIONS:
        key = f"{operation.method} {operation.path}"
        described = document["paths"][operation.path][operation.method.lower()]
        yield Entry(key, f"{operation.id}, role {None if operation.role == 'public' else operation.role}")
        for parameter in described.get("parameters", ()):
            name = f"{key} {parameter['in']} {parameter['name']}"
            yield from _schema(name, parameter["schema"], key, "required" if parameter.get("required") else "")
        body = described.get("requestBody", {})
        for content in body.get("content", {}).values():
            yield from _schema(f"{key} body", content["schema"], key, "required" if body["required"] else "")
        for status, response in described["responses"].items():
            if "$ref" not in response:  # skip the shared error responses
                yield Entry(f"{key} {status}")
                for media_type, content in response.get("content", {}).items():
                    for word in ("schema", "itemSchema"):
                        if word in content:
                            yield from _schema(f"{key} {status} {media_type} {word}", content[word])
                yield from (Entry(f"{key} {status} header {name}") for name in response.get("headers", ()))
    for name, schema in document["components"]["schemas"].items():
        yield from _schema(name, schema)


def _schema(key: str, schema: Mapping[str, Any], parent: str = "", presence: str = "") -> Iterator[Entry]:
    """Flatten a JSON schema. `presence` is `required` in a request, `always` in a response, or empty."""
    keywords = {word: value for word, value in schema.items() if word not in WORDING}
    required = keywords.pop("required", ()) if "properties" in keywords else ()
    is_request = keywords.get("additionalProperties") is False
    for name, nested in keywords.pop("properties", {}).items():
        mark = "" if name not in required else "required" if is_request else "always"
        yield from _schema(f"{key}.{name}", nested, key, mark)
    if "enum" in keywords:
        yield from (Entry(f"{key}={value}") for value in keywords["enum"])
        keywords["enum"] = True
    for word, value in list(keywords.items()):
        if word in ("anyOf", "oneOf", "allOf"):
            for position, nested in enumerate(keywords.pop(word)):
                yield from _schema(f"{key}<{word} {position}>", nested, key)
        elif isinstance(value, dict) and word not in ("default", "const"):
            yield from _schema(f"{key}<{word}>", keywords.pop(word), key)
    kind = keywords.pop("type", None) or keywords.pop("$ref", "any").rpartition("/")[2]
    words = [kind if isinstance(kind, str) else "|".join(sorted(kind)), presence]
    # JSON has one number type, so 10.0 and 10 are the same bound or default.
    words += [f"{word}={json.dumps(value).removesuffix('.0')}" for word, value in sorted(keywords.items())]
    yield Entry(key, " ".join(filter(None, words)), parent, presence == "required")
