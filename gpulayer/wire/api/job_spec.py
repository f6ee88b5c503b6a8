"""A job specification as JSON, in both directions, derived from the option declarations. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any, assert_never, cast

from msgspec import Struct

from gpulayer.model.ids import checked_name
from gpulayer.model.jobs import check
from gpulayer.model.jobs.inputs import checked_dependencies, with_paths
from gpulayer.model.jobs.job import (
    OPTIONS,
    JobKind,
    JobSpec,
    build_spec,
    checked_gpu_models,
    checked_node_names,
    checked_volumes,
    derived_name,
)
from gpulayer.model.jobs.options import InvalidOption, Option, blaming
from gpulayer.model.jobs.secret import checked_references
from gpulayer.model.trees.weights import checked_weights
from gpulayer.model.units import MILLI, parse_cpus, parse_gpus
from gpulayer.model.versions import parse_capability, parse_range
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Fields, Json, invalid, parse_json, shown

_EVERY_OPTION = tuple(OPTIONS.values())
SPEC_KEYS: tuple[str, ...] = ("kind", *(each.json for each in OPTIONS.values()))
IDEMPOTENCY_KEY = re.compile(r"[!-~]{1,128}")


class SubmitRequest(Struct, frozen=True, kw_only=True):
    spec: JobSpec
    name_is_derived: bool
    """No name was given. The one in `spec` comes from the command, and may get a suffix."""

    @property
    def digest(self) -> str:
        """Equal for requests that describe the same job. Stored with an Idempotency-Key, so it must never change."""
        import hashlib  # clients do not need it, and start faster without it

        document = request_json(self.spec) | {"name_is_derived": self.name_is_derived}
        return hashlib.sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def parse_submit(body: bytes, *, max_bytes: int = BODY_BYTES_MAX) -> SubmitRequest:
    """Parse the body of POST /v1/jobs. Raises InvalidRequest."""
    return submit_from_json(parse_json(body, max_bytes))


def spec_from_json(document: object) -> JobSpec:
    """The inverse of `spec_to_json`."""
    return submit_from_json(document).spec


def submit_from_json(document: object) -> SubmitRequest:
    try:
        return read_submit(document)
    except InvalidOption as error:
        raise error.shown_on("json") from None


def read_submit(document: object) -> SubmitRequest:
    """Like `submit_from_json`, but raise InvalidOption where possible, which any surface can spell."""
    fields = Fields(document, SPEC_KEYS)
    kind = cast(JobKind, fields.one_of("kind", ("service", "batch")) if fields.has("kind") else "batch")
    keys = cast(Json, document).keys()
    values = {}
    for name, each in OPTIONS.items():
        is_given = each.json in keys and (fields.given(each.json) or not each.nullable)
        if is_given or each.kind == "command":
            with blaming(each.json):
                values[name] = _read(fields, each)
    is_derived = "name" not in values
    if is_derived:
        values["name"] = derived_name(values["argv"], values.get("image"))
    return SubmitRequest(spec=build_spec(kind, values), name_is_derived=is_derived)


def _read(fields: Fields, option: Option) -> Any:
    key = option.json
    match option.kind:
        case "text" | "shell" | "directory" | "bundle" | "image":
            return fields.text(key)
        case "name":
            return checked_name(fields.text(key), key)
        case "choice" | "signal":
            return fields.one_of(key, option.choices)
        case "flag":
            return fields.flag(key)
        case "count" | "retry" | "size":
            return fields.whole(key, int(option.least), int(option.most))
        case "seconds":
            return fields.number(key, option.least, option.most)
        case "gpus":
            return parse_gpus(fields.number(key, 0, 1024), key)
        case "cpus":
            return parse_cpus(fields.number(key, 0, 100_000), key)
        case "version":
            return parse_range(fields.text(key), key)
        case "capability":
            return parse_capability(fields.text(key), key)
        case "command":
            if isinstance(fields.raw(key), str):
                problem = f"{shown(fields.raw(key))} is a string, not an array of strings"
                raise invalid(key, problem, 'to run it in a shell, use ["sh", "-c", "…"]')
            return fields.texts(key) if fields.has(key) else ()
        case "patterns":
            is_single = isinstance(fields.raw(key), str)
            return checked_gpu_models(key, (fields.text(key),) if is_single else fields.texts(key))
        case "models":
            return (fields.text(key),) if isinstance(fields.raw(key), str) else fields.texts(key)
        case "names":
            return checked_dependencies(key, fields.texts(key))
        case "nodes":
            return checked_node_names(key, fields.texts(key))
        case "volumes":
            return checked_volumes(key, fields.texts(key))
        case "secrets":
            return checked_references(key, fields.texts(key))
        case "weights":
            return checked_weights(fields.texts(key))
        case "labels" | "env":
            return fields.text_pairs(key)
        case "check":
            Fields(fields.raw(key), tuple(check.OPTIONS), key)
            return check.check_from_json(cast(Json, fields.raw(key)), f"{key}.{{}}".format)
        case _:
            assert_never(option.kind)


def spec_to_json(spec: JobSpec, options: Iterable[Option] = _EVERY_OPTION) -> Json:
    """Return every key of a specification, as POST /v1/jobs takes it, or only `kind` and these options."""
    written = {each.json: _written(each, each.value_in(spec)) for each in options}
    paths = {key: with_paths(written[key], spec.inputs) for key in ("after", "after_any") if key in written}
    return {"kind": spec.kind} | written | paths


def request_json(spec: JobSpec) -> Json:
    """Return `spec_to_json` without the options that were added after 0.1.0 and have their default."""
    unused = {each.json for each in OPTIONS.values() if each.added and each.value_in(spec) == each.default}
    return {key: value for key, value in spec_to_json(spec).items() if key not in unused}


def _written(option: Option, value: Any) -> Any:
    match option.kind:
        case "gpus" | "cpus" if value is not None:
            return share(value)
        case "version" | "capability":
            return value or None
        case "command" | "patterns" | "models" | "names" | "nodes" | "volumes" | "secrets" | "weights":
            return list(value)
        case "labels" | "env":
            return dict(value)
        case "check" if value is not None:
            return check.check_to_json(value)
        case _:
            return value


def share(milli: int) -> int | float:
    """Return thousandths as a plain number: 2, 0.5."""
    return milli // MILLI if milli % MILLI == 0 else milli / MILLI


def checked_idempotency_key(key: str) -> str:
    if not IDEMPOTENCY_KEY.fullmatch(key):
        hint = "use 1 to 128 printable ASCII characters without spaces"
        raise invalid("Idempotency-Key", f"{shown(key)} is malformed", hint)
    return key
