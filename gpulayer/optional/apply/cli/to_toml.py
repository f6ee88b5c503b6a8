"""Write the API's description as a file that `gpulayer apply` reads."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import tomlkit

from gpulayer.cli.jobs.job_file import job_file_of
from gpulayer.cli.scheduling.limit_options import written_limit
from gpulayer.client.transfers.bundle_source import script_in
from gpulayer.model.scheduling.owner_limits import LIMITS
from gpulayer.model.units import format_exact_duration
from gpulayer.optional.apply.cli.files import WHOSE
from gpulayer.optional.apply.cli.to_json import DIGEST_PREFIX, DURATIONS, NO_BUNDLE, SWITCHES


def toml_of(description: Mapping[str, Any]) -> str:
    blocks = []
    for header, table in _tables(description):
        lines = (f"{tomlkit.key(key).as_string()} = {_inline(value)}\n" for key, value in table.items())
        blocks.append(f"[{'.'.join(tomlkit.key(each).as_string() for each in header)}]\n{''.join(lines)}")
    return "\n".join(blocks)


def _inline(value: object) -> str:
    """Keep every value on one line, and free of characters that a terminal would interpret."""
    if isinstance(value, dict):
        pairs = ", ".join(
            f"{key if key.isascii() and key.isidentifier() else _inline(key)} = {_inline(each)}"
            for key, each in value.items()
        )
        return f"{{ {pairs} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(_inline, value))}]"
    text = tomlkit.item(value).as_string()
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)


def _tables(description: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Mapping[str, Any]]]:
    if policy := description["policy"]:
        durations = {option: format_exact_duration(policy[key]) for option, key in DURATIONS.items() if key in policy}
        access = {option: True for option, key in SWITCHES.items() if policy.get(key)}
        yield ("policy",), access | durations | _limits(policy)
    for owner, limits in description["limits"].items():
        yield ("limits", owner), _limits(limits)
    if description["quotas"]:
        yield ("quotas",), description["quotas"]
    for name, each in description["teams"].items():
        yield ("teams", name), each
    for name, each in description["notifications"].items():
        yield ("notifications", name), {key.replace("_", "-"): value for key, value in each.items()}
    for section in ("services", "schedules"):
        for label, each in description[section].items():
            yield (section, label), _job(label, each)
    for name, each in description["routes"].items():
        keys = each | {"targets": {target["name"]: target["weight"] for target in each["targets"]}}
        yield ("routes", name), keys | ({"urls": list(map(_url, each["urls"]))} if "urls" in each else {})


def _job(label: str, job: Mapping[str, Any]) -> dict[str, Any]:
    keys = {key: job[key] for key in (*WHOSE, "paused", "cron", "timezone") if key in job}
    if "begin_utc" in job:
        keys["begin"] = datetime.fromtimestamp(job["begin_utc"], UTC).isoformat()
    keys |= job_file_of(job["spec"], bundle=f"{DIGEST_PREFIX}{job['spec'].get('bundle')}")
    # Otherwise `apply` would ship the command's script, which this job has not done.
    if not keys.keys() & {"bundle", "workdir"} and script_in(keys.get("command", ())):
        keys["bundle"] = NO_BUNDLE
    if keys.get("name") == label:
        del keys["name"]
    return keys


def _url(settings: Mapping[str, Any]) -> dict[str, Any]:
    keys = dict(settings)
    if "timeout_seconds" in keys:
        keys["timeout"] = format_exact_duration(keys.pop("timeout_seconds"))
    return keys


def _limits(limits: Mapping[str, Any]) -> dict[str, Any]:
    return {LIMITS[key].option: written_limit(key, value) for key, value in limits.items() if key in LIMITS}
