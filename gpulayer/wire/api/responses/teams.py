"""The responses about teams."""

from typing import Annotated, TypedDict

from gpulayer.wire.api.schema import Share, doc


class TeamGpusJson(TypedDict):
    total: Annotated[Share, doc("The GPUs of its hosts, also those that cannot be used now.")]
    in_use: Annotated[Share, doc("Held by members.")]
    lent: Annotated[Share, doc("Held by others.")]
    idle: Annotated[Share, doc("Usable, and neither held nor reserved.")]


class TeamJson(TypedDict):
    name: str
    members: list[str]
    nodes: list[str]
    absent_nodes: Annotated[list[str], doc("Those of `nodes` that have left the cluster, or have not joined it yet.")]
    gpus: TeamGpusJson


class TeamsJson(TypedDict):
    teams: list[TeamJson]
    common_nodes: Annotated[list[str], doc("The nodes that no team owns.")]


class TeamChangeJson(TypedDict):
    team: Annotated[TeamJson, doc("The team after the change. A removed team has empty lists.")]
    joined: list[str]
    left: list[str]
    notes: Annotated[list[str], doc("What else follows from the change, as sentences.")]
