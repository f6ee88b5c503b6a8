"""An admin makes a class a team and gives it a host, with the commands and default options, on two real nodes."""

import json
import shlex

import anyio
import pytest

import gpulayer.aio
from tests.integration.local_cluster import Hosts
from tests.integration.team import Colleague

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'
EVERY_LIMIT = (
    "--max-gpus 0.5 --gpu-hours 20.5/month --max-priority 40 --max-timeout 90m --max-stop-grace 45s --max-cpus 2.5 "
    "--max-memory 1500MiB --max-queued-jobs unlimited --max-sandbox 2GiB --max-kept 0MiB --outside-budget 1k --rpm 60 "
    "--tpm 50k --concurrency 2 --daily-budget 2M --monthly-budget 50M"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2, config=GPU)
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture
def hosts(cluster):
    yield cluster
    admin = cluster[1].client()
    for team in admin.teams()["teams"]:
        admin.remove_team(team["name"])


def run(node, command, code=0):
    done = node.cli(*shlex.split(command))
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_a_class_gets_a_host_limits_and_newcomers(hosts, tmp_path):
    node, admin = hosts[1], hosts[1].client()
    first, second = (each["name"] for each in admin.nodes())
    assert "TEAM" not in run(node, "node list")
    Colleague(node, "alice", "user")
    roster = tmp_path / "class.csv"
    roster.write_bytes(b"\xef\xbb\xbfName\r\nalice\r\nbob\r\n")

    assert "joined: alice, bob\n" in run(node, f"team set class --members @{roster} --nodes {first}")
    assert f"common hosts: {second}\n" in run(hosts[2], "team list")
    assert run(hosts[2], "node list").splitlines()[1].endswith("class")
    assert "team=class" in run(hosts[2], f"node status {first}")

    admin.set_team("vision", members="alice")
    printed = run(node, f"policy set --owner team:class {EVERY_LIMIT}")
    assert "once" in printed
    assert "also in the team vision: alice\n" in printed

    printed = run(node, "team set class --members alice,carol,dan,token:ci")
    assert "joined: carol, dan, token:ci\nleft: bob\n" in printed
    run(node, printed.partition("set them with: gpulayer ")[2].splitlines()[0])
    limits = admin.policy()["owners"]
    assert limits["alice"] == limits["bob"] == limits["carol"] == limits["token:ci"]
    assert len(limits["carol"]) == EVERY_LIMIT.count("--")
    assert "left: bob; joined: carol, dan, token:ci" in run(node, "events").replace("\n", " ")

    assert "alice has left 2 teams: class, vision" in run(node, "cluster remove-person alice")
    assert f"now common: {first}" in run(node, "team remove class")


def test_a_list_is_emptied_only_by_the_word_none(hosts, tmp_path):
    node = hosts[1]
    node.client().set_team("vision", members=["erin"], nodes=node.client().nodes()[0]["name"])
    (tmp_path / "empty").write_text("name\n")
    for option in (f"--members @{tmp_path}/empty", "--members ''", "--nodes ''"):
        run(node, f"team set vision {option}", code=2)
    changed = json.loads(run(node, "team set vision --members none --nodes none --json"))
    assert (changed["left"], len(changed["released_nodes"])) == (["erin"], 1)
    assert "has no members" in run(node, "cluster suspend-person team:vision", code=5)


def test_a_removal_also_ends_a_later_membership_and_names_a_team_that_is_left_empty(hosts):
    node, admin = hosts[1], hosts[1].client()
    Colleague(node, "fay", "user")
    run(node, "cluster remove-person fay")
    admin.set_team("alone", members=["fay"], nodes=admin.nodes()[0]["name"])
    printed = run(node, "cluster remove-person fay --cancel-jobs")
    advice = printed.partition("to make its hosts common: gpulayer ")[2].splitlines()[0]
    assert "now common" in run(node, advice)


def test_the_commands_for_people_take_a_team_and_name_whom_they_skip(hosts):
    node, admin = hosts[1], hosts[1].client()
    me = admin.whoami()["name"]
    admin.set_team("lab", members=["gina", "hal", "token:ci"])
    printed = run(node, "token create --role user --user team:lab")
    assert "created 2 tokens" in printed
    assert "skipping token:ci" in printed

    admin.set_team("lab", members=["team:lab", "ivy", me])
    printed = run(node, "cluster suspend-person team:lab")
    assert "skipping ivy" in printed
    assert f"skipping {me}" in printed
    assert {each["name"] for each in admin.everyone() if each["state"] == "suspended"} == {"gina", "hal"}


def test_an_export_applies_without_a_change(hosts, tmp_path):
    node = hosts[1]
    file = tmp_path / "lab.toml"
    file.write_text('[teams.speech]\nmembers = ["jo", "token:ci"]\nnodes = "later"\n')
    assert "+ teams.speech" in run(node, f"apply {file}")
    file.write_text(node.cli("export").stdout)
    assert '[teams.speech]\nmembers = ["jo", "token:ci"]\nnodes = ["later"]\n' in file.read_text()
    assert "no changes" in run(node, f"apply {file}")
    assert "later (absent)" in run(node, "team list")


def test_the_async_client_has_the_same_calls(hosts):
    async def main():
        async with gpulayer.aio.connect(hosts[1].url, token=Colleague(hosts[1], "ada", "admin").token) as client:
            assert (await client.set_team("speech", members="kim"))["joined"] == ["kim"]
            assert (await client.teams())["teams"][0]["members"] == ["kim"]
            assert (await client.remove_team("speech"))["left"] == ["kim"]

    anyio.run(main)
