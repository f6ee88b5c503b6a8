"""The requests and responses with which `gpulayer run` finds its nodes, and gives them its shell's variables."""

from typing import Annotated, ClassVar, Literal, NotRequired, TypeAlias, TypedDict

from msgspec import Meta, Struct, convert

from gpulayer.model.jobs.limits import NODE_NAMES_MAX, PATH_BYTES_MAX
from gpulayer.model.jobs.names.name_lists import NODE_NAME_PATTERN
from gpulayer.model.jobs.run.code import FINGERPRINTS_BYTES_MAX, LEFT_OUT_CHARS_MAX, LEFT_OUT_NAMES_MAX, Basis, Code
from gpulayer.model.jobs.run.origin import (
    MARKER_PREFIX,
    VARIABLES_BYTES_MAX,
    ErrorKind,
    InputKind,
    Origin,
    OutputKind,
    StandardStreams,
)
from gpulayer.model.jobs.run.snapshot_names import TAG_PATTERN, TAGS_MAX
from gpulayer.model.redaction import WithSecrets
from gpulayer.wire.api.schema import doc

_Id: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
_Digest: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]
_Word: TypeAlias = Annotated[str, Meta(pattern="^[!-~]{1,64}$")]
_Path: TypeAlias = Annotated[str, Meta(max_length=PATH_BYTES_MAX, pattern="^/[^\\x00]*$")]
_Size: TypeAlias = Annotated[int, Meta(ge=0, le=65535)]
_Uid: TypeAlias = Annotated[int, Meta(ge=0, le=2**32 - 1)]
_Nodes: TypeAlias = Annotated[
    tuple[Annotated[str, Meta(pattern=f"^{NODE_NAME_PATTERN}$")], ...], Meta(min_length=1, max_length=NODE_NAMES_MAX)
]
Lack: TypeAlias = Literal["account", "directory", "program", "response"]


class SurveyBody(Struct, frozen=True, kw_only=True):
    directory: _Path
    programs: Annotated[
        tuple[_Path, ...], Meta(min_length=0, max_length=8), doc("The files that another host must be able to execute.")
    ] = ()
    uid: Annotated[_Uid, doc("The client's. It never chooses the account; a node only compares it.")]
    boot_id: Annotated[_Word, doc("Of the client's kernel.")]
    machine: Annotated[_Word, doc("The client's architecture, such as x86_64.")]
    inode: Annotated[_Word, doc("DEVICE:INODE of the directory on the client's host.")]
    marker: Annotated[
        _Id | None,
        doc(f"The directory has a file named {MARKER_PREFIX}MARKER. Without it, only the receiving node is asked."),
    ] = None


class SurveyedNode(TypedDict):
    node: str
    is_same_host: Annotated[bool, doc("It runs on the client's host.")]
    has_gpus: bool
    lacks: Annotated[Lack | None, doc("null if it can run the job.")]
    reason: str
    cluster: NotRequired[Annotated[str, doc("The id of its cluster.")]]
    holds_on_changes: NotRequired[Annotated[bool, doc("Always true. A client of the previous release reads it.")]]


class SurveyedJson(TypedDict):
    nodes: list[SurveyedNode]
    is_complete: Annotated[bool, doc("false if a survey with a marker may find more nodes.")]


class VariablesBody(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("variables",)

    nodes: _Nodes
    uid: _Uid
    boot_id: _Word
    variables: Annotated[
        str,
        Meta(max_length=VARIABLES_BYTES_MAX * 4 // 3 + 4),
        doc("Base64 of NAME=VALUE entries, separated by NUL bytes."),
    ]
    umask: Annotated[int, Meta(ge=0, le=0o777)]
    open_files: Annotated[Annotated[int, Meta(ge=0, le=2**31 - 1)], doc("The soft limit.")]
    fingerprints: Annotated[
        str,
        Meta(max_length=FINGERPRINTS_BYTES_MAX * 4 // 3 + 4),
        doc("Base64 of FINGERPRINT=PATH entries, separated by NUL bytes. A node compares them before the start."),
    ] = ""


class StoredOriginJson(TypedDict):
    id: str
    nodes: Annotated[list[str], doc("Those that have stored the variables.")]


class StreamsBody(Struct, frozen=True, kw_only=True):
    stdin: InputKind
    stdout: OutputKind
    stderr: ErrorKind
    rows: _Size
    columns: _Size


class SnapshotBody(Struct, frozen=True, kw_only=True):
    directory: Annotated[_Path, doc("A copy of the project. The job's `workdir` is in it.")]
    has_environment: Annotated[bool, doc("It shares the project's virtual environment.")] = False
    is_private: Annotated[bool, doc("It shares only the links that its project has declared.")] = False
    has_task_directories: Annotated[bool, doc("Each task works in a copy of it, which the node makes.")] = False
    left_out: Annotated[
        tuple[Annotated[str, Meta(max_length=LEFT_OUT_CHARS_MAX)], ...],
        Meta(min_length=0, max_length=LEFT_OUT_NAMES_MAX),
        doc("The first paths of the project that it lacks."),
    ] = ()
    left_out_count: Annotated[int, Meta(ge=0, le=2**31 - 1)] = 0


class CodeBody(Struct, frozen=True, kw_only=True):
    basis: Basis
    project: _Path
    commit: Annotated[str, Meta(pattern="^[0-9a-f]{40}([0-9a-f]{24})?$")] | None = None
    changes: _Digest | None = None
    program: _Path | None = None
    snapshot: SnapshotBody | None = None
    variables: Annotated[
        Annotated[str, Meta(pattern="^[0-9a-f]{32}$")] | None,
        doc("A keyed digest of the shell's variables. Arrays that differ in it are not collected together."),
    ] = None
    guard: Annotated[_Digest | None, doc("A digest of the `fingerprints`. With it, changed code holds the job.")] = None
    sources: Annotated[_Digest | None, doc("A digest of the programs and settings that the commit lacks.")] = None
    holds_on_overwrite: Annotated[bool, doc("Hold a sweep when two tasks have written the same weights.")] = False

    def code(self) -> Code:
        return convert(self, Code, from_attributes=True)


class OriginBody(Struct, frozen=True, kw_only=True):
    id: _Id
    nodes: _Nodes
    streams: Annotated[StreamsBody | None, doc("The standard streams of the client that will attach.")] = None
    code: Annotated[CodeBody | None, doc("The code that the job should run.")] = None
    named_snapshots: Annotated[
        tuple[Annotated[str, Meta(pattern=f"^{TAG_PATTERN}$")], ...],
        Meta(min_length=0, max_length=TAGS_MAX),
        doc("The ends of the names of other snapshots that the job reads. A prune leaves them while the job is live."),
    ] = ()

    def origin(self, checkpoint: str | None) -> Origin:
        streams = None if self.streams is None else convert(self.streams, StandardStreams, from_attributes=True)
        code = None if self.code is None else self.code.code()
        nodes = tuple(sorted(set(self.nodes)))
        return Origin(
            id=self.id,
            nodes=nodes,
            checkpoint=checkpoint,
            streams=streams,
            code=code,
            named_snapshots=self.named_snapshots,
        )
