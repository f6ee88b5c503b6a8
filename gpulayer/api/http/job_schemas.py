"""The JSON Schemas of a job specification, derived from the option declarations."""

from gpulayer.model.jobs.declarations import OPTIONS, JobKind
from gpulayer.model.jobs.image import VARIABLE_PATTERN
from gpulayer.model.jobs.limits import TOGETHER_MAX
from gpulayer.model.jobs.options import Option
from gpulayer.model.jobs.spec_rules import STATEFUL_CONFLICTS
from gpulayer.model.nodes.node import ACCELERATOR_KINDS
from gpulayer.model.serving.gateway import HOLD_SECONDS
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.schema_parts import closed, one_of, or_null, record, ref, text, whole
from gpulayer.wire.options.health_check import CHECK_KEYS
from gpulayer.wire.options.table import kind_of

_HTTP_OR_COMMAND: list[Json] = [
    {"title": "HTTP", "required": ["path"], "properties": {"path": text(), "command": {"type": "null"}}},
    {"title": "command", "required": ["command"], "properties": {"command": text(), "path": {"type": "null"}}},
]
_WITH_OR_WITHOUT_GPUS: list[Json] = [
    {
        "title": "without GPUs",
        "properties": {
            "gpus": {"const": 0},
            "accelerator": {"enum": [None, "cpu"]},
            "gpu_model": {"enum": [None, []]},
            "gpu_memory_mib": {"enum": [None, 0]},
            "vendor": {"enum": [None, ""]},
            "compute_capability": {"enum": [None]},
            "driver": {"enum": [None]},
            "cuda": {"enum": [None]},
            "rocm": {"enum": [None]},
            "balance": {"not": {"const": "gpu"}},
        },
    },
    {
        "title": "with GPUs",
        "required": ["gpus"],
        "properties": {
            "gpus": {"exclusiveMinimum": 0},
            "accelerator": {"enum": [None, *(kind for kind in ACCELERATOR_KINDS if kind != "cpu")]},
        },
    },
]
_PROCESS_OR_CONTAINER: list[Json] = [
    {
        "title": "a process",
        "required": ["command"],
        "properties": {
            "command": {"minItems": 1},
            "image": {"enum": [None]},
            "shm_size_mib": {"enum": [None]},
            "pull": {"const": "missing"},
            "volumes": {"items": {"not": {"pattern": ":ro$"}}},
        },
    },
    {
        "title": "a container",
        "required": ["image"],
        "properties": {"image": {"type": "string"}, "env": {"propertyNames": {"pattern": f"^{VARIABLE_PATTERN}$"}}},
    },
]
_CONFLICTING_WORKDIR: Json = {
    "required": ["workdir"],
    "properties": {"workdir": {"type": "string"}},
    "anyOf": [{"required": [key], "properties": {key: {"type": "string"}}} for key in ("reuse", "bundle")],
}
_TIMEOUT_NEEDS_PRE_STOP: Json = {
    "pre_stop_timeout_seconds": {
        "anyOf": [
            {"properties": {"pre_stop_timeout_seconds": {"const": OPTIONS["pre_stop_timeout_seconds"].default}}},
            {"required": ["pre_stop"], "properties": {"pre_stop": {"type": "string"}}},
        ]
    }
}
_ALONE_OR_TOGETHER: list[Json] = [
    {"title": "placed independently", "properties": {"on_worker_loss": {"const": "replica"}}},
    {"title": "start together", "properties": {"replicas": {"maximum": TOGETHER_MAX}}},
]
_UNSET: Json = {"enum": [None]}
_NOT_HTTP: Json = {
    "expose": {"const": False},
    "model": {"enum": [None, []]},
    "public": {"const": False},
    "private": {"const": False},
    "shared": {"const": False},
    "keep_prefix": {"const": False},
}
_EXPOSED_OR_NOT: list[Json] = [
    {"title": "exposed", "required": ["expose"], "properties": {"expose": {"const": True}}},
    {"title": "serves models", "required": ["model"], "properties": {"model": {"not": {"enum": [None, []]}}}},
    {"title": "TCP only", "required": ["expose_port"], "properties": _NOT_HTTP | {"expose_port": {"type": "integer"}}},
    {
        "title": "not exposed",
        "properties": _NOT_HTTP | {"hold_timeout_seconds": {"const": HOLD_SECONDS}, "max_replicas": _UNSET},
    },
    {"title": "only for jobs", "required": ["private"], "properties": _NOT_HTTP | {"private": {"const": True}}},
    {"title": "with a backlog", "required": ["backlog"], "properties": _NOT_HTTP | {"backlog": {"type": "string"}}},
]
_PRIVATE_OR_NOT: list[Json] = [
    {"title": "not private", "properties": {"private": {"const": False}}},
    {"title": "private", "properties": {"public": {"const": False}, "shared": {"const": False}, "expose_port": _UNSET}},
]
_WITH_OR_WITHOUT_PORT: list[Json] = [
    {"title": "with a port", "properties": {"port": {"enum": [True, None]}}},
    {
        "title": "without a port",
        "properties": _NOT_HTTP | dict.fromkeys(("expose_port", "balance", "drain_timeout_seconds"), _UNSET),
    },
]
_AUTOSCALED_OR_NOT: list[Json] = [
    {
        "title": "fixed size",
        "properties": {each.json: _UNSET for each in OPTIONS.values() if each.group == "autoscaling"},
    },
    {
        "title": "autoscaled",
        "required": ["max_replicas"],
        "properties": {"max_replicas": {"type": "integer"}, "on_worker_loss": {"const": "replica"}},
    },
]
_PINNED_OR_LISTED: list[Json] = [
    {"title": "without a list of nodes", "properties": {"on_nodes": {"const": []}}},
    {"title": "not pinned to a node", "properties": {"node": _UNSET}},
]
_STATEFUL_OR_NOT: list[Json] = [
    {"title": "not stateful", "properties": {"stateful": {"const": False}}},
    {
        "title": "stateful",
        "properties": {OPTIONS[name].json: {"enum": [OPTIONS[name].default]} for name in STATEFUL_CONFLICTS},
    },
]
_ON_ONE_NODE_OR_SEVERAL: list[Json] = [
    {"title": "on one node", "properties": {"nodes": _UNSET, "same": _UNSET}},
    {
        "title": "on several nodes",
        "required": ["nodes"],
        "properties": {"nodes": {"type": "integer"}, "spread": {"const": "node"}, "node": _UNSET}
        | {"on_worker_loss": {"const": "replica"}},
    },
]
_NOT_ARRAY: Json = dict.fromkeys(("completions", "parallelism", "max_failures"), _UNSET)
_ONE_REPLICA: Json = {"replicas": {"const": 1}, "on_replica_end": {"const": "stop"}}
_KINDS_OF_BATCH: list[Json] = [
    {"title": "replicas", "properties": _NOT_ARRAY | {"nodes": _UNSET}},
    {
        "title": "array",
        "required": ["completions"],
        "properties": _ONE_REPLICA | {"completions": {"type": "integer"}, "nodes": _UNSET},
    },
    {"title": "gang", "properties": _NOT_ARRAY | _ONE_REPLICA | {"spread": {"const": "node"}, "node": _UNSET}},
]


def _property(option: Option, kind: JobKind) -> Json:
    default = option.default_for(kind)
    if (kind, option.attribute) == ("batch", "port"):
        return {"enum": [False, True, None], "description": "Whether it gets `ports`. Default: whether that is given."}
    if not option.is_for(kind):
        # This kind of job accepts only the default.
        if default is None:
            return {"type": "null"}
        return {"enum": [default, None]} if option.nullable else {"const": default}
    schema = kind_of(option).request_schema()
    if option.nullable and "anyOf" not in schema:
        schema = or_null(schema)
    has_default = kind_of(option).schema_has_default and default is not None
    default_text = f" Default: {option.default_text}." if option.default_text and not has_default else ""
    described = {"description": option.help + kind_of(option).schema_help + default_text}
    return schema | described | ({"default": default} if has_default else {})


def _returned(option: Option) -> Json:
    schema = kind_of(option).response_schema()
    return or_null(schema) if option.default in (None, "") else schema


def _request(kind: JobKind, required: list[str], kind_schema: Json) -> Json:
    properties = {each.json: _property(each, kind) for each in OPTIONS.values()}
    return closed(required, kind=kind_schema, **properties) | {
        "anyOf": _WITH_OR_WITHOUT_GPUS,
        "not": _CONFLICTING_WORKDIR,
        "dependentSchemas": _TIMEOUT_NEEDS_PRE_STOP,
    }


JOB_SCHEMAS: dict[str, Json] = {
    "Specification": {"oneOf": [ref("Service"), ref("Batch")]},
    "Service": _request("service", ["kind"], {"const": "service"})
    | {
        "allOf": [
            {"anyOf": each}
            for each in (
                _ALONE_OR_TOGETHER,
                _EXPOSED_OR_NOT,
                _AUTOSCALED_OR_NOT,
                _WITH_OR_WITHOUT_PORT,
                _PROCESS_OR_CONTAINER,
                _PRIVATE_OR_NOT,
                _ON_ONE_NODE_OR_SEVERAL,
                _PINNED_OR_LISTED,
                _STATEFUL_OR_NOT,
            )
        ]
    },
    "Batch": _request("batch", [], {"const": "batch", "default": "batch"})
    | {
        "allOf": [
            {"anyOf": each}
            for each in (_KINDS_OF_BATCH, _PROCESS_OR_CONTAINER, _ON_ONE_NODE_OR_SEVERAL, _PINNED_OR_LISTED)
        ]
    },
    "Check": closed((), **CHECK_KEYS) | {"anyOf": _HTTP_OR_COMMAND},
    "SpecificationInForce": record(
        kind=one_of(("service", "batch")),
        **{each.json: _returned(each) for each in OPTIONS.values()},
        revision=whole(1),
    ),
}
