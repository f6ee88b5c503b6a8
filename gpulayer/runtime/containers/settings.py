"""Validate the [containers] table of a node's configuration."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_duration

KEYS: Mapping[str, Any] = {"engine": str, "run_args": list, "timeout": str}


class EngineSettings(Struct, frozen=True, kw_only=True):
    engine: str = "auto"
    """auto, off, podman, docker, or the absolute path of either."""
    run_args: tuple[str, ...] = ()
    timeout_seconds: float = 30.0


def engine_settings(table: Mapping[str, Any], environ: Mapping[str, str]) -> EngineSettings:
    engine = environ.get("GPULAYER_CONTAINER_ENGINE") or table.get("engine", "auto")
    if engine not in ("auto", "off", "podman", "docker") and not (engine.startswith("/") and engine.isprintable()):
        hint = "use auto, podman, docker, off, or the absolute path of podman or docker"
        raise InvalidRequest(f"containers.engine: unknown value {engine!r:.80}", hint=hint)
    run_args = tuple(table.get("run_args", ()))
    if not all(isinstance(each, str) and each and "\0" not in each for each in run_args):
        hint = 'use a list such as ["--ulimit", "memlock=-1"]'
        raise InvalidRequest("containers.run_args: every item must be a non-empty string without NUL", hint=hint)
    if (timeout := parse_duration(table.get("timeout", "30s"), "containers.timeout")) < 1:
        raise InvalidRequest("containers.timeout: it must be at least 1s", hint='use a duration such as "30s"')
    return EngineSettings(engine=engine, run_args=run_args, timeout_seconds=timeout)
