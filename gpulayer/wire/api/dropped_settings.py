"""Find the settings that a plain `serve` would drop, and write the arguments that restore them. Pure."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.options import Option
from gpulayer.model.serving.engine_arguments import name_of, names_in, options_in, spelling_of
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_to_json
from gpulayer.wire.options.table import kind_of

# These may hold a secret, or stand for files on somebody's machine.
_UNPRINTED_KEYS = ("check", "notify", "setup", "pre_stop", "bundle", "weights", "volumes")
_SECRET = re.compile(r"(token|key|password|secret|credentials?|auth\w*|headers?)\b|^-hft\b|\bhf_|://", re.IGNORECASE)
_AUDIENCES = ("public", "shared", "private")
# They only find the job, or concern its first start.
_NO_SETTINGS = ("name", "after", "after_any")


class Dropped(NamedTuple):
    name: str
    """As --unset takes it."""
    words: Sequence[str] = ()
    """The arguments that restore it. Empty if they cannot be printed."""


def dropped_by(request: Mapping[str, Any], settings: Json, before: JobSpec, after: JobSpec | None) -> list[Dropped]:
    """Return the settings that the request omits, unless its planned job, `after`, keeps their values anyway."""
    old = settings["options"] if after is None else spec_to_json(before)
    new = request["options"] if after is None else spec_to_json(after)
    dropped = list(_dropped_options(request, settings["options"], old, new))
    if after is None or _program_of(before) != _program_of(after):
        dropped += _dropped_inputs(request, settings)
    kept = names_in(request["arguments"])
    planned = [] if after is None else options_in(after.argv[4:])
    for option in options_in(settings["arguments"]):
        if name_of(option[0]) not in kept and option not in planned:
            dropped.append(_of_engine(option))
    return dropped


def named_in(request: Mapping[str, Any]) -> Iterator[Dropped]:
    """Yield the settings of a request that was never carried out, apart from its model and its adapters."""
    yield from _dropped_inputs(dict.fromkeys(request), {**request, "lora": ()})
    for option in OPTIONS.values():
        value = request["options"].get(option.json)
        if isinstance(value, dict):
            yield from (Dropped(f"{option.cli}.{name}") for name in value)
        elif value is not None and option.json != "name":
            yield Dropped(option.cli, _words(option, value))
    yield from (Dropped("unset", ["--unset", item]) for item in request["unset"])
    yield from map(_of_engine, options_in(request["arguments"]))


def _of_engine(option: Sequence[str]) -> Dropped:
    is_secret = any(_SECRET.search(word) for word in option)
    return Dropped(f"engine.{spelling_of(option[0])}", () if is_secret else option)


def restoring_arguments(dropped: Sequence[Dropped]) -> list[str]:
    own = [word for each in dropped if not each.name.startswith("engine.") for word in each.words]
    of_engine = [word for each in dropped if each.name.startswith("engine.") for word in each.words]
    return [*own, "--", *of_engine] if of_engine else own


def _program_of(spec: JobSpec) -> tuple[object, ...]:
    """Two versions of an engine have the same command, and differ in their image or their environment."""
    environments = [reference for reference in spec.requirements.weights if reference.startswith("env://")]
    return spec.argv, spec_to_json(spec)["image"], environments


def _dropped_inputs(request: Mapping[str, Any], settings: Json) -> Iterator[Dropped]:
    if not request["engine"] and not request["declaration"]:
        if settings.get("engine"):
            yield Dropped("engine", ["--engine", str(settings["engine"])])
        elif settings.get("declaration"):
            yield Dropped("engine")
    for key in ("lora", "families"):
        if settings.get(key) and not request[key]:
            yield Dropped(key)


def _dropped_options(request: Mapping[str, Any], options: Json, old: Json, new: Json) -> Iterator[Dropped]:
    named = set(request["options"])
    if any(request["options"].get(key) for key in _AUDIENCES):
        named.update(_AUDIENCES)
    if "served-model-name" in names_in(request["arguments"]):
        named.add("model")
    for option in OPTIONS.values():
        key = option.json
        value = options.get(key)
        if value is None or key in _NO_SETTINGS or (key in _AUDIENCES and not value):
            continue
        if key == "env":
            yield from (Dropped(f"env.{name}") for name in value if name not in (new.get(key) or ()))
        elif key == "labels":
            for name in sorted(value.keys() - set(new.get(key) or ())):
                yield Dropped(f"label.{name}", ["--label", f"{name}={value[name]}"])
        elif key == "secrets":
            variables = {secret.rpartition("=")[2] for secret in new.get(key) or ()}
            for secret in value:
                if (variable := secret.rpartition("=")[2]) not in variables:
                    yield Dropped(f"secret.{variable}", ["--secret", secret])
        # Without --replicas, a model is autoscaled, whatever its count is now.
        elif key not in named and (old[key] != new.get(key) or key == "replicas"):
            yield Dropped(option.cli, _words(option, value))


def _words(option: Option, value: Any) -> list[str]:
    if option.json in _UNPRINTED_KEYS:
        return []
    flag = f"--{option.cli}"
    typed = kind_of(option).to_toml(value)
    if isinstance(typed, bool):
        return [flag if typed else f"{flag}=false"]
    values = typed if isinstance(typed, list) else [typed]
    return [word for each in values for word in (flag, str(each))]
