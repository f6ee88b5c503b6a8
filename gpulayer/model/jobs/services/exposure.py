"""Validate the gateway and autoscaling options of one service.

Conflicts between services are checked in core/cluster/gateway/exposure.py.
"""

import re
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.options import InvalidOption, Option, Setting
from gpulayer.model.serving.gateway import MODEL_BYTES_MAX, MODELS_MAX, TEXT_BYTES_MAX

# The default ports of the daemon and its gateway. The range of $PORT is configured, so the leader checks that.
DAEMON_PORTS = range(7450, 7453)
GROUPS = ("gateway", "autoscaling")
# The path goes into a request line as it is.
_BACKLOG = re.compile(rf"{NAME_PATTERN.pattern}:(?=/)[!-~]{{1,{TEXT_BYTES_MAX}}}")


def validate_exposure(spec: Struct, options: Mapping[str, Option]) -> None:
    """Raise InvalidOption if a gateway or autoscaling option is invalid, or lacks an option that it depends on."""
    given = {
        name: value
        for name, each in options.items()
        if each.group in GROUPS and (value := each.value_in(spec)) != each.default
    }
    if not given:
        return
    if "backlog" in given and not _BACKLOG.fullmatch(given["backlog"]):
        hint = f"name a service and a path of up to {TEXT_BYTES_MAX} ASCII characters, as in api:/backlog"
        raise InvalidOption(options["backlog"], " is not SERVICE:/PATH", hint=hint)
    need_port = [name for name in given if options[name].group == "gateway"]
    if need_port and not options["port"].value_in(spec):
        no_port = Setting(options["port"], False)
        problem = " needs a port, and this service has none"
        raise InvalidOption(options[need_port[0]], problem, hint="remove {field} or {no_port}", no_port=no_port)
    validate_model_names(options["models"], given.get("models", ()))
    if "expose_port" in given:
        _validate_port(options["expose_port"], given["expose_port"])
    if given.get("balance") == "gpu" and not options["gpus_milli"].value_in(spec):
        one = Setting(options["gpus_milli"], 1)
        raise InvalidOption(options["balance"], " gpu needs GPUs, but gpus is 0", hint="add {one}", one=one)
    for other in ("public", "expose_port") if "private" in given else ():
        if other in given:
            problem = " cannot be combined with {other}, which needs no key"
            setting = Setting(options[other], given[other])
            hint = "remove {field} or {other}; an update needs --unset for the old one"
            raise InvalidOption(options["private"], problem, hint=hint, other=setting)
    if "private" in given and "shared" in given:
        shared = Setting(options["shared"], True)
        problem = " cannot be combined with {shared}, which lets every user in"
        raise InvalidOption(
            options["private"],
            problem,
            hint="remove {field} or {shared}; an update needs --unset for the old one",
            shared=shared,
        )
    _validate_dependencies(spec, given, options)
    if "max_replicas" in given:
        _validate_autoscaling(spec, given, options)


def validate_model_names(option: Option, names: tuple[str, ...], most: int = MODELS_MAX) -> None:
    if len(names) > most:
        problem = ": {count} names are too many"
        raise InvalidOption(option, problem, hint="use at most {most}", count=len(names), most=most)
    for name in names:
        if not name or not name.isprintable() or name != name.strip():
            hint = "use printable characters without surrounding spaces, such as meta-llama/Llama-3.1-8B"
            raise InvalidOption(option, ": {value!r:.80} is not a model name", hint=hint, value=name[:80])
        if len(name.encode()) > MODEL_BYTES_MAX:
            problem = ": a name has {size} bytes, and the limit is {most}"
            size = len(name.encode())
            raise InvalidOption(option, problem, hint="use a shorter name", size=size, most=MODEL_BYTES_MAX)
        if len(set(names)) < len(names) and names.count(name) > 1:
            raise InvalidOption(option, ": {value} is given twice", hint="remove one of them", value=name)


def _validate_port(option: Option, port: int) -> None:
    if port in DAEMON_PORTS:
        ports = f"{DAEMON_PORTS[0]}-{DAEMON_PORTS[-1]}"
        problem = f": {port} is in the range {ports}, which is reserved for gpulayer itself"
        raise InvalidOption(option, problem, hint="use another port, such as 9000")


def _validate_dependencies(spec: Struct, given: Mapping[str, Any], options: Mapping[str, Option]) -> None:
    expose = Setting(options["expose"], True)
    maximum = Setting(options["max_replicas"], given.get("min_replicas") or 4)
    # Each row: the dependent options, the options of which they need one, what that means, and an example.
    for dependents, needed, what, example in (
        (
            ("public", "shared", "keep_prefix"),
            ("expose", "models"),
            "a service that is exposed over HTTP",
            expose,
        ),
        (
            ("hold_timeout_seconds", "max_wait_seconds"),
            ("expose", "models", "expose_port", "private"),
            "an exposed service",
            expose,
        ),
        (
            ("min_replicas", "max_replicas"),
            ("expose", "models", "expose_port", "private", "backlog"),
            "an exposed service or a backlog",
            expose if options["port"].value_in(spec) else Setting(options["backlog"], "api:/backlog"),
        ),
        (("min_replicas", "backlog"), ("max_replicas",), "an upper limit", maximum),
        (("target_concurrency", "scale_down_after_seconds"), ("max_replicas",), "autoscaling", maximum),
        (("keep_warm", "socket_idle_seconds"), ("max_replicas",), "autoscaling", maximum),
    ):
        for name in dependents:
            if name in given and given.keys().isdisjoint(needed):
                hint = "add {example}, or remove {field}"
                raise InvalidOption(options[name], f" needs {what}", hint=hint, example=example)


def _validate_autoscaling(spec: Struct, given: Mapping[str, Any], options: Mapping[str, Option]) -> None:
    maximum = Setting(options["max_replicas"], given["max_replicas"])
    if given.get("min_replicas", 0) > given["max_replicas"]:
        raise InvalidOption(
            options["min_replicas"],
            ": {value} is more than {maximum}",
            hint="lower the minimum, or raise the maximum",
            value=given["min_replicas"],
            maximum=maximum,
        )
    if options["on_worker_loss"].value_in(spec) == "service":
        raise InvalidOption(
            options["max_replicas"],
            ": replicas that start together cannot be autoscaled",
            hint="remove {field} or {together}",
            together=Setting(options["on_worker_loss"], "service"),
        )
