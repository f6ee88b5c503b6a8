"""`gl.Check`: a service's health check, as Python programs write it."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.services.check import HTTP_KEYS, OPTIONS, HealthCheck, check_from_json, check_to_json
from gpulayer.wire.options.arguments import wrong


class Check:
    """A health check: an HTTP request to the replica's endpoint (`path`), or a command in its environment (`command`).

    `method` defaults to GET, or to POST with a `body`. `${NAME}` in a header value is expanded from the replica's
    environment. `status` lists the passing statuses, such as 200 or "200-299,401" (default "200-399"). `command` is a
    shell command line or a list of arguments, and passes with exit code 0.

    A ready replica is checked every `interval_seconds`. It is unlisted after `unready_after` consecutive failures and
    restarted after `restart_after` (0: never). Raises InvalidRequest, naming the argument.
    """

    __slots__ = ("definition",)

    def __init__(
        self,
        path: str | None = None,
        *,
        method: str | None = None,
        body: str | None = None,
        headers: Mapping[str, str] | Sequence[str] | None = None,
        status: int | str | None = None,
        command: str | Sequence[str] | None = None,
        interval_seconds: float = 5.0,
        timeout_seconds: float = 10.0,
        unready_after: int = 3,
        restart_after: int = 6,
    ) -> None:
        given = locals()
        self.definition = check_from_json(json_keys({key: given[key] for key in OPTIONS}), _in_python)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Check) and self.definition == other.definition

    def __hash__(self) -> int:
        return hash(self.definition)

    def __repr__(self) -> str:
        return f"<Check {self.definition.label}>"


def _in_python(key: str) -> str:
    return f"check.{key}"


def json_keys(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the convenient forms of a check's values to their JSON form. Other values pass through unchanged."""
    made = dict(keys)
    if isinstance(method := made.get("method"), str):
        made["method"] = method.upper()
    if isinstance(headers := made.get("headers"), Mapping):
        made["headers"] = [f"{name}: {value}" if isinstance(value, str) else value for name, value in headers.items()]
    elif isinstance(headers, tuple):
        made["headers"] = list(headers)
    if type(made.get("status")) is int:
        made["status"] = str(made["status"])
    command = made.get("command")
    if isinstance(command, list | tuple) and all(isinstance(argument, str) for argument in command):
        made["command"] = shlex.join(command)
    return made


def definition_of(check: str | Check | None) -> HealthCheck | None:
    """Return the check that the `check` argument of `service(…)` describes."""
    if check is None:
        return None
    if not isinstance(check, str | Check):
        raise wrong("check", check, "a path or a gl.Check", 'use check="/health" or check=gl.Check(...)')
    return (Check(check) if isinstance(check, str) else check).definition


def patch_of(check: str | Check | Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return the merge patch for `update(check=…)`. A mapping changes only its keys; None removes the check."""
    if not isinstance(check, Mapping):
        definition = definition_of(check)
        return None if definition is None else check_to_json(definition)
    for key in check.keys() - OPTIONS.keys():
        raise InvalidRequest(f"check: unknown key {key!r}", hint="use one of " + ", ".join(OPTIONS))
    patch = json_keys(check)
    # A path replaces a command, and a command replaces a whole HTTP request.
    if patch.get("command") is not None:
        return dict.fromkeys(HTTP_KEYS) | patch
    return {"command": None} | patch if patch.get("path") is not None else patch
