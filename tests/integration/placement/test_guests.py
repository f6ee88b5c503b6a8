"""Guests on the hosts of two teams, with real daemons. vision owns n1, speech owns n2, and n3 is common."""

import json
import shlex
import sys
from contextlib import closing

import pytest

import gpulayer as gl
from tests.integration.conftest import ONE_GPU, cancel_live_jobs
from tests.integration.counting import wait_line
from tests.integration.local_cluster import SLEEP, Hosts
from tests.integration.running import Project
from tests.integration.team import Colleague

RUN = shlex.join([sys.executable, "-m", "gpulayer", "run"])
# Each step depends on all earlier ones. It saves only when it is stopped, and waits for that at the steps in $HOLD.
TRAINING = """
step=0 value=1
test -e ckpt/state && read step value < ckpt/state
trap 'echo $step $value > ckpt/state; exit 0' TERM
while test $step -lt 30; do
    step=$((step + 1)) value=$(((value * 31 + step) % 1000003))
    case " $HOLD " in *" $step "*) echo "holding at $step on $GPULAYER_NODE"; while :; do sleep 0.05; done; esac
done
echo "result $value"
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("guests"), 3, config=ONE_GPU)
    try:
        yield made.start()
    finally:
        made.end()


@pytest.fixture
def daemon(hosts):
    hosts[1].call("POST", "/v1/teams/vision", {"members": ["ann"], "nodes": ["n1"]})
    hosts[1].call("POST", "/v1/teams/speech", {"members": ["sam"], "nodes": ["n2"]})
    yield hosts[1]
    cancel_live_jobs(hosts[1])


@pytest.fixture
def project(daemon, tmp_path):
    with closing(Project(daemon, tmp_path / "project")) as made:
        yield made


def submit(daemon, owner, command, **options):
    return Colleague(daemon, owner, "submit").client.submit_document(gl.batch(command, gpus=1, **options))["id"]


def test_a_guest_is_stopped_by_two_teams_and_finishes_on_a_third_host_with_the_same_result(daemon):
    training = ["sh", "-c", TRAINING]
    undisturbed = wait_line(daemon, submit(daemon, "bob", training), "result")
    common = submit(daemon, "eve", SLEEP)
    earlier = submit(daemon, "sam", SLEEP)
    daemon.wait_ready(common)
    daemon.wait_ready(earlier)
    options = {"preemptible": True, "priority": 90, "retries": 0, "checkpoint": "ckpt", "env": {"HOLD": "10 20"}}
    guest = submit(daemon, "bob", training, name="guest", **options)
    assert wait_line(daemon, guest, "holding at 10") == "holding at 10 on n1"

    daemon.wait_ready(submit(daemon, "ann", SLEEP, name="detector", priority=0))
    assert "detector of ann, whose team vision owns n1" in daemon.cli("job", "status", guest).stdout
    daemon.cancel(earlier)
    assert wait_line(daemon, guest, "holding at 20") == "holding at 20 on n2"

    daemon.wait_ready(submit(daemon, "sam", SLEEP, name="recognizer", priority=0))
    assert "recognizer of sam, whose team speech owns n2" in daemon.cli("job", "status", guest).stdout
    daemon.cancel(common)
    assert daemon.wait_ended(guest)["state"] == "succeeded"
    assert wait_line(daemon, guest, "result") == undisturbed
    assert (daemon.replica(guest)["node"], daemon.replica(guest)["attempt"]) == ("n3", 3)


def test_an_inner_run_borrows_its_parents_gpu_instead_of_waiting_for_a_teams(project):
    assert project.run("--name", "outer", "sh", "-c", f"{RUN} printenv GPULAYER_JOB_NAME")[:2] == (0, b"outer\n")


@pytest.mark.full
def test_a_run_without_a_host_is_told_why_and_the_advice_works(daemon, project):
    daemon.call("POST", "/v1/teams/speech", {"nodes": ["n2", "n3"]})
    code, _, errors = project.run("--wait", "1s", "true")
    assert code == 124
    assert "owned by the team vision" in errors
    assert "add --preemptible" in errors
    code, _, errors = project.run("--preemptible", "true")
    assert code == 0
    assert "only jobs with --priority" not in errors


def test_an_earlier_service_gets_no_gpu_by_an_update_and_the_advice_makes_it_a_guest(daemon):
    board = daemon.submit(SLEEP, name="board", node="n3", port=False)
    pid = daemon.wait_replica(board, lambda each: each["pid"])["pid"]
    given = daemon.cli("team", "set", "vision", "--nodes", "n1,n3")
    assert "may stay there at their present size: board" in given.stderr

    grown = daemon.cli("job", "update", "board", "--gpus", "1", "--detach")
    assert "add --preemptible" in grown.stderr
    daemon.wait_ended(submit(daemon, "ann", ["true"], node="n3"))
    assert daemon.replica(board)["pid"] == pid

    assert daemon.cli("job", "update", "board", "--preemptible", "--min-healthy", "0s").returncode == 0
    assert daemon.replica(board)["guest_of"] == "vision"
    assert daemon.wait_ended(submit(daemon, "ann", ["true"], node="n3"))["state"] == "succeeded"


def test_the_stuck_job_is_the_one_to_cancel_and_a_team_is_an_owner(daemon):
    options = "--detach", "--node", "n1", "--", *SLEEP
    assert "add --preemptible" in daemon.cli("submit", *options).stderr
    assert "gpulayer job cancel sleep\n" in daemon.cli("submit", "--preemptible", *options).stderr

    own = submit(daemon, "ann", SLEEP)
    listed = daemon.cli("job", "list", "--owner", "team:vision", "--json")
    assert [each["id"] for each in json.loads(listed.stdout)] == [own]
    assert "team 'nlp' not found" in daemon.cli("job", "list", "--owner", "team:nlp").stderr
    assert daemon.cli("job", "cancel", "--owner", "team:vision", "--wait", "30s").returncode == 0
    assert sorted(each["name"] for each in daemon.client().jobs()) == ["sleep", "sleep-2"]


def test_a_schedule_without_a_host_is_told_why(daemon):
    daemon.call("POST", "/v1/teams/speech", {"nodes": ["n2", "n3"]})
    made = daemon.cli("submit", "--name", "yearly", "--cron", "0 0 1 6 *", "--gpus", "1", "--", "true")
    assert made.returncode == 0
    assert "add --preemptible" in made.stderr
    assert daemon.cli("schedule", "remove", "yearly").returncode == 0


@pytest.mark.full
def test_an_admin_in_no_team_tests_every_host(daemon):
    found = daemon.cli("doctor", "--gpus", "--all", "--no-containers")
    assert "not tested" not in found.stdout, found.stdout
    assert all(f"n{number}" in found.stdout for number in (1, 2, 3))


@pytest.mark.full
def test_resources_and_explain_tell_the_hosts_apart(daemon):
    fits = ("resources", "list", "--fits", "--gpus", "1")
    assert daemon.cli(*fits).stdout.startswith("1 replica could start")
    assert daemon.cli(*fits, "--preemptible").stdout.startswith("3 replicas could start")
    assert "owned by the team speech" in daemon.cli("resources", "list").stdout
    job = submit(daemon, "ann", SLEEP)
    daemon.wait_ready(job)
    assert "no other node fitted among its teams' hosts" in daemon.cli("job", "explain", job).stdout
