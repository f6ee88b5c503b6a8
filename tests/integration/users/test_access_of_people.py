"""An admin extends, suspends, restores and removes a colleague, on two real nodes."""

import json
import time

import pytest

import gpulayer as gl
from tests.integration.daemon import wait_for
from tests.integration.inference import wait_for_refusal
from tests.integration.local_cluster import Hosts
from tests.integration.team import ENGINE, ENV, Colleague, ask
from tests.integration.traffic import gateway_port

pytestmark = pytest.mark.filterwarnings("ignore:job .* waits")
GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'
DAY = 86400


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2, config=GPU)
    try:
        node = hosts.start()[1]
        node.wait_ready(node.submit(ENGINE, name="team", model="team", shared=True, env=ENV))
        yield hosts
    finally:
        hosts.end()


@pytest.fixture(scope="module")
def port(hosts):
    return gateway_port(hosts[2])


def run(node, *arguments):
    done = node.cli(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_after_her_login_has_expired_an_extension_brings_back_the_same_token_and_keys(hosts, port):
    admin = hosts[1].client()
    login = admin.create_token("consumer", user="alice", lasts_seconds=4)
    alice = gl.connect(hosts[2].url, token=login["token"])
    key, for_a_day = alice.create_token("invoke"), alice.create_token("invoke", lasts_seconds=DAY)
    wait_for(lambda: time.time() > login["expires_at_utc"])
    admin.create_token("read")  # which clears expired keys away
    assert ask(port, key, "team").status == 401
    assert {each["id"] for each in admin.tokens()} >= {key["id"]}
    assert admin.person("alice")["state"] == "expired"

    assert "2 keys" in run(hosts[2], "cluster", "extend-person", "alice", "--for", "90d")

    days = {each["id"]: round((each["expires_at_utc"] - time.time()) / DAY) for each in alice.tokens()}
    assert days == {key["id"]: 90, for_a_day["id"]: 1}
    assert ask(port, key, "team").status == 200


def test_a_suspension_holds_her_queue_and_schedules_while_her_shared_model_answers(hosts, port, tmp_path):
    node, bob, go = hosts[1], Colleague(hosts[2], "bob", "submit"), tmp_path / "go"
    model = bob.client.submit(gl.service(ENGINE, name="bobs", model="bobs", shared=True, env=ENV))
    waits = ["sh", "-c", f"until [ -e {go} ]; do sleep 0.05; done"]
    sweep = bob.client.submit(gl.batch(waits, name="sweep", gpus=1, completions=3, parallelism=3))
    node.wait_job(sweep.id, lambda status: status["tasks"]["running"] == 2)
    queued = bob.client.submit(gl.batch(["true"], name="queued", gpus=1))
    bob.client.schedule(gl.batch(["true"], name="nightly"), "@yearly")
    node.wait_ready(model.id)

    assert "sweep" in run(node, "cluster", "suspend-person", "bob")
    go.touch()

    assert node.wait_ended(node.batch(["true"], gpus=1, replicas=2))["state"] == "succeeded"
    assert [node.job(each.id)["ended_at_utc"] for each in (sweep, queued)] == [None, None]
    assert "bob has no access" in node.job(queued.id)["reason"]["text"]
    assert "suspended" in node.cli("schedule", "run", "nightly").stderr
    assert ask(port, Colleague(node, "carol").new_key([port]), "bobs").status == 200

    run(node, "cluster", "restore-person", "bob")
    assert [each.wait()["state"] for each in (sweep, queued)] == ["succeeded", "succeeded"]

    bob.client.set_secret("HF_TOKEN", "secret")
    train = bob.client.submit(gl.batch(["sleep", "600"], name="train"))
    left = run(node, "cluster", "remove-person", "bob")
    assert [word for word in ("train", "job give bobs", "HF_TOKEN", "job prune") if word not in left] == []
    assert node.job(train.id)["state"] not in ("stopping", "cancelled")
    run(node, "cluster", "remove-person", "bob", "--cancel-jobs")
    assert (node.wait_ended(train.id)["state"], node.job(model.id)["state"]) == ("cancelled", "running")


def test_she_and_the_admins_are_told_a_week_before_her_access_ends(hosts):
    dave = Colleague(hosts[2], "dave", "user")
    run(hosts[1], "cluster", "end-date", "dave", "+8d")
    assert "your access ends" not in dave.cli("job", "list").stderr

    run(hosts[1], "cluster", "end-date", "dave", "+6d")

    wait_for(lambda: "your access ends" in dave.cli("job", "list").stderr)
    wait_for(lambda: "extend-person dave" in run(hosts[1], "events"))
    assert "within a week: dave" in run(hosts[1], "cluster", "people")
    (listed,) = (each for each in hosts[1].cli_json("cluster", "people", "--all") if each["name"] == "dave")
    assert (listed["state"], listed["ways_in"], listed["ends_soon"]) == ("active", ["token"], True)
    shown = run(hosts[1], "cluster", "people", "dave")
    assert shown.startswith("dave: active, with the role user\ncredentials: token\nend date: ")
    assert ": role user, until " in shown


def test_a_key_that_an_admin_has_suspended_stays_so_until_an_admin_restores_it(hosts, port):
    erin = Colleague(hosts[2], "erin")
    key, other = erin.new_key([port]), erin.new_key([port])
    assert erin.client.suspend_key(key["id"])["suspended_by"] == "owner"
    assert erin.client.restore_key(key["id"])["suspended_by"] is None
    with pytest.raises(gl.PermissionDenied):
        Colleague(hosts[2], "frank").client.suspend_key(key["id"])

    run(hosts[1], "token", "suspend", key["id"])

    wait_for_refusal(lambda: ask(port, key, "team"), 401)
    assert ask(port, other, "team").status == 200
    erin.client.suspend_key(key["id"])
    with pytest.raises(gl.PermissionDenied):
        erin.client.restore_key(key["id"])
    run(hosts[1], "token", "restore", key["id"])
    assert ask(port, key, "team").status == 200
    wait_for(lambda: all(each["last_used_at_utc"] for each in erin.client.tokens()))
    assert erin.cli("token", "list").stdout.count("last used") == 2


@pytest.mark.full
def test_the_gpu_of_an_expired_login_is_a_problem_until_an_extension(hosts):
    login = hosts[1].client().create_token("submit", user="gina", lasts_seconds=4)
    job = gl.connect(hosts[2].url, token=login["token"]).submit(gl.batch(["sleep", "600"], name="thesis", gpus=1))
    wait_for(lambda: "thesis holds 1 GPU, but gina has only an expired login" in run(hosts[2], "status"))

    run(hosts[1], "cluster", "extend-person", "gina", "--for", "1d", "--login", login["id"])

    wait_for(lambda: "thesis holds" not in run(hosts[2], "status"))
    assert "to go on then: thesis" in run(hosts[1], "cluster", "end-date", "gina", "+1d")
    assert "removed gina, with 1 token and 0 keys" in run(hosts[1], "cluster", "remove-person", "gina", "--cancel-jobs")
    hosts[1].wait_ended(job.id)


def test_a_mistyped_name_and_the_daemons_account_are_refused(hosts):
    admin = hosts[2].client()
    for change in (admin.suspend_person, admin.remove_person, lambda name: admin.set_end_date(name, "+1d")):
        with pytest.raises(gl.NotFound):
            change("alcie")
        for name in ("root", admin.whoami()["name"]):
            with pytest.raises(gl.Refused):
                change(name)


def test_a_token_applies_at_the_daemons_own_socket(hosts):
    node = hosts[2]
    token = node.client().create_token("read")["token"]
    job = node.batch(["sleep", "600"])
    for options, env in (("--token", token), {}), ((), {"GPULAYER_TOKEN": token}), (("--token", "gpl_other"), {}):
        assert node.cli("job", "cancel", job, *options, env=env).returncode != 0
    assert node.job(job)["ended_at_utc"] is None

    for stale in ("gpl_other", "not a token", node.client().create_token("invoke")["token"]):
        done = node.cli("whoami", "--json", env={"GPULAYER_TOKEN": stale})
        assert (json.loads(done.stdout)["role"], done.stderr.count("$GPULAYER_TOKEN")) == ("admin", 1)
    as_admin = node.cli("whoami", "--json", env={"GPULAYER_TOKEN": node.client().create_token("admin")["token"]})
    assert (json.loads(as_admin.stdout), as_admin.stderr) == (node.client().whoami(), "")
