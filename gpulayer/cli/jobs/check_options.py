"""Read a health check from `--check…` options and from a job file's `[check]` table."""

from collections.abc import Mapping
from typing import Any

from gpulayer.client.check import Check, json_keys, patch_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.services.check import HTTP_KEYS, OPTIONS, check_from_json
from gpulayer.model.units import parse_duration
lazy from gpulayer.wire.api.fields import nearest

# Option, with underscores -> JSON key.
CHECK_OPTIONS: Mapping[str, str] = {option.replace("-", "_"): key for key, option in OPTIONS.items()}
# Option -> its type, the placeholder for its value, its help and its default.
CHECK_FLAGS: Mapping[str, tuple[Any, str, str, str]] = {
    "check": (
        str,
        "PATH",
        "HTTP path to request on the replica's endpoint, such as /health. The replica is listed only while it passes.",
        "ready when the port accepts",
    ),
    "check_method": (str, "METHOD", "HTTP method of the check.", "GET, or POST with --check-body"),
    "check_body": (str, "TEXT", "Request body of the check.", ""),
    "check_header": (
        tuple[str, ...],
        "HEADER",
        "Request header, as 'Name: value'. ${NAME} is expanded from the replica's environment. Repeatable.",
        "",
    ),
    "check_status": (str, "LIST", "HTTP statuses that pass, such as 200 or 200-299,401.", "200-399"),
    "check_command": (str, "CMD", "Shell command to run in the replica's environment instead. Exit code 0 passes.", ""),
    "check_interval": (str, "DURATION", "Time between checks once the replica has been ready.", "5s"),
    "check_timeout": (str, "DURATION", "A check that takes longer fails.", "10s"),
    "unready_after": (int, "N", "Unlist a replica after this many consecutive failures, until it passes again.", "3"),
    "restart_after": (int, "N", "Restart a replica after this many consecutive failures; 0 means never.", "6"),
}
# Key of the [check] table -> option. The table omits the options' prefix.
_TABLE_KEYS = {option.removeprefix("check_"): option for option in CHECK_OPTIONS if option != "check"} | {
    "path": "check",
    "headers": "check_header",
}


def check_keys(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON keys that the given options set."""
    keys = {key: options[option] for option, key in CHECK_OPTIONS.items() if options.get(option) is not None}
    for key in keys.keys() & {"interval_seconds", "timeout_seconds"}:
        keys[key] = parse_duration(str(keys[key]), OPTIONS[key])
    if isinstance(keys.get("headers"), str):
        keys["headers"] = [keys["headers"]]
    return json_keys(keys)


def whole_check(options: Mapping[str, Any]) -> Check | None:
    """Return the check that the options describe completely, or None if none of them is given."""
    keys = check_keys(options)
    if not keys:
        return None
    if not keys.keys() & {"path", "command"}:
        raise InvalidRequest(
            f"{OPTIONS[next(iter(keys))]}: the service has no health check",
            hint="add --check /health or --check-command CMD",
            field=OPTIONS[next(iter(keys))],
        )
    check_from_json(keys, OPTIONS.__getitem__)
    return Check(**keys)


def validate_change(keys: Mapping[str, Any], current: Mapping[str, Any] | None) -> None:
    """Validate an update's JSON keys against the service's current check, so that errors name the options."""
    check_from_json({**(current or {}), **(patch_of(keys) or {})}, OPTIONS.__getitem__)


def options_of_table(table: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Return a job file's `[check]` table as options."""
    if not table:
        raise InvalidRequest(
            f"{path}: [check] is empty", hint='add path = "/health" or a command, or remove the table', field="check"
        )
    options: dict[str, Any] = {}
    for written, value in table.items():
        option = _TABLE_KEYS.get(written.replace("-", "_"))
        field = f"check.{written}"
        if option is None:
            hint = f"{nearest(written, _TABLE_KEYS)}; keys of the job itself belong above [check]"
            raise InvalidRequest(
                f"{path}: unknown key {written!r} in [check]", hint=hint.replace("?;", "?"), field=field
            )
        if option in options:
            raise InvalidRequest(f"{path}: {written} is given twice in [check]", hint="remove one of them", field=field)
        options[option] = value
    return options


def without_replaced(from_file: Mapping[str, Any], flags: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the file's HTTP check if `--check-command` is given, and its command if `--check` is."""
    replaced: tuple[str, ...] = ()
    if "check_command" in flags:
        replaced = HTTP_KEYS
    elif "check" in flags:
        replaced = ("command",)
    return {option: value for option, value in from_file.items() if CHECK_OPTIONS.get(option) not in replaced}
