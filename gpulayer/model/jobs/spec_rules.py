"""Validate a job specification's options against each other.

Stored jobs are validated too, so a rule here must never become stricter. building.py has the rules for new requests.
"""

import re

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import checked_name
from gpulayer.model.jobs.batch import validate_batch, validate_gang
from gpulayer.model.jobs.declarations import OPTIONS, JobFields
from gpulayer.model.jobs.image import READ_ONLY, VARIABLE_PATTERN
from gpulayer.model.jobs.limits import COMMAND_BYTES_MAX, REPLICAS_MAX, TOGETHER_MAX
from gpulayer.model.jobs.options import InvalidOption, Setting, for_services_only, validate_declared
from gpulayer.model.jobs.secret import checked_references, variable_of
from gpulayer.model.jobs.services.exposure import validate_exposure, validate_model_names
from gpulayer.model.jobs.services.used_models import USED_MODELS_MAX
from gpulayer.model.jobs.variables import (
    RESERVED_ALWAYS,
    RESERVED_PREFIX,
    RESERVED_WITH_PORT,
    is_controlled,
    validate_string,
)

_BOUNDED = [each for each in OPTIONS.values() if each.is_bounded and not each.part]
_SERVICE_ONLY = [each for each in OPTIONS.values() if each.service_only]
_BATCH_ONLY = [each for each in OPTIONS.values() if each.batch_only]
STATEFUL_CONFLICTS = {
    "min_replicas": "because autoscaling removes replicas whatever files they have",
    "max_replicas": "because autoscaling removes replicas whatever files they have",
    "preemptible": "which lets other jobs take the replica's host",
    "movable": "which declares that the service keeps no state",
    "reuse": "which passes the directory on to other jobs",
    "nodes": "because the ranks of a group move together",
    "on_worker_loss": "because each replica waits for its own host",
}


def validate_spec(spec: JobFields) -> None:
    _validate_names(spec)
    if spec.kind not in ("service", "batch"):
        raise InvalidRequest(f"kind: {spec.kind!r} is unknown", hint="use one of service, batch")
    _validate_command(spec.argv, spec.env, has_image=spec.requirements.image is not None)
    _validate_container(spec)
    _validate_reserved(spec.env, has_port=spec.port)
    if spec.secrets:
        _validate_secrets(spec)
    if spec.uses:
        validate_model_names(OPTIONS["uses"], spec.uses, USED_MODELS_MAX)
    validate_declared(spec, _BOUNDED)
    _validate_shell_lines(spec)
    _validate_working_directory(spec)
    _validate_origin(spec)
    _validate_replicas_that_start_together(spec)
    if spec.kind == "batch":
        _validate_batch(spec)
    else:
        _validate_service(spec)
    validate_gang(spec, OPTIONS, REPLICAS_MAX)
    _validate_ports(spec)
    if spec.kind == "service":
        validate_exposure(spec, OPTIONS)


def _validate_names(spec: JobFields) -> None:
    checked_name(spec.name)
    if spec.node is not None and spec.on_nodes:
        problem = " cannot be combined with {other}"
        hint = "remove one of them; in an update, unset it"
        raise InvalidOption(OPTIONS["on_nodes"], problem, hint=hint, other=OPTIONS["node"])
    if spec.singleton is not None:
        validate_string("singleton", "singleton", spec.singleton)
    for field, name in (("node", spec.node), ("cache", spec.cache), ("reuse", spec.reuse)):
        if name is not None:
            checked_name(name, field)
    if spec.reuse is not None and spec.workdir is not None:
        problem = " cannot be combined with {other}"
        hint = "remove one of them; {other} already keeps its files"
        raise InvalidOption(OPTIONS["reuse"], problem, hint=hint, other=OPTIONS["workdir"])


def _validate_shell_lines(spec: JobFields) -> None:
    _validate_shell_line("setup", spec.setup)
    _validate_shell_line("pre_stop", spec.pre_stop)
    timeout = OPTIONS["pre_stop_timeout_seconds"]
    if spec.pre_stop is None and spec.pre_stop_timeout_seconds != timeout.default:
        problem = " has no effect without {other}"
        hint = "add {other}, or remove {field}; in an update, unset both"
        raise InvalidOption(timeout, problem, hint=hint, other=OPTIONS["pre_stop"])


def _validate_working_directory(spec: JobFields) -> None:
    if spec.workdir is not None:
        if not spec.workdir.startswith("/"):
            problem = ": {value!r:.80} is not an absolute path"
            hint = "use an absolute path, such as /srv/app"
            raise InvalidOption(OPTIONS["workdir"], problem, hint=hint, value=spec.workdir)
        validate_string("workdir", "workdir", spec.workdir)
    if spec.bundle is not None:
        if len(spec.bundle) != 64 or spec.bundle.strip("0123456789abcdef"):
            hint = "upload the bundle first, and use its digest"
            raise InvalidOption(OPTIONS["bundle"], ": {value!r:.80} is not a digest", hint=hint, value=spec.bundle)
        if spec.workdir is not None:
            problem = " cannot be combined with {other}"
            hint = "remove one of them; in an update, unset it"
            raise InvalidOption(OPTIONS["bundle"], problem, hint=hint, other=OPTIONS["workdir"])


def _validate_origin(spec: JobFields) -> None:
    if spec.origin is None:
        return
    if spec.kind != "batch" or spec.workdir is None or spec.requirements.image is not None:
        raise InvalidRequest("run takes only a batch job with a workdir and without an image", hint="use submit")
    if spec.origin.streams is not None and not has_one_command(spec):
        raise InvalidRequest("only a job of one replica without -it has a client's streams", hint="omit streams")


def has_one_command(spec: JobFields) -> bool:
    """Return whether a batch job is one command, which can have the standard streams of a client."""
    return spec.replicas == 1 and spec.completions is None and not spec.interactive


def _validate_replicas_that_start_together(spec: JobFields) -> None:
    if spec.on_worker_loss == "service" and spec.replicas > TOGETHER_MAX:
        raise InvalidOption(
            OPTIONS["replicas"],
            ": at most {most} replicas can start together, not {value}",
            hint="remove {together} to place each replica independently",
            value=spec.replicas,
            most=TOGETHER_MAX,
            together=Setting(OPTIONS["on_worker_loss"], "service"),
        )


def _validate_batch(spec: JobFields) -> None:
    for each in _SERVICE_ONLY:
        # `ports` sets `port`, and old records have it set.
        if each.attribute != "port" and getattr(spec, each.attribute) != each.default_for("batch"):
            raise for_services_only(each)
    validate_batch(spec, OPTIONS)
    if with_path := next((each for each in spec.after_each if ":" in each), None):
        problem = ": {value!r:.80} has a path"
        hint = "name only the job, or use {other}"
        raise InvalidOption(OPTIONS["after_each"], problem, hint=hint, value=with_path, other=OPTIONS["after"])


def _validate_service(spec: JobFields) -> None:
    for each in _BATCH_ONLY:
        if each.value_in(spec) != each.default:
            raise InvalidOption(each, " is for batch jobs", hint="submit a batch job, or remove {field}")
    if spec.stateful:
        _validate_stateful(spec)


def _validate_stateful(spec: JobFields) -> None:
    for name, why in STATEFUL_CONFLICTS.items():
        other = OPTIONS[name]
        if other.value_in(spec) != other.default:
            problem = " cannot be combined with {other}, " + why
            hint = "remove one of them; in an update, unset it"
            raise InvalidOption(OPTIONS["stateful"], problem, hint=hint, other=other)


def _validate_ports(spec: JobFields) -> None:
    if spec.check is not None and spec.check.path is not None and not spec.port:
        raise InvalidOption(
            OPTIONS["check"],
            ": an HTTP check needs a port, and this service has none",
            hint="give the service a port, or use a check command",
        )
    if spec.ports > 1 and not spec.port:
        problem = ": only a service with a port can reserve ports"
        raise InvalidOption(OPTIONS["ports"], problem, hint="remove {field}")


def _validate_secrets(spec: JobFields) -> None:
    option = OPTIONS["secrets"]
    for variable in map(variable_of, checked_references("secrets", spec.secrets)):
        if variable in dict(spec.env):
            problem = ": {key} is also set by {other}"
            hint = "remove one of them; in an update, unset env.{key}"
            raise InvalidOption(option, problem, hint=hint, key=variable, other=OPTIONS["env"])
        # Messages about a command that is not found quote PATH.
        if variable == "PATH" or is_controlled(variable):
            hint = "name another variable with NAME=VAR, and let the command itself set {key} from that"
            raise InvalidOption(option, ": {key} is reserved by gpulayer", hint=hint, key=variable)


def _validate_container(spec: JobFields) -> None:
    if spec.requirements.image is not None:
        if odd := next((name for name, _ in spec.env if not re.fullmatch(VARIABLE_PATTERN, name)), None):
            problem = ": {key!r} cannot be passed to a container"
            hint = "use letters, digits, _, . and -"
            raise InvalidOption(OPTIONS["env"], problem, hint=hint, key=odd[:80])
        return
    for each in (OPTIONS["shm_size_mib"], OPTIONS["pull"]):
        if each.value_in(spec) != each.default:
            problem = " has no effect without {other}"
            hint = "add {other}, or remove {field}"
            raise InvalidOption(each, problem, hint=hint, other=OPTIONS["image"])
    if any(each.endswith(READ_ONLY) for each in spec.requirements.volumes):
        problem = ": only a container can mount a volume read-only"
        hint = "add {other}, or remove :ro"
        raise InvalidOption(OPTIONS["volumes"], problem, hint=hint, other=OPTIONS["image"])


def _validate_command(argv: tuple[str, ...], env: tuple[tuple[str, str], ...], *, has_image: bool) -> None:
    if not (argv[0] if argv else has_image):
        raise InvalidOption(OPTIONS["argv"], ": it names no program", hint='use a list such as ["python", "train.py"]')
    total = 0
    for word in argv:
        validate_string("command", "the command", word)
        total += len(word.encode("utf-8", "surrogateescape")) + 1
    for key, value in env:
        if not key or "=" in key or any(char.isspace() for char in key):
            example = Setting(OPTIONS["env"], {"NAME": "VALUE"})
            problem = ": {key!r} is not a valid variable name"
            raise InvalidOption(OPTIONS["env"], problem, hint="use {example}", key=key[:80], example=example)
        validate_string("env", f"env {key[:80]}", key)
        validate_string("env", f"env {key[:80]}", value)
        total += len(key.encode("utf-8", "surrogateescape")) + len(value.encode("utf-8", "surrogateescape")) + 2
    if total > COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command and environment have {total // 1024} KiB, and the limit is {COMMAND_BYTES_MAX // 1024} KiB",
            hint="put large values into a file and pass its path",
            field="command",
        )


def _validate_reserved(env: tuple[tuple[str, str], ...], *, has_port: bool) -> None:
    for key, _ in env:
        if has_port and key in RESERVED_WITH_PORT:
            raise InvalidOption(
                OPTIONS["env"],
                ": {key} is set by gpulayer for every run",
                hint="listen on $HOST:$PORT, or use {no_port} for a service without a port",
                key=key,
                no_port=Setting(OPTIONS["port"], False),
            )
        if key.startswith(RESERVED_PREFIX) or key in RESERVED_ALWAYS:
            raise InvalidRequest(f"env: {key} is reserved by gpulayer", hint="use another name", field="env")


def _validate_shell_line(field: str, line: str | None) -> None:
    if line is not None:
        if not line.strip():
            raise InvalidOption(OPTIONS[field], ": the command line is empty", hint="give a command, or omit {field}")
        validate_string(field, field, line)
