"""The responses about the caller's notebook."""

from typing import Annotated, NotRequired, TypedDict

from gpulayer.wire.api.schema import Positive, Utc, doc


class EarlierNotebookJson(TypedDict):
    id: str
    ended_at_utc: Utc


class NotebookMoveJson(TypedDict):
    node: Annotated[str, doc("Pass it to POST /v1/jobs/{job}/move.")]
    text: Annotated[str, doc("What would move, and what would stay behind.")]


class NotebookJson(TypedDict):
    name: Annotated[str, doc("The name that its job has, or will have.")]
    id: Annotated[str | None, doc("Its job; null if the caller has no notebook.")]
    revision: Positive | None
    gpus: float
    gpu_model: list[str]
    earlier: Annotated[EarlierNotebookJson | None, doc("An ended notebook of the caller, whose files can be loaded.")]
    notes: list[str]
    barred_nodes: NotRequired[
        Annotated[list[str], doc("Other teams' hosts, on which it cannot start. Absent if none.")]
    ]
    move: NotRequired[Annotated[NotebookMoveJson | None, doc("Set while it waits for its node, and fits on another.")]]


class NotebookLinkJson(NotebookJson):
    link: Annotated[str, doc("Signs a browser in to the notebook. Treat it like a password.")]
    key_id: NotRequired[Annotated[str, doc("Revoking this key ends the link.")]]
    expires_at_utc: Utc
