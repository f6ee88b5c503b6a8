"""A person hands two real nodes to an agent. The agent's requests arrive at the node that is not the leader."""

import json
import shlex
import sys
import time

import anyio
import pytest

import gpulayer as gl
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.team import ENGINE, ENV, Colleague, ask
from tests.integration.traffic import gateway_port

pytestmark = pytest.mark.filterwarnings("ignore::gpulayer.JobWaits")
SLEEP = ["sleep", "600"]
SAVES = """trap 'sleep 0.3; echo {\\"saved\\": 1} > $GPULAYER_RESULT; exit 1' TERM; sleep 600 & wait"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2, config=ONE_GPU.replace('uuid = "GPU-a"', "count = 1"))
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture
def person(hosts):
    client = hosts[1].client()
    yield client
    for job in client.jobs():
        hosts[1].cancel(job["id"])


class Agent:
    def __init__(self, node, person, lasts_seconds=3600, **bounds):
        self.node = node
        self.made = person.create_token("agent", lasts_seconds=lasts_seconds, **bounds)
        self.client = gl.connect(f"unix://{node.socket}", token=self.made["token"])

    def cli(self, *arguments):
        return self.node.cli(*arguments, env={"GPULAYER_TOKEN": self.made["token"]})


def shell(client, script, **options):
    return client.submit(gl.batch(["sh", "-c", script], **options))


def output_of(job):
    assert job.wait()["state"] == "succeeded"
    return [line.text for line in job.logs() if line.kind == "output"]


def test_an_agents_clean_up_takes_only_its_own_jobs(hosts, person):
    agent, other = Agent(hosts[2], person), Agent(hosts[2], person)
    done = shell(person, "echo precious > out", name="done")
    pruned = shell(person, "echo precious > out", name="pruned")
    live = [client.submit(gl.batch(SLEEP, name="lr-1")) for client in (person, other.client, agent.client)]
    done.wait()
    pruned.wait()
    person.prune("pruned")
    person.schedule(gl.batch(["true"], name="nightly"), "@yearly")

    assert agent.cli("job", "cancel", "*", "--wait", "30s").returncode == 0
    assert agent.cli("job", "cancel", "--owner", person.whoami()["name"]).returncode == 0
    assert [each["id"] for each in agent.client.prune(free=True)] == [live[2].id]

    assert [job.status()["ended_at_utc"] for job in live[:2]] == [None, None]
    assert len(list(hosts[1].home.parent.glob("*/data/sandboxes/*/work/out"))) == 2
    assert not person.schedules()[0]["paused"]
    hers = agent.client.job(live[0].id)
    for forbidden in (hers.cancel, lambda: hers.exec(["true"]), lambda: agent.client.prune("done")):
        with pytest.raises(gl.PermissionDenied, match="agent's token"):
            forbidden()
    assert live[1].status()["agent"] == other.made["id"]


def test_a_name_means_the_callers_own_job_first(hosts, person):
    agent = Agent(hosts[2], person).client
    hers = shell(person, "echo hers > w", name="train")
    shell(agent, "echo its > w", name="train")
    evaluations = [shell(each, "cat $GPULAYER_INPUTS/train/w", after="train:w") for each in (person, agent)]
    assert list(map(output_of, evaluations)) == [["hers"], ["its"]]
    assert output_of(evaluations[0].rerun()) == ["hers"]
    with pytest.raises(gl.PermissionDenied):
        shell(agent, "true", after=f"{hers.id}:w")
    with pytest.raises(gl.PermissionDenied, match="its own jobs only"):
        shell(agent, "true", weights=f"{hers.id}:w")
    assert [each["id"] for each in person.prune("train", dry_run=True)] == [hers.id]


def test_a_person_deletes_her_agents_job_by_name_once_she_has_none_of_that_name(hosts, person):
    hers, its = (shell(each, "true", name="twice") for each in (person, Agent(hosts[2], person).client))
    hers.wait()
    its.wait()
    assert [each["id"] for each in person.prune("twice", free=True)] == [hers.id]
    assert [each["id"] for each in person.prune("twice", free=True)] == [its.id]


def test_a_handle_changes_neither_of_two_colleagues_jobs_by_their_name(hosts, person):
    for name in ("dora", "emil"):
        theirs = shell(Colleague(hosts[2], name, "submit").client, "true", name="theirs")
        theirs.wait()
    found = person.job("theirs")
    assert found.status()["id"] == theirs.id
    for change in (found.keep, found.rerun):
        with pytest.raises(gl.InvalidRequest, match="2 owners have a job named theirs"):
            change()
    assert person.job(theirs.id).keep()["id"] == theirs.id

    async def keep():
        async with gl.aio.connect(f"unix://{hosts[1].socket}") as client:
            await (await client.job("theirs")).keep()

    with pytest.raises(gl.InvalidRequest, match="2 owners"):
        anyio.run(keep)


def test_the_submit_of_a_job_that_keeps_a_gpu_idle_warns_and_an_agent_uses_that_gpu(hosts, person):
    hosts[1].wait_job(person.submit(gl.batch(SLEEP, name="long", gpus=1)).id, lambda job: job["state"] == "running")
    agent = Agent(hosts[2], person)
    warning = agent.cli("submit", "--detach", "--name", "big", "--gpus", "1", "--nodes", "2", "--", "true").stderr
    assert ("long has no time limit" in warning, "--after-any j-" in warning) == (True, True)
    hosts[1].wait_job("big", lambda job: job["outlook"]["reserved_since_utc"])

    small = agent.client.submit_document(gl.batch(["true"], gpus=1))
    assert (small["warning"], hosts[1].wait_ended(small["id"])["state"]) == (None, "succeeded")
    with pytest.warns(gl.JobWaits, match="reserved for big.*--preemptible"):
        person.submit(gl.batch(["true"], gpus=1))


def test_it_gets_only_the_named_secrets_and_no_more_rights_through_its_jobs(hosts, person):
    for name in ("WANDB", "CLOUD"):
        person.set_secret(name, f"value of {name}")
    agent = Agent(hosts[2], person, secrets="WANDB").client
    assert [each["name"] for each in agent.secrets()] == ["WANDB"]
    assert output_of(shell(agent, "echo ${#WANDB}", secrets=["WANDB"])) == ["14"]
    queued = agent.submit(gl.batch(SLEEP))
    for forbidden in (
        lambda: shell(agent, "true", secrets=["CLOUD"]),
        lambda: shell(agent, "true", priority=51),
        lambda: shell(agent, "true", stop_grace_seconds=3600),
        lambda: shell(agent, "true", reuse="k" * 60),  # which leaves no room for the token's mark
        lambda: queued.keep(False),
        lambda: queued.update(priority=51),
        lambda: agent.create_token("agent", lasts_seconds=60),
    ):
        with pytest.raises(gl.PermissionDenied):
            forbidden()

    kept = {"reuse": "k", "cache": "k", "node": "n1"}
    output_of(shell(person, "touch hers $GPULAYER_CACHE/hers", **kept))
    its = shell(agent, "find . $GPULAYER_CACHE -name hers", **kept)
    assert output_of(its) == []
    assert person.job(its.id).rerun().spec()["reuse"] not in ("k", its.spec()["reuse"])
    hers = person.submit(gl.batch(SLEEP))
    cancel = shlex.join([sys.executable, "-m", "gpulayer", "job", "cancel", hers.id])
    assert shell(agent, f"{cancel} --data-dir {hosts[1].data_dir}", env=ENV).wait()["state"] == "failed"
    assert hers.status()["ended_at_utc"] is None


def test_a_job_cannot_create_a_token_with_the_account_that_it_runs_under(hosts):
    done = hosts[1].cli("token", "create", "--role", "agent", "--for", "1h", env={"GPULAYER_JOB_ID": "j-a"})
    assert (done.stdout, "a job cannot create" in done.stderr) == ("", True)


def test_its_slurm_job_submits_and_cancels_within_its_bounds(hosts, person):
    agent = Agent(hosts[2], person)
    hers = person.submit(gl.batch(SLEEP)).status()
    script = f"scancel {hers['number']}; sbatch -J child --wrap true"
    submitted = agent.cli("sbatch", "--wait", "--chdir", str(hosts[2].home), "--wrap", script)
    assert submitted.returncode == 0, submitted.stderr
    assert hosts[1].job("child")["agent"] == agent.made["id"]
    assert hosts[1].job(hers["id"])["state"] == "running"


def test_at_its_budget_its_jobs_save_and_stop_and_their_results_stay(hosts, person):
    agent = Agent(hosts[2], person, gpu_hours=4 / 3600)
    hers = person.submit(gl.batch(SLEEP, gpus=1))
    running, waiting = (shell(agent.client, SAVES, gpus=1) for _ in range(2))

    status = running.wait()
    assert (status["state"], status["result"]) == ("cancelled", {"saved": 1})
    assert "has spent its GPU-hours" in status["reason"]["text"]
    assert (waiting.wait()["state"], waiting.status()["gpu_hours"]) == ("cancelled", 0)
    assert hers.status()["state"] == "running"
    with pytest.raises(gl.Refused, match="spent"):
        running.rerun()
    left = json.loads(agent.cli("whoami", "--json").stdout)["agent"]
    assert (left["gpu_hours_left"], left["gpu_hours_used"], left["ended_by"]) == (0, status["gpu_hours"], "budget")
    assert agent.client.results("saved")[0]["id"] == running.id


def test_the_time_to_stop_is_cut_at_its_end(hosts, person):
    agent = Agent(hosts[2], person)
    slow = agent.client.submit(
        gl.batch(SLEEP, pre_stop="sleep 600", pre_stop_timeout_seconds=900, stop_grace_seconds=900)
    )
    hosts[1].wait_replica(slow.id, lambda replica: replica["pid"])
    person.revoke_token(agent.made["id"])
    assert hosts[1].wait_replica(slow.id, lambda replica: replica["kill_at_utc"])["kill_at_utc"] < time.time() + 901
    person.job(slow.id).cancel(wait=True, force=True)


def test_a_removed_persons_sweep_starts_no_further_task(hosts, person, tmp_path):
    waits = f"until [ -e {tmp_path}/go ]; do sleep 0.05; done"
    sweep = shell(Colleague(hosts[2], "gone", "submit").client, waits, completions=2, parallelism=1)
    hosts[1].wait_job(sweep.id, lambda status: status["tasks"]["running"])
    person.remove_person("gone")
    (tmp_path / "go").touch()
    hosts[1].wait_job(sweep.id, lambda status: "gone has no access" in str(status["reason"]))
    person.restore_person("gone")
    assert hosts[1].wait_ended(sweep.id)["state"] == "succeeded"


def test_after_its_end_it_does_not_fall_back_on_the_account(hosts, person):
    expired = Agent(hosts[2], person, lasts_seconds=1)
    revoked = Agent(hosts[2], person)
    model = revoked.client.submit(gl.service(ENGINE, name="its", model="its", env=ENV))
    hosts[1].wait_ready(hosts[1].submit(ENGINE, name="hers", model="hers", env=ENV))
    key, port = revoked.client.create_token("invoke"), gateway_port(hosts[1])
    assert key["expires_at_utc"] == revoked.made["expires_at_utc"]
    wait_for(lambda: ask(port, key, "hers").status == 200)

    person.revoke_token(revoked.made["id"])
    assert hosts[1].wait_ended(model.id)["state"] == "cancelled"
    wait_for(lambda: ask(port, key, "hers").status == 401)
    wait_for(lambda: time.time() > expired.made["expires_at_utc"])
    for agent in (expired, revoked):
        assert "only a person can create another token" in agent.cli("job", "cancel", "hers").stderr
    assert "bypass" in expired.cli("submit", "--target", "local", "--", "true").stderr
    assert hosts[1].job("hers")["state"] == "running"


def test_it_has_its_persons_account_and_never_outlasts_her_access(hosts, person):
    login = person.create_token("user", user="alice", lasts_seconds=600)
    alice = gl.connect(hosts[2].url, token=login["token"])
    agent = Agent(hosts[2], alice)
    assert agent.made["expires_at_utc"] == login["expires_at_utc"]
    assert [each["id"] for each in alice.tokens()] == [agent.made["id"]]
    job = agent.client.submit(gl.batch(["true"], labels={"nowhere": "1"})).status()
    assert (job["owner"], job["user_job"]) == ("alice", True)

    person.revoke_token(login["id"])
    assert hosts[1].wait_ended(job["id"])["state"] == "cancelled"
    with pytest.raises(gl.PermissionDenied):
        Agent(hosts[2], Colleague(hosts[2], "carol").client)
    for seconds in (None, 8 * 86400):
        with pytest.raises(gl.InvalidRequest, match="7 days"):
            Agent(hosts[2], person, lasts_seconds=seconds)


def test_the_result_of_a_running_job_comes_from_its_node(person):
    job = shell(person, """echo '{"epoch": 1}' > $GPULAYER_RESULT; sleep 600""", node="n2")
    assert wait_for(job.result) == {"epoch": 1}


def test_it_takes_over_neither_her_route_nor_her_later_service_nor_her_rerun(hosts, person):
    agent = Agent(hosts[2], person).client
    model = gl.service(SLEEP, name="routed", model="routed")
    hers = person.submit(model)
    person.set_route("prod", "routed")
    hers.cancel(wait=True)
    with pytest.raises(gl.PermissionDenied, match="the route prod"):
        agent.submit(model)

    app = gl.service(SLEEP, name="app", expose=True)
    its = agent.submit(app)
    key = agent.create_token("invoke", job="app", manages=True)
    its.cancel(wait=True)
    person.submit(app)
    assert key["id"] not in [each["id"] for each in person.tokens()]
    with pytest.raises(gl.PermissionDenied):
        agent.create_token("invoke", job="app")

    failed = shell(agent, "false")
    failed.wait()
    person.job(failed.id).rerun(failed=True)
    with pytest.raises(gl.Refused, match="has already run"):
        failed.rerun(failed=True)


def test_its_person_raises_a_spent_budget_and_it_goes_on_with_its_scores(hosts, person):
    agent = Agent(hosts[2], person, gpu_hours=0.0001)
    id = agent.made["id"]
    spent = shell(agent.client, """echo '{"loss": 1}' > $GPULAYER_RESULT; sleep 600""", gpus=1)
    assert spent.wait()["state"] == "cancelled"
    for stranger in (agent.client, Agent(hosts[2], person).client, Colleague(hosts[2], "frank", "submit").client):
        for change in ({"gpu_hours": 1}, {"lasts_seconds": 7200}):
            with pytest.raises(gl.PermissionDenied):
                stranger.extend_token(id, **change)
    in_job = hosts[2].cli("token", "update", id, "--gpu-hours", "1", env={"GPULAYER_JOB_ID": "j-a"})
    assert "a job cannot" in in_job.stderr

    done = hosts[2].cli("token", "update", id, "--gpu-hours", "2", "--for", "2h")
    assert "of 2 GPU-hours left" in done.stderr
    assert shell(agent.client, "true", gpus=1).wait()["state"] == "succeeded"
    assert spent.id in [row["id"] for row in agent.client.results()]
    wait_for(lambda: agent.client.whoami()["expires_at_utc"] > agent.made["expires_at_utc"] + 3000)
    with pytest.raises(gl.InvalidRequest, match="7 days"):
        person.extend_token(id, lasts_seconds=8 * 86400)


def test_an_extension_ends_with_the_persons_access(hosts, person):
    login = person.create_token("user", user="gina", lasts_seconds=600)
    gina = gl.connect(hosts[2].url, token=login["token"])
    agent = Agent(hosts[2], gina, lasts_seconds=60)
    assert gina.extend_token(agent.made["id"], lasts_seconds=3600)["expires_at_utc"] == login["expires_at_utc"]
