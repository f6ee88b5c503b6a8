"""The responses that say where a service is reached."""

from typing import Annotated, NotRequired, TypedDict

from gpulayer.wire.api.jobs import Named, OpenPort
from gpulayer.wire.api.schema import Count, doc


class ReadyEndpoint(TypedDict):
    endpoint: Annotated[str, doc("address:port")]
    replica: Count
    node: str
    verified: bool
    age_seconds: float
    closed: NotRequired[Annotated[bool, doc("Other machines reach it only through the gateway.")]]
    gpu_percent: NotRequired[Annotated[Count, doc("The utilization of its GPUs, if the service balances on it.")]]


class NodeUrl(TypedDict):
    node: str
    url: str
    tcp: str | None


class UrlJson(Named):
    replica: Count | None
    url: Annotated[str, doc("On the responding node if its gateway listens. tcp://host:port if only TCP is exposed.")]
    public: Annotated[bool, doc("HTTP requests need no key.")]
    models: list[str]
    base_url: Annotated[str | None, doc("For OpenAI clients; null if the service has no model.")]
    tcp: Annotated[str | None, doc("host:port of the TCP relay; null without expose_port.")]
    nodes: Annotated[list[NodeUrl], doc("The addresses on every node whose gateway listens.")]
    open_port: NotRequired[OpenPort]


class TargetGroup(TypedDict):
    targets: Annotated[list[str], doc("One address:port.")]
    labels: dict[str, str]
