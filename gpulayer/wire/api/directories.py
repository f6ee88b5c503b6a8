"""The JSON of a service's working directories, and of the files that stay on a node which leaves the cluster."""

from typing import Annotated, Literal, TypedDict

from gpulayer.core.views.directories import DirectoryView
from gpulayer.wire.api.schema import Count, Utc, doc


class DirectoryJson(TypedDict):
    replica: Count
    attempt: Annotated[Count, doc("The attempt that created it.")]
    node: str
    revision: Annotated[Count, doc("The revision that last ran in it.")]
    state: Annotated[
        Literal["current", "waiting", "lost", "unreported", "kept", "released"],
        doc(
            "current: an instance works in it. waiting: it is the replica's latest one, and no instance works in it. "
            "lost: its node is lost. unreported: its node has not searched it yet. kept: it has files, and stays. "
            "released: a retention period may delete it."
        ),
    ]
    workdir: Annotated[str | None, doc("Its --workdir. null in a sandbox, and for a user who does not own the job.")]
    bytes: Annotated[Count | None, doc("null unless its node has reported it as left behind.")]
    left_at_utc: Utc | None
    copy_command: Annotated[str, doc("Fetches its files.")]
    restore_command: Annotated[str | None, doc("Makes it the replica's directory again, if that is possible.")]


class JobDirectoryJson(DirectoryJson):
    job: Annotated[str, doc("The id of the service.")]
    name: str


class RestoredJson(TypedDict):
    id: str
    name: str
    replica: int
    previous_attempt: Annotated[int | None, doc("The attempt whose directory the replica leaves for this one.")]


class DiscardedJson(TypedDict):
    directory: DirectoryJson
    is_deleted: Annotated[bool, doc("False if its node deletes it later, because it is down or the files are read.")]


class StayingFilesJson(TypedDict):
    job: Annotated[str, doc("The id of the job that has written them.")]
    name: str
    reason: Annotated[str, doc("Why they are needed.")]
    path: Annotated[str, doc("Where they are: absolute, or within the node's data directory. It may have a `*`.")]


def directory_to_json(view: DirectoryView) -> DirectoryJson:
    return {
        "replica": view.replica,
        "attempt": view.attempt,
        "node": view.node,
        "revision": view.revision,
        "state": view.state,
        "workdir": view.workdir,
        "bytes": view.size_bytes,
        "left_at_utc": view.left_at_utc,
        "copy_command": view.copy_command,
        "restore_command": view.restore_command,
    }
