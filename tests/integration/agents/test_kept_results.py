"""Under --max-kept, what a person keeps comes before what her agent keeps."""

import pytest

import gpulayer as gl
from tests.integration.small_disks import result


@pytest.fixture
def person(daemon):
    assert daemon.cli("policy", "set", "--max-kept", "10MiB").returncode == 0
    return daemon.client()


@pytest.fixture
def agent(daemon, person):
    return gl.connect(f"unix://{daemon.socket}", token=person.create_token("agent", lasts_seconds=3600)["token"])


def test_her_agents_keeps_never_stop_her_own_and_nothing_is_released(person, agent):
    trial, other = (result(agent, name, 6) for name in ("trial", "other"))
    trial.keep()
    with pytest.raises(gl.Refused, match="too large to keep"):
        other.keep()
    result(person, "train", 6).keep()
    assert trial.status()["results"]["kept"]
