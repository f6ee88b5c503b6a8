"""Find the project around a directory, and read its settings for `gpulayer run` and `submit`. Blocks."""

import glob
import os
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import NamedTuple, get_args

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import TorchrunVariables
lazy from gpulayer.files.toml import parse_toml

OUTPUTS = ("out*", "runs", "logs", "checkpoints", "multirun", "wandb", "results")
# The jobs of a study, as in Optuna or MLflow, are meant to share these.
DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3")
_SETTINGS_FILE = "pyproject.toml"
_SETTINGS_BYTES_MAX = 2**20
_SWITCHES = ("snapshot", "private")
_LISTS = ("links", "outputs")
_TORCHRUN = "torchrun-variables"


class Project(NamedTuple):
    root: str
    is_git: bool


class Sharing(NamedTuple):
    """What a project or the options of `run` declare about a snapshot."""

    links: tuple[str, ...] = ()
    """Absolute paths or patterns. One that ends with a slash is a directory, which may not exist yet."""
    outputs: tuple[str, ...] = ()
    """Patterns for names, or for absolute paths."""
    copied_outputs: tuple[str, ...] = ()
    """The absolute paths of --copy-output. They are for one job, and not for those that follow it."""


NO_OPTIONS = Sharing()


class Settings(NamedTuple):
    """The table [tool.gpulayer]."""

    snapshot: bool = False
    sharing: Sharing = NO_OPTIONS
    torchrun_variables: TorchrunVariables | None = None
    path: str | None = None
    has_outputs: bool = False
    is_private: bool = False

    def with_options(self, given: Sharing) -> Sharing:
        """Return what applies to a job. Options add to the project's lists."""
        own = self.sharing
        return Sharing((*own.links, *given.links), (*own.outputs, *given.outputs))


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


def declared_torchrun_variables(directory: str) -> TorchrunVariables | None:
    """Return the default of the project that has this directory. Raises InvalidRequest."""
    directory = os.path.realpath(directory)
    return settings_of(project_of(directory), directory).torchrun_variables


def sharing_of(directory: str, links: Iterable[str], outputs: Iterable[str]) -> Sharing:
    """Take paths as they were written in `directory`. Raises InvalidRequest."""
    return Sharing(
        tuple(_link_of(directory, _checked("link", each)) for each in links),
        tuple(_output_of(directory, _checked("output", each)) for each in outputs),
    )


def _checked(kind: str, text: str) -> str:
    if not text.strip("/") or "\0" in text:
        raise InvalidRequest(f"the {kind} {text!r:.80} is not a path", hint="name a file or a directory")
    return text


def _link_of(directory: str, text: str) -> str:
    path = os.path.normpath(os.path.join(directory, os.path.expanduser(text)))
    return f"{path}/" if text.endswith("/") else path


def _output_of(directory: str, text: str) -> str:
    """As in .gitignore, a pattern with a slash before its end is a path, and any other matches a name at any depth."""
    pattern = text.rstrip("/")
    if "/" not in pattern:
        return pattern
    inside = pattern.removeprefix(f"{directory}/").lstrip("/")
    return os.path.normpath(os.path.join(glob.escape(directory), inside))


def is_output(path: str, patterns: Iterable[str]) -> bool:
    """`path` is relative to the project. A pattern that begins with a slash is too."""
    names = path.split("/")
    for pattern in patterns:
        parts = pattern.removeprefix("/").split("/")
        compared = names if pattern.startswith("/") else names[-1:]
        if len(parts) == len(compared) and all(map(fnmatchcase, compared, parts, strict=False)):
            return True
    return False


def has_output_name(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def is_among_outputs(path: str, patterns: tuple[str, ...]) -> bool:
    return any(is_output(parent, patterns) for parent in parents_of(path))


def parents_of(path: str) -> list[str]:
    """Return the directories above a relative path, outermost first."""
    names = path.split("/")
    return ["/".join(names[:count]) for count in range(1, len(names))]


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
    tools = parse_toml(path, content.decode("utf-8-sig", "replace")).table.get("tool")
    table = tools.get("gpulayer") if isinstance(tools, dict) else None
    if table is None:
        return None
    return _settings_in(path, table)


def _settings_in(path: str, table: object) -> Settings:
    hint = 'write, for example, private = true, links = ["data"] and outputs = ["out*"]'
    if not isinstance(table, dict) or table.keys() - {*_SWITCHES, *_LISTS, _TORCHRUN}:
        message = f"{path}: [tool.gpulayer] takes only the keys snapshot, private, links, outputs and {_TORCHRUN}"
        raise InvalidRequest(message, hint=hint)
    for key in _SWITCHES:
        if not isinstance(table.get(key, False), bool):
            raise InvalidRequest(f"{path}: tool.gpulayer.{key} must be true or false", hint=hint)
    for key in _LISTS:
        texts = table.get(key, [])
        if not isinstance(texts, list) or not all(isinstance(each, str) for each in texts):
            raise InvalidRequest(f"{path}: tool.gpulayer.{key} must be a list of strings", hint=hint)
    if table.get(_TORCHRUN) not in (None, *get_args(TorchrunVariables)):
        message = f'{path}: tool.gpulayer.{_TORCHRUN} must be "all" or "pet"'
        raise InvalidRequest(message, hint=f'write {_TORCHRUN} = "pet" to do without MASTER_ADDR and NNODES')
    # An empty pattern matches nothing.
    outputs = filter(None, table.get("outputs", ()))
    try:
        sharing = sharing_of(os.path.dirname(path), table.get("links", ()), outputs)
    except InvalidRequest as error:
        raise InvalidRequest(f"{path}: {error.message}", hint=error.hint) from None
    has_snapshot = bool(table.get("snapshot", table.get("private")))
    return Settings(has_snapshot, sharing, table.get(_TORCHRUN), path, "outputs" in table, table.get("private", False))
