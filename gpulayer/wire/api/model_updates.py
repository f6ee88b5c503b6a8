"""Compare a request to serve a model with the service that an earlier request has made. Pure.

A request has two parts. The model, the engine, its arguments and most options decide which processes run: while they
stay the same, so does the plan, whatever has happened on the hub or to the nodes. The other options, such as those of
the gateway and of autoscaling, change a service in place, and follow the request (but see access_options.py).
"""

import hashlib
import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.model_facts import deciding_facts
from gpulayer.model.serving.model_names import ModelName
from gpulayer.model.serving.plan_record import VARIABLE, engine_of, record_in
from gpulayer.model.trees.weights import parse_reference
from gpulayer.wire.api.description import short_json
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import request_json, spec_to_json

SCALING_KEYS = ("min_replicas", "max_replicas", "keep_warm", "target_concurrency")
AUTOSCALING_KEYS = (*SCALING_KEYS, "scale_down_after_seconds", "max_wait_seconds")
_IN_PLACE_KEYS = frozenset(each.json for each in OPTIONS.values() if each.in_place)
# The plan builds on `model` and `check`, although a job can change them in place.
_UNPLANNED_KEYS = _IN_PLACE_KEYS - {"model", "check"}
# An update keeps these, and the job has ids where a request has names.
_FIRST_START_KEYS = ("after", "after_any")
_MAY_HOLD_SECRETS = ("env", "check")
# An engine's option such as --hf-token, with its value.
_SECRET_OPTION = re.compile(r"^('?(?:--[\w-]*(?:token|key|password|secret)|-hft))[ =].*", re.DOTALL)


def request_digest(request: Mapping[str, Any]) -> str:
    """Return the digest of the part of a request's body that decides which processes run."""
    options = {key: value for key, value in request["options"].items() if key not in (*_UNPLANNED_KEYS, "name")}
    # Without the empty values, the digest survives the addition of a key to the body.
    body = {**request, "options": options, "facts": deciding_facts(request.get("facts"))}
    given = {key: value for key, value in body.items() if value and key not in ("update", "owner", "merge", "unset")}
    return hashlib.sha256(json.dumps(given, sort_keys=True).encode()).hexdigest()[:32]


def unplanned(options: Mapping[str, Any]) -> Json:
    """Return the options on which no plan depends."""
    return {key: value for key, value in options.items() if key in _UNPLANNED_KEYS}


def processes_digest(spec: JobSpec) -> str:
    """Return the digest of what a plan has chosen, without the names. It survives the addition of an option."""
    chosen = {key: value for key, value in short_json(spec).items() if key not in (*_UNPLANNED_KEYS, "model")}
    return hashlib.sha256(json.dumps(chosen, sort_keys=True).encode()).hexdigest()[:32]


def is_served_model(spec: JobSpec) -> bool:
    """Return whether `serve` has planned the job."""
    return spec.kind == "service" and bool(spec.models and spec.requirements.weights) and engine_of(spec) is not None


def source_of(name: ModelName) -> str:
    return f"{name.repository}@{name.revision}"


def commit_to_keep(spec: JobSpec, name: ModelName) -> str:
    """Return the commit of a repository that the job has, unless the request now names another revision."""
    record = record_in(dict(spec.env))
    is_same_revision = not name.revision if record is None else source_of(name) in record.sources
    references = map(parse_reference, spec.requirements.weights if is_same_revision else ())
    return next((each.revision for each in references if each[:2] == ("hf", name.repository)), "")


def kept_plan(spec: JobSpec, local_references: Sequence[str]) -> Json:
    """Return the job as it was planned. Its uploads become the client's directories again, whose files may differ."""
    kept = {key: value for key, value in request_json(spec).items() if key not in _UNPLANNED_KEYS}
    kept.pop("bundle", None)
    uploads = [each for each in spec.requirements.weights if each.startswith("upload://")]
    if len(uploads) == len(local_references):
        local = dict(zip(uploads, local_references, strict=True))
        kept["weights"] = [local.get(each, each) for each in spec.requirements.weights]
    if (record := record_in(dict(spec.env))) is not None:
        return kept | {key: value for key, value in record.scaling.items() if key in SCALING_KEYS}
    # An old job has no record, so its own values stand for the plan's.
    return kept | {key: value for key, value in short_json(spec).items() if key in SCALING_KEYS}


def changes_between(before: JobSpec, after: JobSpec, *, ships_bundle: bool) -> tuple[list[str], bool]:
    """Return a line for each difference, and whether one of them replaces the processes.

    Only an upload shows whether local files have changed, so they count as unchanged.
    """
    old = _comparable(before)
    new = _comparable(after)
    uploads = iter([each for each in old["weights"] if each.startswith("upload://")])
    new["weights"] = [next(uploads, each) if each.startswith("file://") else each for each in new["weights"]]
    if ships_bundle:
        new["bundle"] = old["bundle"] or "a directory"
    if after.is_autoscaled:
        new["replicas"] = old["replicas"]
    keys = [key for key in new if new[key] != old[key] and key not in _FIRST_START_KEYS]
    lines = [line for key in keys for line in _described(key, old[key], new[key])]
    return lines, not _IN_PLACE_KEYS.issuperset(keys)


def with_record_of(before: JobSpec, document: Json) -> Json:
    """Return a specification with the job's present record, because any change of a variable restarts the replicas."""
    env = {name: value for name, value in document["env"].items() if name != VARIABLE}
    return document | {"env": env | {name: value for name, value in before.env if name == VARIABLE}}


def _comparable(spec: JobSpec) -> Json:
    return spec_to_json(replace(spec, env=tuple(each for each in spec.env if each[0] != VARIABLE)))


def _described(key: str, old: Any, new: Any) -> Iterator[str]:
    if key in _MAY_HOLD_SECRETS:
        old = old or {}
        new = new or {}
        for name in sorted(name for name in {*old, *new} if old.get(name) != new.get(name)):
            if name not in old:
                yield f"{key}.{name}: added"
            elif name not in new:
                yield f"{key}.{name}: removed"
            else:
                yield f"{key}.{name}: changed"
        return
    if key == "command":
        old = _pieces_of(old)
        new = _pieces_of(new)
    if not isinstance(new, list):
        yield f"{key}: {json.dumps(old)} -> {json.dumps(new)}"
        return
    lines = [f"{key}: - {_masked(each)}" for each in old if each not in new]
    lines += [f"{key}: + {_masked(each)}" for each in new if each not in old]
    yield from lines or [f"{key}: reordered"]


def _masked(piece: object) -> str:
    return _SECRET_OPTION.sub(r"\1 (hidden)", str(piece))


def _pieces_of(command: Sequence[str]) -> list[str]:
    """Split a planned command, `sh -c SCRIPT ENGINE ARGUMENT…`, into its options, each with its values."""
    if list(command[:2]) != ["sh", "-c"] or len(command) < 4:
        return [shlex.join(command)]
    lines = (command[2].removesuffix(' "$@"'), shlex.join(command[4:]))
    return [piece for line in lines for piece in re.split(r" (?=--?[A-Za-z])", line) if piece]
