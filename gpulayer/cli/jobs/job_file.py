"""Read a job from a TOML file. Its keys are the names of the command-line options."""

import os
from collections.abc import Mapping
from datetime import date, time
from typing import Any

from gpulayer.cli.jobs.check_options import options_of_table, without_replaced
from gpulayer.cli.jobs.job_options import FLAGS
from gpulayer.cli.render import note
from gpulayer.files.weights.weight_scan import means_job_path
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.secret import merged_references
from gpulayer.model.trees.job_paths import parse_job_path
from gpulayer.system.host import IS_WINDOWS
from gpulayer.wire.api.fields import nearest
from gpulayer.wire.options.lists import REPEATED
from gpulayer.wire.options.table import kind_of
lazy from gpulayer.files.toml import read_toml, scalar_text

_NOT_OF_THE_JOB = (
    *("target", "wait", "detach", "dry_run", "json", "file", "url", "token", "data_dir"),
    *("snapshot", "private_copy", "link", "outputs", "copy_output"),
)
_TIMES = ("begin", "cron", "timezone")
_TEXT = ((str,), "a string")
_WHOLE = ((int,), "a whole number")
_KINDS = {key: kind_of(flag.option) for key, flag in FLAGS.items()}
_ALIASES = {
    kind.option.python: key for key, kind in _KINDS.items() if kind.has_toml_alias and kind.option.python != key
}
_TYPES_OF_FLAGS = {key: (kind.toml_types, kind.toml_text) for key, kind in _KINDS.items()}
TYPES: Mapping[str, tuple[tuple[type, ...], str]] = {
    **_TYPES_OF_FLAGS,
    **{alias: _TYPES_OF_FLAGS[key] for alias, key in _ALIASES.items()},
    "command": ((list,), 'an array of arguments, like ["python", "train.py"]'),
    "service": ((bool,), "true or false"),
    **dict.fromkeys(_TIMES, _TEXT),
    "env_file": ((str, list), "a path, or an array of them"),
    "check": ((str, dict), "a path, or a table"),
    "check_header": ((str, list, dict), 'a table, or an array like ["Name: value"]'),
    "check_status": ((str, int), 'a status, or a range like "200-299"'),
    "check_command": ((str, list), "a shell command, or an array of arguments"),
    "unready_after": _WHOLE,
    "restart_after": _WHOLE,
}
_MAY_HOLD_SECRETS = ("env", "secret", "secrets", "check_header", "check_body")
_LISTS = ("command", *(key for key, kind in _KINDS.items() if kind.flag_type == REPEATED))


def with_file(path: str, flags: Mapping[str, Any], *, takes_times: bool = False) -> dict[str, Any]:
    """Return the file's keys, overridden by `flags`. Variables, secrets and labels are overridden one by one."""
    from_file = _read(path)
    if not takes_times and (time_key := next((each for each in _TIMES if each in from_file), None)):
        raise InvalidRequest(f"{path}: {time_key} is only for gpulayer submit", hint="remove it from the file")
    merged = without_replaced(from_file, flags) | dict(flags)
    for key in from_file.keys() & flags.keys() & FLAGS.keys():
        if FLAGS[key].option.kind == "labels":
            merged[key] = [*from_file[key], *flags[key]]
        elif key == "secret":
            merged[key] = merged_references(from_file[key], flags[key])
    if flags.keys() & {"env", "env_file"}:
        merged |= {"inherited": from_file, "env": flags.get("env", []), "env_file": flags.get("env_file", [])}
    if merged.get("command") and "command" not in flags:
        merged["script_directory"] = _directory_of(path)
    return merged


def _directory_of(path: str) -> str:
    return os.path.dirname(os.path.abspath(os.path.expanduser(path)))


def _read(path: str) -> dict[str, Any]:
    file = read_toml(path, "file")
    for found in file.misplaced("env", TYPES):
        raise InvalidRequest(f"{path}: {found.problem}", hint=found.hint)
    # Labels such as disk = "ssd" are common, and a wrong label shows up as a job that waits.
    for found in (*file.misplaced("labels", TYPES), *file.misplaced("label", TYPES)):
        note(f"note: {path}: {found.problem}; {found.hint}")
    return job_keys(file.table, path)


def job_keys(table: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Check the keys of a job in the file `path`, and return them as options."""
    keys: dict[str, Any] = {}
    for written, value in table.items():
        key = written.replace("-", "_")
        if key in _NOT_OF_THE_JOB:
            hint = f"pass it on the command line: --{key.replace('_', '-')}"
            raise InvalidRequest(f"{path}: {written} is not allowed in a job file", hint=hint, field=written)
        if key not in TYPES:
            shown = [known.replace("_", "-") if "-" in written else known for known in TYPES]
            # TOML reads `retry.max_attempts = 3` as a table `retry`, whose name alone is nearest to another key.
            dotted = [f"{key}_{inner.replace('-', '_')}" for inner in value] if isinstance(value, dict) else []
            hint = nearest(next((each for each in dotted if each in TYPES), written), shown)
            raise InvalidRequest(f"{path}: unknown key {written!r}", hint=hint, field=written)
        if key in keys:
            raise InvalidRequest(
                f"{path}: {written} is given twice, with - and with _", hint="remove one of them", field=written
            )
        types, wanted = TYPES[key]
        if isinstance(value, date | time):
            value = value.isoformat()  # TOML reads an unquoted 01:30:00 as a time of day
        if not isinstance(value, types) or (isinstance(value, bool) and bool not in types):
            shown_value = "" if key in _MAY_HOLD_SECRETS else f" = {value!r:.80}"
            raise InvalidRequest(
                f"{path}: {written}{shown_value} is not {wanted}", hint=f"{written} takes {wanted}", field=written
            )
        keys[key] = value
    return _as_options(keys, path)


def _as_options(keys: dict[str, Any], path: str) -> dict[str, Any]:
    """Convert a file's values to the form that options have. Relative paths count from the file's directory."""
    directory = _directory_of(path)
    if isinstance(keys.get("check"), dict):
        table = options_of_table(keys.pop("check"), path)
        for option in table.keys() & keys.keys():
            raise InvalidRequest(f"{path}: {option} is also given in [check]", hint="remove one of them", field=option)
        keys |= table
    for alias in _ALIASES.keys() & keys.keys():
        value = keys.pop(alias)
        keys[_ALIASES[alias]] = not value if isinstance(value, bool) else value
    for key in keys.keys() & set(_LISTS):
        keys[key] = _as_list(keys[key], key, path)
    if keys.get("command") and not IS_WINDOWS:  # no node has the home directory of Windows
        keys["command"][0] = _with_home(keys["command"][0])
    if "weights" in keys:
        keys["weights"] = [_weights_beside(directory, text) for text in keys["weights"]]
    if "env_file" in keys:
        keys["env_file"] = [os.path.join(directory, _with_home(item)) for item in keys["env_file"]]
    for key in keys.keys() & FLAGS.keys():
        keys[key] = _KINDS[key].from_toml(keys[key])
        if FLAGS[key].option.kind == "directory" and str(keys[key]).startswith("/"):
            continue  # a path of the nodes, to which Windows would add a drive
        if FLAGS[key].option.kind in ("directory", "bundle") and keys[key]:
            keys[key] = os.path.join(directory, _with_home(keys[key]))
    return keys


def _as_list(value: Any, key: str, path: str) -> list[str]:
    """Convert the value of a repeatable option. A file may give one text, a list, or a table for NAME=VALUE."""
    if isinstance(value, dict):
        fields = ((name, each, f"{key}.{name}") for name, each in value.items())
        value = [f"{name}={scalar_text(each, f'{path}: {field}', field)}" for name, each, field in fields]
    items = [value] if isinstance(value, str) else value
    return [scalar_text(item, f"{path}: an item of {key}", key) for item in items]


def _weights_beside(directory: str, text: str) -> str:
    if means_job_path(text, directory):
        return parse_job_path(text).reference
    return text if "://" in text else os.path.join(directory, _with_home(text))


def _with_home(path: str) -> str:
    return path if "\0" in path else os.path.expanduser(path)  # a NUL is refused later, with a message


def job_file_of(spec: Mapping[str, Any], *, bundle: str) -> dict[str, Any]:
    """Return the keys of a job file for a specification in JSON. `bundle` is written in place of its digest."""
    given = [each for each in OPTIONS.values() if spec.get(each.json) is not None]
    keys = {each.cli: kind_of(each).to_toml(spec[each.json]) for each in given}
    if "bundle" in keys:
        keys["bundle"] = bundle
    if spec.get("kind") == "batch" and spec.get("port"):
        del keys["no-port"]
        keys.setdefault("ports", 1)
    return keys
