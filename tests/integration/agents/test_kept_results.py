"""Under --max-kept, what a person keeps comes before what her agent keeps."""

import pytest

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.small_disks import MIB, events, result


@pytest.fixture
def person(daemon):
    assert daemon.cli("policy", "set", "--max-kept", "10MiB").returncode == 0
    return daemon.client()


@pytest.fixture
def agent(daemon, person):
    return gl.connect(f"unix://{daemon.socket}", token=person.create_token("agent", lasts_seconds=3600)["token"])


def released(daemon):
    return [each["job"] for each in wait_for(lambda: events(daemon, "results.over_limit"))]


def test_her_running_training_outlasts_the_trial_that_her_agent_keeps(daemon, person, agent, tmp_path):
    script = f"until test -e {tmp_path}/go; do sleep 0.05; done; head -c {6 * MIB} /dev/zero > model"
    training = person.submit(gl.batch(["sh", "-c", script], name="train"))
    training.keep()
    trial = result(agent, "trial", 6)
    trial.keep()
    (tmp_path / "go").touch()
    assert (released(daemon), training.status()["results"]["kept"]) == ([trial.id], True)


@pytest.mark.full
def test_a_trial_that_she_keeps_herself_counts_as_hers(daemon, person, agent):
    best, other = (result(agent, name, 4) for name in ("best", "other"))
    for trial in (other, best):
        trial.keep()
    person.job(best.id).keep()
    best.keep()
    result(person, "train", 4).keep()
    assert released(daemon) == [other.id]
    with pytest.raises(gl.Refused, match="too large to keep"):
        other.keep()
