"""The job options of `submit` and `job update`, derived from the declarations in model/jobs/declarations.py.

Values are passed around as `keys`: a mapping by option name with underscores, as in a job file.
"""

import inspect
import os
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Literal

from cyclopts import CoercionError, Group, Parameter
from msgspec import NODEFAULT, Struct
from msgspec.structs import replace

from gpulayer.cli.jobs.check_options import CHECK_FLAGS, CHECK_OPTIONS, whole_check
from gpulayer.client.requests import JobRequest, request_of
from gpulayer.client.transfers.bundle_source import script_source
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.options import GROUP_TITLES, Option
from gpulayer.wire.options.lists import REPEATED
from gpulayer.wire.options.table import kind_of
lazy from gpulayer.files.env import read_env_file


class Flag(Struct, frozen=True, kw_only=True):
    """One command-line option of a job."""

    key: str
    option: Option
    type: Any
    metavar: str
    help: str
    default_text: str = ""


def _flags_of(option: Option) -> Iterator[Flag]:
    if option.kind == "check":
        for key, (value_type, metavar, help, default) in CHECK_FLAGS.items():
            yield Flag(key=key, option=option, type=value_type, metavar=metavar, help=help, default_text=default)
        return
    kind = kind_of(option)
    yield Flag(
        key=option.cli.replace("-", "_"),
        option=option,
        type=kind.flag_type,
        metavar=option.metavar or kind.metavar,
        help=(option.cli_help or option.help) + kind.flag_help,
        default_text=_default_text(option),
    )
    if option.kind == "env":
        help = "File of NAME=VALUE lines, in .env syntax. --env overrides it. Repeatable."
        yield Flag(key="env_file", option=option, type=REPEATED, metavar="FILE", help=help)


def _default_text(option: Option) -> str:
    if option.default_text or option.default is NODEFAULT or not option.default:
        return option.default_text
    return kind_of(option).default_in_help(option.default)


FLAGS: Mapping[str, Flag] = {
    flag.key: flag for option in OPTIONS.values() if option.kind != "command" for flag in _flags_of(option)
}


def add_job_options(
    command: Callable[..., Any],
    *,
    is_update: bool = False,
    only: Container[str] = FLAGS,
    unlisted: Container[str] = (),
    default_texts: Mapping[str, str] | None = None,
    help_texts: Mapping[str, str] | None = None,
) -> None:
    """Replace the `**options` of a command by the job options, in the signature that cyclopts reads.

    Its help omits the `unlisted` options, and has `default_texts` and `help_texts` in place of the usual ones.
    """
    groups = {name: Group(title, sort_key=position) for position, (name, title) in enumerate(GROUP_TITLES.items())}
    signature = inspect.signature(command)
    parameters = [each for each in signature.parameters.values() if each.kind is not inspect.Parameter.VAR_KEYWORD]
    for flag in FLAGS.values():
        if flag.key not in only or (is_update and not flag.option.updatable):
            continue
        # An option that an update does not name keeps its value, so it has no default there.
        default = "" if is_update else (default_texts or {}).get(flag.key, flag.default_text)
        help = (help_texts or {}).get(flag.key, flag.help) + (f" Default: {default}." if default else "")
        described = Parameter(help=help, group=groups[flag.option.group], metavar=flag.metavar or None)
        if flag.key in unlisted:
            described = Parameter.combine(described, Parameter(show=False))
        if flag.option.kind == "choice":
            described = Parameter.combine(described, Parameter(converter=partial(_choice, flag.option)))
        unset: Any = None
        if flag.type is bool:
            unset = False
        elif flag.type == REPEATED:
            unset = ()
        annotation = Annotated[flag.type | None if unset is None else flag.type, described]  # type: ignore[valid-type]
        parameters.append(
            inspect.Parameter(flag.key, inspect.Parameter.KEYWORD_ONLY, default=unset, annotation=annotation)
        )
    command.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {each.name: each.annotation for each in parameters}


def _choice(option: Option, _type: Any, tokens: Sequence[Any]) -> str:
    if (value := option.choice(tokens[0].value)) not in option.choices:
        raise CoercionError(token=tokens[0], target_type=Literal[option.choices])  # type: ignore[arg-type]
    return value


def given_keys(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that were given, in the form that a job file has."""
    return {
        key: list(value) if isinstance(value, tuple) else value
        for key, value in options.items()
        if value is not None and value is not False and value != ()
    }


def flags_turned_off(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options given as --FLAG=false. The parser passes no option that was omitted."""
    return {key: value for key, value in options.items() if value is False}


def request_from_keys(keys: Mapping[str, Any]) -> JobRequest:
    """Return the request that options or a job file describe. A job file's script is looked up beside the file."""
    request = _request(keys)
    if "script_directory" in keys and request.bundle is None and request.spec.workdir is None:
        return replace(request, bundle=script_source(request.spec.argv, keys["script_directory"]))
    return request


def _request(keys: Mapping[str, Any]) -> JobRequest:
    if not (keys["command"][0] if keys.get("command") else "image" in keys):
        raise InvalidRequest(
            "no command was given", hint="put it after --, as in: gpulayer submit --bundle . -- python train.py"
        )
    arguments = python_arguments(keys)
    if keys.get("service"):
        return request_of("service", arguments | {"check": whole_check(keys)}, "cli")
    arguments.pop("port", None)  # a batch asks with `ports`
    for key, flag in FLAGS.items():
        value = arguments.get(flag.option.python, keys.get(key)) if key in keys and key != "no_port" else None
        if flag.option.service_only and value not in (None, flag.option.default_for("batch")):
            name = key.replace("_", "-")
            raise InvalidRequest(
                f"{name} is for services; a batch runs once", hint="add --service, or remove the option", field=key
            )
    return request_of("batch", arguments, "cli")


def python_arguments(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the given keys, except those of the health check, as arguments of `gl.service(…)`."""
    arguments = {"command": keys["command"]} if keys.get("command") else {}
    for key, flag in FLAGS.items():
        if keys.get(key) is None or key in CHECK_OPTIONS:
            continue
        if flag.option.kind == "env":
            arguments["env"] = _environment(keys)
        else:
            arguments[flag.option.python] = kind_of(flag.option).from_flag(keys[key])
    return arguments


def _environment(keys: Mapping[str, Any]) -> dict[str, str]:
    """Merge the variables. Later sources win: `inherited` (a job file's keys), the env files, and then `env`."""
    made = _environment(keys["inherited"]) if "inherited" in keys else {}
    for path in keys.get("env_file", ()):
        made = read_env_file(path, made, os.environ)
    return made | dict(map(_variable, keys.get("env", ())))


def _variable(text: str) -> tuple[str, str]:
    """Parse `K=V`, or `K` alone, which takes its value from this process's environment."""
    name, separator, value = text.partition("=")
    if separator:
        return name.strip(), value
    if not text.isprintable() or text not in os.environ:
        raise InvalidRequest(f"env: {text} is not set in this shell", hint=f"use {text}=VALUE", field="env")
    return text, os.environ[text]
