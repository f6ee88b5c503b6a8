"""Ask the cluster which hosts belong to teams, for the commands that size a job or give advice themselves."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from gpulayer.client.requests import batch
from gpulayer.model.errors import GpulayerError

if TYPE_CHECKING:
    from gpulayer.client.sync import Client
    from gpulayer.wire.api.node_types import NodeJson


def has_team_hosts(nodes: Iterable[NodeJson]) -> bool:
    return any(node.get("team") for node in nodes)  # absent before 0.9.0


def other_teams_hosts(client: Client, nodes: Iterable[NodeJson]) -> set[str]:
    """Return the hosts that take only preemptible jobs of the caller."""
    if has_team_hosts(nodes):
        with suppress(GpulayerError):  # a job's own socket may not ask
            refusals = (node["refusal"] for node in client.fits(batch(["true"]))["nodes"])
            return {each["node"] for each in refusals if each and each["code"] == "owned_by_team"}
    return set()
