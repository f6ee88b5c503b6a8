"""The result of `job diff`. The client computes it, from the files of a snapshot."""

from typing import Annotated, TypedDict

from gpulayer.wire.api.schema import doc


class CodeDiffJson(TypedDict):
    project: Annotated[str, doc("The directory to which all paths are relative.")]
    commit: Annotated[str | None, doc("The job's commit.")]
    patch: Annotated[str, doc("For `git apply`. Bytes that are not UTF-8 appear as with `surrogateescape`.")]
    added: list[str]
    modified: list[str]
    deleted: list[str]
    not_included: Annotated[list[str], doc("What may differ too, such as a submodule, an ignored file or a link.")]
    lost: Annotated[list[str], doc("The files whose frozen content no longer exists. The patch lacks them.")]
    uncommitted: Annotated[list[str], doc("Against `.`: the files whose uncommitted work the patch would overwrite.")]
    has_moved_on: Annotated[bool, doc("Against the commit: the project's code is no longer that of the commit.")]
