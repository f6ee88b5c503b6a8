"""The responses about weights and served models."""

from typing import Any, TypedDict

from gpulayer.wire.api.jobs import ReasonJson


class WeightTransfer(TypedDict):
    node: str
    done_bytes: int
    total_bytes: int
    bytes_per_second: float
    seconds_left: float | None
    failure: ReasonJson | None


class WeightsJson(TypedDict):
    reference: str
    name: str
    size_bytes: int
    private: bool
    nodes: list[str]
    jobs: list[str]
    transfers: list[WeightTransfer]


class WeightListJson(TypedDict):
    weights: list[WeightsJson]


class PulledJson(TypedDict):
    reference: str
    nodes: list[str]


class RemovedWeightsJson(TypedDict):
    removed: list[str]
    unreachable: list[str]


class WeightUploadJson(TypedDict):
    reference: str
    key: str
    stored: bool
    offsets: dict[str, int]


class ModelPlanJson(TypedDict):
    model: str
    engine: str
    task: str
    explanation: list[str]
    notes: list[str]
    spec: dict[str, Any]
