"""Ask the cluster which hosts belong to other teams, for the commands that size a job or give advice themselves."""

from contextlib import suppress

from gpulayer.client.requests import batch
from gpulayer.model.errors import GpulayerError
lazy from gpulayer.client.sync import Client


def other_teams_hosts(client: Client) -> set[str]:
    """Return the hosts that take only preemptible jobs of the caller."""
    with suppress(GpulayerError):  # a job's own socket may not ask, and the submit reports any other error
        if any(node["team"] for node in client.nodes()):
            refusals = (node["refusal"] for node in client.fits(batch(["true"]))["nodes"])
            return {each["node"] for each in refusals if each and each["code"] == "owned_by_team"}
    return set()
