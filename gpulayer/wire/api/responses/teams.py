"""The responses about teams."""

from typing import Annotated, Literal, TypedDict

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


class TeamWorkJson(TypedDict):
    kind: Literal["batch", "service", "schedule"]
    id: Annotated[str, doc("A job's id, or OWNER/NAME for a schedule.")]
    name: str
    owner: str
    nodes: Annotated[list[str], doc("The hosts on which it stays.")]


class TeamChangeJson(TypedDict):
    team: Annotated[TeamJson, doc("The team after the change. A removed team has empty lists.")]
    joined: list[str]
    left: list[str]
    gained_nodes: Annotated[dict[str, str | None], doc("Its new hosts, each with its earlier team or null.")]
    released_nodes: Annotated[list[str], doc("Its hosts that have become common.")]
    staying: Annotated[list[TeamWorkJson], doc("Up to 1000 jobs on hosts that have just closed to their owners.")]
    stranded: Annotated[list[TeamWorkJson], doc("Up to 1000 jobs and schedules that are left without a host.")]
    limit_commands: Annotated[list[str], doc("The commands that give the newcomers their teammates' limits.")]
    notes: Annotated[list[str], doc("All but `joined` and `left` as sentences, with further warnings.")]
