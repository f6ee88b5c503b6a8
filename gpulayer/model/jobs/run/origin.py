"""The origin of a job from `gpulayer run`: the shell whose directory, variables and standard streams it has.

The replicated state has only the types of this module. The variables are in private files on the nodes, under the
origin's id (runtime/storage/origin_store.py).
"""

from typing import Literal

from msgspec import Struct

from gpulayer.model.jobs.run.code import Code

# The code of a refused rerun, which the client then repeats with an origin of its own.
NEEDS_ORIGIN = "needs_origin"
# In base64, they still fit in the body of a request.
VARIABLES_BYTES_MAX = 512 * 1024
# Followed by a random id. A node that finds this file sees the very directory in which the client has created it.
MARKER_PREFIX = ".gpulayer-run-"

InputKind = Literal["none", "pipe", "terminal"]
OutputKind = Literal["pipe", "terminal"]
ErrorKind = Literal["pipe", "terminal", "stdout"]


class StandardStreams(Struct, frozen=True, kw_only=True):
    """What the standard streams of an attached client are. A file counts as a pipe."""

    stdin: InputKind
    stdout: OutputKind
    stderr: ErrorKind
    rows: int
    columns: int


class Origin(Struct, frozen=True, kw_only=True):
    id: str
    nodes: tuple[str, ...]
    """The sorted names of the nodes that have the directory, the program, the account and the variables."""
    checkpoint: str | None = None
    """Where the job saves. It is not `JobSpec.checkpoint`, so nothing copies these files or sets them aside."""
    streams: StandardStreams | None = None
    """None if the output goes only to the log."""
    code: Code | None = None
    named_snapshots: tuple[str, ...] = ()
    """The tags of the other snapshots that its variables or its command lead to (snapshot_names.py)."""
