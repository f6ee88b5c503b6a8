"""Expand `~`, `$NAME` and `${NAME}` in the paths of the configuration file.

A path that is in use as written keeps its meaning.
"""

import os
import pwd
import re
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Any

from gpulayer.model.errors import InvalidRequest

_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)
_PATH_KEYS = {
    "": ("data_dir", "join_token_file", "join_secret_file", "secrets_key_file", "user_socket"),
    "gateway": ("tls_cert", "tls_key"),
    "backup": ("directory",),
    "containers": ("engine",),
}


def expand_paths(table: dict[str, Any], environ: Mapping[str, str], *, uid: int, skip: Container[str]) -> list[str]:
    """Expand the paths in `table` in place, except the keys in `skip`, and return warnings.

    Raises InvalidRequest if `data_dir` names a variable that is not set, because the node would be created there.
    """
    variables = {**_account_variables(uid), **environ}
    warnings = []
    for section, keys in {**_PATH_KEYS, "volumes": tuple(table.get("volumes", ()))}.items():
        values = table.get(section, {}) if section else table
        for key in keys:
            name = f"{section}.{key}" if section else key
            text = values.get(key)
            if name not in skip and isinstance(text, str) and text.isprintable():
                values[key], warning = _expanded(name, os.path.expanduser(text), variables)
                warnings += [warning] if warning else []
    return warnings


def _expanded(key: str, path: str, variables: Mapping[str, str]) -> tuple[str, str]:
    """Return the path to use, and a warning if a variable in it stays literal."""
    names = [plain or braced for plain, braced in _VARIABLE.findall(path)]
    if not names:
        return path, ""
    if os.path.lexists(os.path.join(path, "node.json") if key == "data_dir" else path):
        return path, f"{key}: ${names[0]} is not expanded, because {os.path.abspath(path)} is in use under that name"
    if unset := [name for name in names if not variables.get(name)]:
        problem = f"{key}: the variable ${unset[0]} in {path} is not set"
        if key == "data_dir":
            raise InvalidRequest(problem, hint="set it, or write the path without variables")
        return path, f"{problem}, so the path is used as written"
    return _VARIABLE.sub(lambda found: variables[found[1] or found[2]], path), ""


def _account_variables(uid: int) -> dict[str, str]:
    """Return the variables of a login, which a system service may lack."""
    with suppress(KeyError):
        account = pwd.getpwuid(uid)
        return {"HOME": account.pw_dir, "USER": account.pw_name}
    return {}
