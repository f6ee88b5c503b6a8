"""Find the project around a directory, and read its settings for `gpulayer run`. Blocks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest

OUTPUTS = ("out*", "runs", "logs", "checkpoints", "multirun", "wandb", "results")
# The jobs of a study, as in Optuna or MLflow, are meant to share these.
DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3")
_SETTINGS_FILE = "pyproject.toml"
_SETTINGS_BYTES_MAX = 2**20


class Project(NamedTuple):
    root: str
    is_git: bool


class Settings(NamedTuple):
    """The table [tool.gpulayer]."""

    snapshot: bool = False
    outputs: tuple[str, ...] = OUTPUTS
    """Patterns for the names of directories."""


def project_of(directory: str) -> Project:
    """Return the Git repository, or else the nearest directory with a pyproject.toml, or else the directory itself."""
    for each in _upwards(directory):
        if os.path.exists(f"{each}/.git"):
            return Project(each, is_git=True)
    root = next((each for each in _upwards(directory) if os.path.isfile(f"{each}/{_SETTINGS_FILE}")), directory)
    return Project(root, is_git=False)


def settings_of(project: Project, directory: str) -> Settings:
    """Read the nearest pyproject.toml that has settings. Raises InvalidRequest."""
    for each in _upwards(directory):
        if (settings := _read_settings(f"{each}/{_SETTINGS_FILE}")) is not None:
            return settings
        if each == project.root:
            break
    return Settings()


def has_output_name(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def is_among_outputs(path: str, patterns: tuple[str, ...]) -> bool:
    return any(has_output_name(name, patterns) for name in path.split("/")[:-1])


def _upwards(directory: str) -> Iterator[str]:
    """Yield a directory and its parents, without the root of the file system."""
    while directory != (parent := os.path.dirname(directory)):
        yield directory
        directory = parent


def _read_settings(path: str) -> Settings | None:
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file:
            content = file.read(_SETTINGS_BYTES_MAX)
    except OSError:
        return None
    # Most projects have no settings. They must neither pay for the parser, nor fail while the file is being edited.
    if b"tool.gpulayer" not in content:
        return None
    from gpulayer.files.toml import parse_toml

    tools = parse_toml(path, content.decode("utf-8-sig", "replace")).table.get("tool")
    table = tools.get("gpulayer") if isinstance(tools, dict) else None
    if table is None:
        return None
    hint = 'write snapshot = true, or outputs = ["out*", "results"]'
    if not isinstance(table, dict) or table.keys() - Settings._fields:
        raise InvalidRequest(f"{path}: [tool.gpulayer] takes only the keys snapshot and outputs", hint=hint)
    snapshot = table.get("snapshot", False)
    outputs = table.get("outputs", list(OUTPUTS))
    if not isinstance(snapshot, bool):
        raise InvalidRequest(f"{path}: tool.gpulayer.snapshot must be true or false", hint=hint)
    if not isinstance(outputs, list) or not all(isinstance(each, str) and "/" not in each for each in outputs):
        raise InvalidRequest(f"{path}: tool.gpulayer.outputs must be a list of names, without slashes", hint=hint)
    return Settings(snapshot, tuple(outputs))
