"""A request that an older daemon or leader cannot serve names that node, and the release that is needed."""

import pytest
import trio

import gpulayer as gl
from gpulayer.client.request_history import HISTORY
from tests.compat.release import COMMITS, LATEST, LEVELS, upgrade
from tests.house.request_history import accepted_by, recorded
from tests.integration.daemon import GPULAYER, wait_for
from tests.suite import gate_runs_only

# The latest release that lacks the requests below.
OLD = "0.3.0"
VERSIONS = gate_runs_only(["0.1.0", "0.2.0", OLD], OLD)


def refusal(call):
    with pytest.raises(gl.GpulayerError) as refused:
        call()
    return refused.value


@pytest.mark.parametrize("version", gate_runs_only(COMMITS, LATEST))
def test_the_history_has_every_request_that_a_release_accepts(release, make_daemon):
    daemon = release.start(make_daemon())
    until_then = [each for each in COMMITS if LEVELS[each] <= LEVELS[release.version]]
    known = [line for line in HISTORY.strip().splitlines() if line.split()[0] in until_then]
    for operation, words in accepted_by(daemon.call("GET", "/v1/openapi.json")).items():
        assert words <= recorded(known)[operation]


@pytest.mark.parametrize("version", VERSIONS)
def test_a_new_request_key_or_choice_names_the_old_daemon(release, make_daemon):
    daemon = release.start(make_daemon())
    daemon.command = list(GPULAYER)  # for the commands
    client, needs = daemon.client(), f"needs gpulayer 0.4.0 or later, but the node n1 runs {release.version}"

    async def people():
        await gl.aio.connect(data_dir=daemon.data_dir).people()

    for error in (refusal(client.people), refusal(lambda: trio.run(people))):
        assert (type(error), error.code, error.field, needs in error.message) == (gl.NotFound, "not_found", None, True)
    error = refusal(lambda: client.submit(gl.batch(["true"], singleton="one")))
    field = None if release.version == "0.1.0" else "singleton"
    assert (type(error), error.field, error.message) == (gl.InvalidRequest, field, f"the option singleton {needs}")
    assert "role=consumer " + needs in daemon.cli("token", "create", "--role", "consumer", "--user", "ann").stderr
    # What the daemon refuses for another reason keeps its own message.
    assert "needs gpulayer" not in daemon.cli("job", "status", "nope").stderr
    needed = "0.3.0 or later" in daemon.cli("schedule", "run", "nope").stderr
    assert needed == (LEVELS[release.version] < LEVELS["0.3.0"])
    if release.version == "0.1.0":
        daemon.submit(["sleep", "600"], name="web", port=False)
        (daemon.home / "site").mkdir()
        (daemon.home / "site" / "index.html").touch()
        for words in ("secret list", "job exec web -- true", "submit --bundle site -- ls"):
            assert "needs gpulayer 0.2.0 or later" in daemon.cli(*words.split()).stderr, words


@pytest.mark.full
@pytest.mark.production_timing
@pytest.mark.parametrize("version", [OLD])
def test_behind_a_current_node_the_old_leader_is_named(old_cluster):
    old = old_cluster.leader()
    new = upgrade(next(each for each in old_cluster.all if each is not old))
    wait_for(lambda: all(each["gpulayer_version"] for each in new.call("GET", "/v1/nodes")))
    leader = old_cluster.leader()
    assert f"0.4.0 or later, but the leader {leader.name} runs {OLD}" in new.cli("cluster", "people").stderr
    refused = new.cli("submit", "--singleton", "one", "--", "true").stderr
    assert (f"{leader.name} ({OLD})" in refused, "0.4.0 or later" in refused) == (True, True)
