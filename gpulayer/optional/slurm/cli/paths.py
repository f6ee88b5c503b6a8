"""Point out the files that a script uses and its job will not have. Pure."""

import posixpath
from collections.abc import Iterator, Sequence
from typing import Protocol

from gpulayer.optional.slurm.cli.calls import Call, in_workdir

_PATHS_MAX = 2000
_NOTES_MAX = 10
# These need nothing to exist. srun's command is a call of its own.
_NOT_READING = frozenset(("echo", "printf", "mkdir", "rm", "touch", "tee", "srun", "module", "trap"))
_INSTEAD_OF_ENVIRONMENT = "create it on the node with --setup, or add --chdir . if the nodes share this directory"


class Files(Protocol):
    """The job's working directory, as the submitting host has it."""

    def read(self, path: str) -> str | None:
        """Return the text of a script that the job will have."""

    def exists(self, path: str) -> bool: ...

    def is_environment(self, path: str) -> bool: ...

    def left_out(self, path: str) -> str | None:
        """Return the outermost part of an existing path that the job will not have."""


def notes_on_paths(calls: Sequence[Call], files: Files, *, has_setup: bool) -> list[str]:
    """Return one note for each missing part of the directory. A setup command may create an environment."""
    notes: dict[str, str] = {}
    for path, call in _first_uses(calls).items():
        environment = path.removesuffix("/bin/activate") if path.endswith("/bin/activate") else None
        part = files.left_out(path) if files.exists(path) else environment
        if part is None or part in notes:
            continue
        if environment or files.is_environment(part):
            if not has_setup:
                state = "is not shipped" if files.exists(path) else "does not exist here"
                notes[part] = (
                    f"{call.where}: the environment {environment or part} {state}, so the job may run another Python; "
                    + _INSTEAD_OF_ENVIRONMENT
                )
        elif part.startswith(".."):
            notes[part] = (
                f"{call.where}: {path} is outside the directory that is shipped; "
                "submit from a directory that contains it, or add --chdir . if the nodes share this file system"
            )
        else:
            notes[part] = (
                f"{call.where}: {path} is not shipped, because the bundle excludes {part}; add !{part} to "
                ".gpulayerignore, or for a data set use --weights or --volume"
            )
    return list(notes.values())[:_NOTES_MAX]


def _first_uses(calls: Sequence[Call]) -> dict[str, Call]:
    """Return the paths that the script names, except those in what it has created before."""
    uses: dict[str, Call] = {}
    created: set[str] = set()
    for call in calls:
        created.update(filter(None, (in_workdir(call.path(word)) for word in _created_by(call))))
        for word in _named_by(call) if call.setting.is_used else ():
            path = in_workdir(call.path(word))
            if path is None or path in (".", "..") or not path.isprintable() or len(uses) >= _PATHS_MAX:
                continue
            if not {path, path.removesuffix("/bin/activate"), posixpath.dirname(path)} & created:
                uses.setdefault(path, call)
    return uses


def _created_by(call: Call) -> Iterator[str]:
    yield from call.outputs
    if call.program in ("mkdir", "virtualenv") or "venv" in call.words[1:3]:
        yield from call.words[1:]
    if call.program == "uv":
        yield ".venv"


def _named_by(call: Call) -> Iterator[str]:
    if call.program == "export":
        yield from (part for value in call.assigned.values() for part in value.split(":") if "/" in part)
    elif call.program not in _NOT_READING:
        yield from (word for word in call.words[:1] if "/" in word)
        for word in call.words[1:]:
            path = word.rpartition("=")[2]
            yield posixpath.dirname(path.partition("*")[0]) if "*" in path else path
