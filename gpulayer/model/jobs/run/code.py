"""The code of a job from `gpulayer run`, as it was at the submit.

The replicated state has only these types. The fingerprints of single files are on the nodes, beside the variables.
"""

from typing import Literal

from msgspec import Struct

Basis = Literal["git", "files", "unknown"]
# In a project, this holds the snapshots. In a snapshot, it also holds gpulayer's own files.
OWN_DIRECTORY = ".gpulayer"
RUNS_DIRECTORY = f"{OWN_DIRECTORY}/runs"
# With 512 KiB of variables, the fingerprints still fit in the body of a request.
FINGERPRINTS_MAX = 1000
FINGERPRINTS_BYTES_MAX = 200 * 1024
LEFT_OUT_NAMES_MAX = 8
LEFT_OUT_CHARS_MAX = 200

_SOURCE_SUFFIXES = (
    *(".py", ".pyx", ".sh", ".bash", ".c", ".cc", ".cpp", ".h", ".hpp", ".cu", ".cuh", ".jl", ".r", ".lua", ".rs"),
    *(".go", ".js", ".ts", ".yaml", ".yml", ".toml", ".cfg", ".ini", ".gin", ".jsonnet"),
)


class Snapshot(Struct, frozen=True, kw_only=True):
    """A copy of a project, in which a job runs (files/snapshots/)."""

    directory: str
    has_environment: bool = False
    """The project has a virtual environment, which `uv run` must not point at the copy."""
    after: tuple[str, ...] = ()
    """The snapshots whose outputs the job gets when it starts. Later ones take precedence."""
    project_outputs_since_utc: float | None = None
    """It runs after a job that was submitted then, and that writes its outputs to the project itself."""
    is_private: bool = False
    """It shares only what its project has declared. In an old record, the links may have been guessed."""
    has_task_directories: bool = False
    """Each task works in a copy of it (snapshot_paths.py)."""
    after_each: tuple[str, ...] = ()
    """The private sweeps in `after` from which each task gets only the outputs of the task with its index."""
    shared_by_tasks: tuple[str, ...] = ()
    """Unused. Old logs have it."""
    left_out: tuple[str, ...] = ()
    """The first few paths of the project that it lacks. A directory ends with a slash."""
    left_out_count: int = 0


class Code(Struct, frozen=True, kw_only=True):
    basis: Basis
    """`files` is outside Git. `unknown` means that the record has failed, or has taken too long."""
    project: str
    commit: str | None = None
    changes: str | None = None
    """A digest of the uncommitted changes, or outside Git of the files that the command names. None without any."""
    program: str | None = None
    """None if a setup command or an earlier job has yet to build it."""
    snapshot: Snapshot | None = None
    variables: str | None = None
    """Equal for two sweeps with the same variables. It is a digest with a key that only the user's machine has."""
    guard: str | None = None
    """A digest of the fingerprints. While it is set, a change of the code holds the job (files/jobs/code_guard.py)."""
    sources: str | None = None
    """Without a snapshot: a digest of the programs and settings. No document or commit changes it."""
    holds_on_overwrite: bool = False
    """The remaining tasks are held when two have written the same weights."""

    @property
    def identity(self) -> tuple[object, ...]:
        """Equal for two jobs that were submitted with the same code."""
        return self.basis, self.project, self.commit, self.changes


def is_source(path: str) -> bool:
    """Return whether a name is that of code or of a configuration, rather than of data or of a result."""
    return path.lower().endswith(_SOURCE_SUFFIXES)


def changed_text(paths: list[str], shown_max: int = 8) -> str:
    """Name some files. A name is escaped unless it is printable."""
    names = [path if path.isprintable() else ascii(path) for path in paths[:shown_max]]
    more = f" and {len(paths) - shown_max} more" if len(paths) > shown_max else ""
    return ", ".join(names) + more
