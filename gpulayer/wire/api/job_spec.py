"""A job specification as JSON, in both directions, derived from the option declarations. Pure."""

import json
import re
from collections.abc import Iterable
from typing import Any, cast
lazy import hashlib

from msgspec import Struct

from gpulayer.model.history import FIRST_OPTIONS
from gpulayer.model.jobs.building import build_spec, derived_name
from gpulayer.model.jobs.declarations import OPTIONS, JobKind
from gpulayer.model.jobs.files.inputs import with_paths
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.options import InvalidOption, Option, blaming
from gpulayer.wire.api.fields import BODY_BYTES_MAX, Fields, Json, invalid, parse_json, shown
from gpulayer.wire.options.table import kind_of

_EVERY_OPTION = tuple(OPTIONS.values())
_POSITIONS = {each.json: position for position, each in enumerate(_EVERY_OPTION)}
SPEC_KEYS: tuple[str, ...] = ("kind", *(each.json for each in OPTIONS.values()))
IDEMPOTENCY_KEY = re.compile(r"[!-~]{1,128}")


class SubmitRequest(Struct, frozen=True, kw_only=True):
    spec: JobSpec
    name_is_derived: bool
    """No name was given. The one in `spec` comes from the command, and may get a suffix."""

    @property
    def digest(self) -> str:
        """Equal for requests that describe the same job. Stored with an Idempotency-Key, so it must never change."""
        document = request_json(self.spec) | {"name_is_derived": self.name_is_derived}
        return hashlib.sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def parse_submit(body: bytes) -> SubmitRequest:
    """Parse the body of POST /v1/jobs. Raises InvalidRequest."""
    return submit_from_json(parse_json(body, BODY_BYTES_MAX))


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
    values: dict[str, Any] = {"argv": ()}
    # In the order of the declarations, so that the first error does not depend on the client's order.
    for position in sorted(_POSITIONS[key] for key in cast(Json, document) if key != "kind"):
        each = _EVERY_OPTION[position]
        if fields.given(each.json) or not each.nullable:
            with blaming(each.json):
                values[each.attribute] = kind_of(each).from_json(fields, each.json)
    is_derived = "name" not in values
    if is_derived:
        values["name"] = derived_name(values["argv"], values.get("image"))
    return SubmitRequest(spec=build_spec(kind, values), name_is_derived=is_derived)


def spec_to_json(spec: JobSpec, options: Iterable[Option] = _EVERY_OPTION) -> Json:
    """Return every key of a specification, as POST /v1/jobs takes it, or only `kind` and these options."""
    written = {each.json: _written(each, each.value_in(spec)) for each in options}
    tasks = {"after": spec.after_tasks, "after_any": ()}
    paths = {key: with_paths(written[key], spec.inputs, tasks[key]) for key in tasks if key in written}
    return {"kind": spec.kind} | written | paths


def request_json(spec: JobSpec) -> Json:
    """Return `spec_to_json` without the options that have their default, so that a daemon need not know them."""
    later = (each for each in OPTIONS.values() if each.attribute not in FIRST_OPTIONS)
    unused = {each.json for each in later if each.value_in(spec) == each.default}
    return {key: value for key, value in spec_to_json(spec).items() if key not in unused}


def _written(option: Option, value: Any) -> Any:
    return None if value is None else kind_of(option).to_json(value)


def checked_idempotency_key(key: str) -> str:
    if not IDEMPOTENCY_KEY.fullmatch(key):
        hint = "use 1 to 128 printable ASCII characters without spaces"
        raise invalid("Idempotency-Key", f"{shown(key)} is malformed", hint)
    return key
