"""The responses that explain placement: `job explain`, a dry run and what fits."""

from typing import Annotated, NotRequired, TypedDict

from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.wire.api.jobs import HeldDevice, JobState, Named, ReasonJson
from gpulayer.wire.api.outlook import OutlookJson
from gpulayer.wire.api.schema import Count, doc


class NodeRefusal(TypedDict):
    node: str
    code: str
    text: str


class PastPlacement(TypedDict):
    index: Count
    node: str | None
    devices: list[HeldDevice]
    refusals: list[NodeRefusal]


class DryRunJson(TypedDict):
    fits: bool
    replicas: list[PastPlacement]
    summary: str
    warning: ReasonJson | None
    outlook: Annotated[OutlookJson | None, doc("When it would start; null if it fits now.")]


class HistoryStep(TypedDict):
    ago_seconds: float
    text: str


class Alternative(TypedDict):
    node: str
    price: float


class NodeChoice(TypedDict):
    price: Annotated[float, doc("The placement score: its cost to other jobs, in GPUs. Lower is better.")]
    text: str
    next_best: list[Alternative]
    among: NotRequired[Annotated[str, doc("The hosts that it tried first, if teams own some.")]]


class ExplainedReplica(PastPlacement):
    state: ReplicaState
    reason: ReasonJson | None
    why: list[str]
    history: list[HistoryStep]
    choice: Annotated[NodeChoice | None, doc("The scores at the time of placement.")]
    then: Annotated[
        list[NodeRefusal] | None, doc("With `then`: the refusals at that time, unless the log was compacted.")
    ]


class ExplanationJson(Named):
    state: JobState
    reason: ReasonJson | None
    outlook: Annotated[OutlookJson | None, doc("As in the job's status.")]
    replicas: list[ExplainedReplica]
    omitted_replicas: NotRequired[Annotated[Count, doc("How many further ones a large job has. Ask for JOB.INDEX.")]]


class NodeRoom(TypedDict):
    node: str
    replicas: Count
    refusal: Annotated[NodeRefusal | None, doc("Why no replica could start on the node.")]


class FitsJson(TypedDict):
    replicas: Annotated[Count, doc("How many replicas could start now, up to the most that one job can have.")]
    nodes: list[NodeRoom]
