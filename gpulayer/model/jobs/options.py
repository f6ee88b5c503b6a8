"""Declare a job option once, as metadata on its field, and spell it for each surface.

    stop_grace_seconds: Annotated[float, option("seconds", "Time between the stop signal and KILL.", least=0)] = 10.0

Its JSON and schema, its flag and help, its job file key, its feature level and the right to set it follow from that.
wire/options has one class for each `Kind`. The Python signatures and result types are generated: see "Add a job option"
in docs/contributing/development.md.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, TypeAlias, get_args, get_origin

from msgspec import UNSET, Meta, Struct
from msgspec.structs import fields, replace

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import DURATION_MAX, MIB_MAX

# wire/options/table.py has the class of each.
Kind: TypeAlias = Literal[
    "text",
    "shell",
    "choice",
    "flag",
    "count",
    "seconds",
    "size",
    "gpus",
    "cpus",
    "version",
    "capability",
    "name",
    "command",
    "directory",
    "bundle",
    "signal",
    "patterns",
    "models",
    "names",
    "nodes",
    "volumes",
    "image",
    "labels",
    "env",
    "secrets",
    "weights",
    "retry",
    "check",
]
Group: TypeAlias = Literal[
    "job",
    "resources",
    "files",
    "container",
    "nodes",
    "queue",
    "batch",
    "limits",
    "process",
    "check",
    "gateway",
    "autoscaling",
    "failures",
    "stopping",
]
Surface: TypeAlias = Literal["cli", "python", "json"]

# The sections of the help, in their order.
GROUP_TITLES: Mapping[Group, str] = {
    "job": "Describe the job",
    "resources": "Reserve GPUs, CPUs and memory for each replica",
    "files": "Provide code, data and variables",
    "container": "Run in a container",
    "nodes": "Choose the nodes",
    "queue": "Decide when it starts",
    "batch": "Run a sweep, retry and resume",
    "limits": "Limit what it uses",
    "process": "Give it ports or a terminal",
    "check": "Check a service's health",
    "gateway": "Serve at one URL",
    "autoscaling": "Scale with the load",
    "failures": "Recover from failures",
    "stopping": "Stop cleanly",
}
_UNIT_SUFFIXES = {"seconds": "_seconds", "size": "_mib", "gpus": "_milli", "cpus": "_milli"}
_UPPER_BOUNDS = {"seconds": DURATION_MAX, "size": MIB_MAX}


class Since(NamedTuple):
    """The feature level that an option needs (model/state/features.py)."""

    level: int
    feature: str
    """Shown in the refusal of a cluster below that level, such as `health checks`."""


class Option(Struct, frozen=True, kw_only=True):
    """One job option. `option` takes the first block of fields; `options_of` fills in the rest."""

    kind: Kind
    help: str
    cli_help: str = ""
    """Replaces `help` for a flag that negates its field."""
    group: Group = "job"
    """The section of the command's help."""
    metavar: str = ""
    """Replaces its kind's placeholder in the help."""
    least: float = 0
    most: float = 0
    choices: tuple[str, ...] = ()
    pattern: str = ""
    """For a text: the regular expression that all of it matches. `example` is such a text, for the hint."""
    example: str = ""
    default_text: str = ""
    """The default as the help shows it, where the value alone does not say it."""
    batch_default: Any = UNSET
    service_only: bool = False
    """A batch accepts only its default."""
    batch_only: bool = False
    """A service accepts only its default."""
    nullable: bool = False
    """JSON null means the default. Implied if the default is None."""
    in_place: bool = False
    """An update that changes only this option restarts nothing."""
    updatable: bool = True
    jobs_may_set: bool = False
    """A job may choose it for a job that it submits, because it only says what runs, where, when or with how much.
    Any other option must have its default, or the submitting job's value."""
    since: Since | None = None
    """Set for an option of this release, which the previous one cannot store."""
    json: str = ""
    """This and the next two: its name on that surface. By default they are derived from the field's name."""
    python: str = ""
    cli: str = ""

    attribute: str = ""
    part: str = ""
    """The field of the outer struct that holds it; empty for a field of the outer struct itself."""
    default: Any = None
    """`msgspec.NODEFAULT` if the field is required."""

    @property
    def is_bounded(self) -> bool:
        return bool(self.choices or self.most or self.pattern)

    def is_for(self, job_kind: str) -> bool:
        return not (self.service_only if job_kind == "batch" else self.batch_only)

    def default_for(self, job_kind: str) -> Any:
        return self.default if job_kind == "service" or self.batch_default is UNSET else self.batch_default

    def choice(self, text: str) -> str:
        """Return the choice that `text` spells in another case or with hyphens, or else `text` itself."""
        folded = text.lower().replace("-", "_")
        return folded if folded in self.choices else text

    def value_in(self, spec: Struct) -> Any:
        return getattr(getattr(spec, self.part) if self.part else spec, self.attribute)

    def spelled(self, surface: Surface) -> str:
        if surface == "cli":
            return self.cli
        return self.python if surface == "python" else self.json


def option(kind: Kind, help: str, **details: Any) -> Meta:
    """Return the metadata that declares a field as a job option. `details` are fields of Option."""
    return Meta(description=help, extra={"option": Option(kind=kind, help=help, **details)})


def options_of(struct: type[Struct], part: str = "") -> Iterator[Option]:
    """Yield the options that a struct declares, including those of the structs that it holds directly."""
    for field in fields(struct):
        if isinstance(field.type, type) and issubclass(field.type, Struct):
            yield from options_of(field.type, field.name)
        for meta in getattr(field.type, "__metadata__", ()):
            declared: Option = meta.extra["option"]
            bare = field.name.removesuffix(_UNIT_SUFFIXES.get(declared.kind, ""))
            key = declared.json or (bare if declared.kind in ("gpus", "cpus") else field.name)
            yield replace(
                declared,
                attribute=field.name,
                part=part,
                default=field.default,
                most=declared.most or _UPPER_BOUNDS.get(declared.kind, 0),
                choices=declared.choices or _literals(field.type),
                nullable=declared.nullable or field.default is None,
                json=key,
                python=declared.python or (bare if declared.kind == "size" else key),
                cli=declared.cli or (declared.json or bare).replace("_", "-"),
            )


def _literals(hint: Any) -> tuple[str, ...]:
    if get_origin(hint) is Literal:
        return get_args(hint)
    return tuple(value for argument in get_args(hint) for value in _literals(argument))


@contextmanager
def blaming(field: str) -> Iterator[None]:
    """Set the `field` of any InvalidRequest that the block raises."""
    try:
        yield
    except InvalidRequest as error:
        error.field = field
        raise


class Setting(Struct, frozen=True):
    """An option with a value, for a hint: `--gpus 1`, `gpus=1` or `"gpus": 1`."""

    option: Option
    value: Any

    def spelled(self, surface: Surface) -> str:
        name = self.option.spelled(surface)
        kind = self.option.kind
        value = self.value
        if surface == "python":
            return f"{name}={value if isinstance(value, bool) else json.dumps(value)}"
        if surface == "json":
            return f'"{name}": {json.dumps(value)}'
        if kind == "flag":
            return f"--{name}"
        if isinstance(value, dict):
            return f"--{name} " + " ".join(f"{key}={text}" for key, text in value.items())
        return f"--{name} {value}{'s' if kind == 'seconds' else ''}"


class InvalidOption(InvalidRequest):
    """A job option has an invalid value.

    `problem` and `hint` are format strings. An Option or Setting among the `parameters` is spelled for the surface that
    shows the error; `{field}` is the invalid option itself.
    """

    def __init__(self, option: Option, problem: str, *, hint: str, **parameters: Any) -> None:
        self._option = option
        self._templates = (f"{{field}}{problem}", hint)
        self.parameters = parameters
        shown = self.shown_on("cli")
        super().__init__(shown.message, hint=shown.hint, field=shown.field, parameters=parameters)

    def shown_on(self, surface: Surface) -> InvalidRequest:
        """Return this error with every option spelled as on `surface`."""
        field = self._option.spelled(surface)
        values = {
            name: value.spelled(surface) if isinstance(value, Option | Setting) else value
            for name, value in self.parameters.items()
        }
        message, hint = (template.format(field=field, **values) for template in self._templates)
        return InvalidRequest(message, hint=hint, field=field, parameters=values)


def for_services_only(declared: Option) -> InvalidOption:
    hint = "submit a service, or remove {field}"
    return InvalidOption(declared, " is for services; a batch runs once", hint=hint)


def validate_declared(struct: Struct, options: Iterable[Option]) -> None:
    """Validate the choices and bounds that the options declare."""
    for each in options:
        value = getattr(struct, each.attribute)
        if value is each.default:
            continue
        if each.pattern:
            if not re.fullmatch(each.pattern, value):
                hint = "use a value such as {example}"
                raise InvalidOption(each, ": {value!r:.80} is malformed", hint=hint, value=value, example=each.example)
            continue
        if each.choices and value not in each.choices:
            choices = ", ".join(each.choices)
            raise InvalidOption(each, ": {value!r:.80} is unknown", hint="use one of " + choices, value=value)
        if not each.choices and not each.least <= value <= each.most:
            unit = {"seconds": " seconds", "size": " MiB"}.get(each.kind, "")
            bounds = f"{each.least:.10g} and {each.most:.10g}{unit}"
            hint = f"use a number from {each.least:.10g} to {each.most:.10g}{unit}"
            raise InvalidOption(each, ": {value!s:.40} is not between " + bounds, hint=hint, value=value)
