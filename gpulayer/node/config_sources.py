"""Collect a node's settings. Flags override the environment, which overrides the file.

An unknown key is an error that suggests the nearest known key.
"""

import difflib
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from gpulayer.files.toml import read_toml
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.locations import CONFIG_PATH, user_config_path
from gpulayer.node.backup_config import KEYS as BACKUP_KEYS
from gpulayer.node.config import UpOptions
from gpulayer.node.config_paths import expand_paths
from gpulayer.node.gateway.config import KEYS as GATEWAY_KEYS
from gpulayer.runtime.containers.settings import KEYS as CONTAINER_KEYS

_GPUS_HINT = (
    "GPUs are detected; declare other or pretend ones in [[accelerators]], and leave some out with devices.exclude"
)
# The type of each key. A nested table is a mapping.
_KNOWN: Mapping[str, Any] = {
    "data_dir": str,
    "bind": str,
    "advertise": str,
    "api_port": int,
    "peer_port": int,
    "join": list,
    "join_token_file": str,
    "join_secret_file": str,
    "secrets_key_file": str,
    "user_group": str,
    "user_socket": str,
    "bootstrap": list,
    "name": str,
    "log_format": str,
    "log_level": str,
    "voter": str,
    "gpu_isolation": bool,
    "prepare_wakes": bool,
    "labels": dict,
    "volumes": dict,
    "env": dict,
    "accelerators": list,
    "devices": {"exclude": list, "foreign_processes": str, "gpu_ids": str, "missing": str, "self_test": bool},
    "resources": {"cpus": (int, float, str), "memory": str, "disk": str},
    "logs": {"max_bytes": (int, str), "keep": int},
    "supervision": {"cgroups": str, "service_ports": str, "run_as": str, "fallback_account": str, "inherit_env": list},
    "storage": {"snapshot_every": int, "free_min": str, "weights_max": str},
    "gateway": GATEWAY_KEYS,
    "backup": BACKUP_KEYS,
    "containers": CONTAINER_KEYS,
}
_TYPE_NAMES = {
    str: "text",
    int: "a whole number",
    float: "a number",
    dict: "a table",
    list: "a list",
    bool: "true or false",
}
_ARRAYS_OF_TABLES = ("accelerators",)
_ENVIRONMENT = (
    "data_dir",
    "bind",
    "advertise",
    "api_port",
    "peer_port",
    "gateway_port",
    "join_token_file",
    "join_secret_file",
    "secrets_key_file",
    "name",
    "log_format",
    "log_level",
    "voter",
)
# Variables that are read elsewhere, such as by the client or by failpoints.
_OTHER_ENVIRONMENT = (
    "config",
    "url",
    "token",
    "key",
    "ca_file",
    "failpoints",
    "container_engine",
    "inherit_env",
    "join",
    "join_token",
    "unpack_dir",
)


class Sources(NamedTuple):
    path: str
    """The configuration file. Empty if there is none."""
    table: dict[str, Any]
    """The file's settings."""
    merged: dict[str, Any]
    """The settings that also have a flag and a variable, each from the source that takes precedence."""
    warnings: list[str]


def read_sources(options: UpOptions, environ: Mapping[str, str], *, uid: int) -> Sources:
    """Collect the settings. Only the file's keys and types are checked, and its paths expanded."""
    path = _file_path(options, environ, uid)
    table, warnings = _read_file(path) if path else ({}, [])
    warnings += _unknown_environment(environ)
    overrides = _overrides(options, environ)
    try:
        warnings += [f"{path}: {text}" for text in expand_paths(table, environ, uid=uid, skip=overrides)]
    except InvalidRequest as error:
        raise InvalidRequest(f"{path}: {error.message}", hint=error.hint) from error
    from_file = {key: table[key] for key in _ENVIRONMENT if key in table}
    return Sources(path, table, from_file | overrides, warnings)


def _file_path(options: UpOptions, environ: Mapping[str, str], uid: int) -> str:
    defaults = (user_config_path(environ), CONFIG_PATH) if uid else (CONFIG_PATH,)
    given = options.config or environ.get("GPULAYER_CONFIG")
    return given or next(filter(os.path.exists, defaults), "")


def _overrides(options: UpOptions, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings that a flag gives, or else a variable."""
    overrides = {}
    for key in _ENVIRONMENT:
        flag = getattr(options, key)
        if flag is not None:
            overrides[key] = flag
        elif text := environ.get(f"GPULAYER_{key.upper()}"):
            overrides[key] = text
    return overrides


def _read_file(path: str) -> tuple[dict[str, Any], list[str]]:
    """Return the file's settings, and warnings about them."""
    file = read_toml(path, "config")
    warnings = []
    for name in (name for name in _KNOWN if name in file.table):
        for found in file.misplaced(name, _KNOWN):
            if name not in ("labels", "volumes"):
                raise InvalidRequest(f"{path}: {found.problem}", hint=found.hint)
            # A label or volume may have such a name, and a daemon that has one must still start.
            warnings.append(f"{path}: {found.problem}; {found.hint}")
    _check_keys(file.table, _KNOWN, path, "")
    return file.table, warnings


def _check_keys(table: Mapping[str, Any], known: Mapping[str, Any], path: str, prefix: str) -> None:
    for key, value in table.items():
        if key not in known:
            hint = _GPUS_HINT if key in ("gpu", "gpus") else _nearest(key, known, prefix)
            raise InvalidRequest(f"{path}: unknown key {prefix + key!r}", hint=hint)
        wanted = known[key]
        if isinstance(wanted, Mapping):
            if not isinstance(value, dict):
                raise InvalidRequest(f"{path}: {prefix + key} is not a table", hint=f"write it as [{prefix + key}]")
            _check_keys(value, wanted, path, f"{prefix}{key}.")
        elif not isinstance(value, wanted) or isinstance(value, bool) != (wanted is bool):
            names = wanted if isinstance(wanted, tuple) else (wanted,)
            expected = " or ".join(_TYPE_NAMES[kind] for kind in names)
            shown = "" if key == "env" else f" = {value!r}"
            raise InvalidRequest(
                f"{path}: {prefix + key}{shown} is not {expected}", hint=_how_to_write(prefix, key, names[0], value)
            )
        elif prefix + key in _ARRAYS_OF_TABLES and not all(isinstance(item, dict) for item in value):
            raise InvalidRequest(
                f"{path}: {prefix + key} is not an array of tables", hint=f"write each as [[{prefix + key}]]"
            )


def _how_to_write(prefix: str, key: str, kind: type, value: object) -> str:
    if kind is list and prefix + key in _ARRAYS_OF_TABLES:
        return f"write each as [[{key}]]"
    if kind is list:
        return f'write {key} = ["…"]' + (f" below [{prefix[:-1]}]" if prefix else "")
    if kind is dict:
        return f"write it as [{prefix + key}]"
    if kind is bool:
        return f"write it without quotes: {key} = true"
    number = value if isinstance(value, str) and value.isdecimal() else 4
    return f'write it in quotes: {key} = "…"' if kind is str else f"write it without quotes: {key} = {number}"


def _nearest(key: str, known: Iterable[str], prefix: str = "") -> str:
    names = sorted(known)
    near = difflib.get_close_matches(key, names, n=1, cutoff=0.5)
    return f"did you mean {prefix + near[0]}?" if near else "known keys: " + ", ".join(prefix + name for name in names)


def _unknown_environment(environ: Mapping[str, str]) -> Iterable[str]:
    """Yield a warning for each unknown GPULAYER_ variable, because a misspelt one would be silently ignored."""
    known = {f"GPULAYER_{key.upper()}" for key in (*_ENVIRONMENT, *_OTHER_ENVIRONMENT)}
    inherited = re.compile(
        r"GPULAYER_(JOB_(ID|NAME|NUMBER)|REPLICAS?|RUN_ID|SESSION|NODE|SANDBOX|PYTHON|WEIGHTS.*|VOLUME_.*|TEST_.*|KILLS)"
    )
    if "GPULAYER_RUN_ID" in environ:
        # Outside a replica, GPULAYER_PORT or GPULAYER_HOST is more likely a guess at a setting.
        of_replica = ("HOST", "PORT", "PORTS", "URL_PREFIX", "GPU_UUIDS", "GPU_INDICES", "GPU_SHARE")
        of_batch = ("ATTEMPT", "INDEX", "COMPLETIONS", "CHECKPOINT", "PEERS", "INPUTS")
        known |= {f"GPULAYER_{name}" for name in (*of_replica, *of_batch)}
    for name in sorted(environ):
        if name.startswith("GPULAYER_") and name not in known and not inherited.fullmatch(name):
            yield f"the environment variable {name} is not a gpulayer setting: {_nearest(name, known)}"
