"""The frames of a session: a request whose body and response stream at the same time, as for `job exec`.

The request body begins with one line of JSON. After status 200, both directions carry frames of a kind (1 byte), a
length (4 bytes, big-endian) and a payload. The client closes the connection when it has received END.

The client may have WINDOW_BYTES of frames unacknowledged. A node can therefore always read its input, and notices a
disconnect or a resize even if the command does not read.
"""

import json
import struct
from enum import IntEnum
from typing import Any, NamedTuple, NotRequired, TypedDict

from gpulayer.model.errors import InvalidRequest

MEDIA_TYPE = "application/vnd.gpulayer.session"
RESUME_HEADER = "gpulayer-resume"
"""In a request, any text that identifies the client's side of a copy. In the response, the attempt, or for a collection
the job. If both have it, the receiver of the copy begins with HELD frames."""
PAYLOAD_BYTES_MAX = 256 * 1024
WINDOW_BYTES = 4 * 2**20
HEARTBEAT_SECONDS = 5.0
_HEADER = struct.Struct(">BI")


class Kind(IntEnum):
    DATA = 0
    """Standard input or output, a file's content, or the bytes of a connection."""
    STDERR = 1
    EOF = 2
    """No more DATA or ENTRY follows in this direction."""
    ENTRY = 3
    """JSON: the next file, directory or link of a copy, or a path that it skips."""
    RESIZE = 4
    """JSON: the terminal's `rows` and `columns`. It is not counted in the window."""
    ACK = 5
    """JSON: `bytes` more have been consumed. With 0, it is a heartbeat."""
    END = 6
    """JSON: the result, or an `error` with its `status`."""
    PLAN = 7
    """JSON: the size of a collection (files/transfers/collection.py)."""
    TASK = 8
    """JSON: the task whose tree follows, or the `tasks` that have a `problem`."""
    HELD = 9
    """Compressed JSON: the files that the receiver has from an interrupted copy (files/transfers/resume_frames.py)."""
    PACKED = 10
    """Compressed ENTRY frames, only for a receiver that holds files."""


_KINDS = tuple(Kind)


class Frame(NamedTuple):
    kind: Kind
    payload: bytes = b""

    @classmethod
    def of(cls, kind: Kind, document: dict[str, Any]) -> Frame:
        return cls(kind, json.dumps(document).encode())

    @property
    def size(self) -> int:
        return _HEADER.size + len(self.payload)

    def encoded(self) -> bytes:
        return _HEADER.pack(self.kind, len(self.payload)) + self.payload

    def fields(self, **types: type) -> list[Any]:
        """Return the named fields of a JSON payload. Raises InvalidRequest unless each has its type."""
        try:
            document = json.loads(self.payload)
            values = [document[name] for name in types]
        except ValueError, LookupError, TypeError, RecursionError:
            values = []
        if [type(value) for value in values] != list(types.values()):
            raise malformed(f"a frame of kind {self.kind.name} needs {', '.join(types)}")
        return values


class Copied(TypedDict):
    """The result of a copy."""

    files: int
    bytes: int
    skipped: list[str]
    """The first paths that were excluded, were virtual environments or had vanished."""
    warnings: NotRequired[list[str]]
    """Present if files have changed since their job has ended, or have replaced links."""


class LeftOut(TypedDict):
    """A path that a save lacks."""

    path: str
    reason: str


class SavedDirectory(TypedDict):
    """The result of saving a replica's directory."""

    replica: int
    node: str
    files: int
    bytes: int
    paused_seconds: float | None
    """None if the replica was not running."""
    left_out: list[LeftOut]


class LoadedDirectory(TypedDict):
    """The result of a load. The replica is then about to start with the files."""

    id: str
    name: str
    replica: int
    previous_attempt: int | None
    """The attempt whose directory the replica leaves behind."""
    node: str
    files: int
    bytes: int
    left_out: list[LeftOut]
    """What was not taken from an ended job's directory."""


class CopyProgress(TypedDict):
    """How far a copy has come."""

    done_bytes: int
    total_bytes: int
    """0 while it is unknown, and an estimate for a collection."""
    text: str
    """The share, the rate and the time left, for display."""


class MissingTasks(TypedDict):
    """Tasks that a collection lacks for the same reason."""

    tasks: str
    """Such as 3,10-12."""
    reason: str


class Collected(TypedDict):
    """The result of collecting a path from every task."""

    tasks: int
    copied: int
    present: int
    """The tasks that an earlier call has copied."""
    files: int
    bytes: int
    jobs: dict[str, str]
    """By the id of each run: the tasks whose result it has, cut after 200 characters."""
    missing: list[MissingTasks]
    skipped: list[str]
    """The first 100 paths that were left out, such as `3/out/link`."""
    warnings: NotRequired[list[str]]
    """Present if files have changed since their job has ended."""


def warning_in(eof: Frame) -> str:
    """Return the warning at the end of a tree (files/jobs/changed_results.py), or an empty text."""
    return eof.fields(warning=str)[0] if eof.payload else ""


def task_frame(
    tasks: str, *, job: str = "", problem: str = "", code: str = "", attempt: str = "", is_cut: bool = False
) -> Frame:
    return Frame.of(
        Kind.TASK,
        {"tasks": tasks, "job": job, "problem": problem, "code": code, "attempt": attempt, "interrupted": is_cut},
    )


class FrameReader:
    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> list[Frame]:
        """Return the frames that are now complete. Raises InvalidRequest."""
        frames = []
        at = 0
        self._buffer += data
        with memoryview(self._buffer) as buffer:
            while len(buffer) >= (start := at + _HEADER.size):
                kind, length = _HEADER.unpack_from(buffer, at)
                if kind >= len(_KINDS) or length > PAYLOAD_BYTES_MAX:
                    raise malformed(f"a frame has kind {kind} and {length} bytes")
                if len(buffer) < start + length:
                    break
                at = start + length
                frames.append(Frame(_KINDS[kind], bytes(buffer[start:at])))
        del self._buffer[:at]
        return frames


def malformed(problem: str) -> InvalidRequest:
    return InvalidRequest(f"the session is malformed: {problem}", hint="see Sessions in docs/reference/http-api.md")
