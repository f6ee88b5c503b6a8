"""Users reach a cluster through any node, by token or by their Unix account, and stay within their own jobs."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

import gpulayer as gl
from gpulayer.api.http.server import CONNECTIONS_PER_ADDRESS_MAX
from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.daemon import Daemon, wait_for
from tests.integration.leaks import FINGERPRINT, command_lines, files_below, fingerprint, holding
from tests.integration.local_cluster import Hosts, add, wait_for_copy

GPUS = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "8GiB"\ncount = 1\n'


@pytest.fixture(scope="module")
def site():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        ids = {name: accounts.add(name) for name in ("alice", "bob", "carol", "mallory")}
        group = accounts.add_group("team", "alice", "bob", "carol")
        hosts = Hosts(home, 3, config=GPUS)
        for node in hosts.all:
            node.command = [*accounts.command()]
            settings = f'user_group = "team"\nuser_socket = "{home}/{node.name}.sock"\n'
            node.config_path.write_text(settings + node.config_path.read_text())
        try:
            leader = hosts.start().leader()
            follower = next(each for each in hosts.all if each is not leader)
            yield SimpleNamespace(home=home, ids=ids, group=group, hosts=hosts, leader=leader, follower=follower)
        finally:
            hosts.end()


def at_socket(site, name, path, body=None, *, method=None, is_member=True):
    """Send a request to a follower's socket as a Unix account. Returns the status and the body; 0 without access."""
    data = () if body is None else ("--json", json.dumps(body))
    data += () if method is None else ("--request", method)
    where = ("--unix-socket", f"{site.home}/{site.follower.name}.sock", f"http://localhost{path}")
    user = site.ids[name]
    done = subprocess.run(
        ["curl", "-qs", "-w", "%{http_code}", *data, *where],
        user=user.uid,
        group=user.gid,
        extra_groups=[site.group] if is_member else [],
        capture_output=True,
        text=True,
        timeout=60,
    )
    return int(done.stdout[-3:]), done.stdout[:-3]


@pytest.mark.root
def test_a_member_of_the_group_is_a_user_at_the_socket(site):
    caller = json.loads(at_socket(site, "alice", "/v1/whoami")[1])
    assert (caller["role"], caller["name"]) == ("user", "alice")
    job = json.loads(at_socket(site, "alice", "/v1/jobs", {"command": ["id", "-un"]})[1])["id"]
    assert site.leader.wait_ended(job)["owner"] == "alice"
    assert '"text":"alice"' in at_socket(site, "alice", f"/v1/jobs/{job}/logs")[1]
    assert at_socket(site, "bob", f"/v1/jobs/{job}/logs")[0] == 403
    assert at_socket(site, "alice", "/v1/tokens", {"role": "admin"})[0] == 403
    assert at_socket(site, "mallory", "/v1/whoami", is_member=False)[0] == 0
    # As in a session that began before the account was removed from the group.
    assert at_socket(site, "mallory", "/v1/whoami")[0] == 403


@pytest.mark.root
@pytest.mark.parametrize("state", ["removed", "suspended", "ended"])
def test_a_member_of_the_group_gets_in_only_while_she_is_active(site, state):
    admin = site.leader.client()
    close, reopen = {
        "removed": (("remove-person", "carol"), ("restore-person", "carol")),
        "suspended": (("suspend-person", "carol"), ("restore-person", "carol")),
        "ended": (("end-date", "carol", "+1s"), ("extend-person", "carol", "--for", "30d")),
    }[state]
    assert at_socket(site, "carol", "/v1/whoami")[0] == 200
    with ThreadPoolExecutor() as threads:
        stream = threads.submit(at_socket, site, "carol", "/v1/events?follow=1")
        assert (done := site.leader.cli("cluster", *close)).returncode == 0, done.stderr
        stream.result()  # it ends

    assert at_socket(site, "carol", "/v1/jobs", {"command": ["true"], "gpus": 1})[0] == 403
    wait_for(lambda: at_socket(site, "carol", "/v1/whoami")[0] == 403)
    assert at_socket(site, "bob", "/v1/whoami")[0] == 200
    assert {each["name"]: each["state"] for each in admin.everyone()}["carol"] == state
    assert site.leader.cli("cluster", *reopen).returncode == 0
    assert at_socket(site, "carol", "/v1/whoami")[0] == 200
    assert admin.person("carol")["ways_in"] == ["account"]


@pytest.mark.root
def test_one_account_cannot_take_all_connections(site):
    with ExitStack() as stack:
        for _ in range(CONNECTIONS_PER_ADDRESS_MAX + 1):
            last = stack.enter_context(socket.socket(socket.AF_UNIX))
            last.settimeout(60)
            last.connect(f"{site.home}/{site.follower.name}.sock")
        assert last.recv(100).startswith(b"HTTP/1.1 503")
        assert at_socket(site, "alice", "/v1/whoami")[0] == 200


@pytest.mark.full
def test_a_second_daemon_does_not_take_the_socket(site, tmp_path):
    second = Daemon(tmp_path, command=site.follower.command, config=site.follower.config_path.read_text())
    try:
        assert second.spawn().wait(60) != 0
        assert "another daemon is listening" in second.log_tail()
    finally:
        second.end()
    assert at_socket(site, "alice", "/v1/whoami")[0] == 200


@pytest.mark.root
def test_a_token_works_through_a_follower_and_its_changes_name_the_user(site):
    alice, bob = (UserOf(site.follower, name) for name in ("alice", "bob"))
    (code := site.home / "code").mkdir()
    (code / "main.sh").write_text("exec sleep 300")
    options = ("--service", "--no-port", "--name", "web", "--node", site.leader.name, "--bundle", str(code))
    assert (done := alice.cli("submit", *options, "--", "sh", "main.sh")).returncode == 0, done.stderr
    assert alice.cli("job", "exec", "web", "--", "id", "-un").stdout == "alice\n"
    for arguments in (("exec", "web", "--", "id"), ("cp", "web:main.sh", "stolen"), ("logs", "web"), ("cancel", "web")):
        refused = bob.cli("job", *arguments)
        assert (refused.returncode != 0, "belongs to alice" in refused.stderr) == (True, True), refused
    assert "web" in alice.cli("job", "list", "--mine").stdout
    assert "web" not in bob.cli("job", "list", "--mine").stdout
    assert "OWNER" in bob.cli("job", "list").stdout
    assert site.follower.cli("job", "cancel", "web").returncode == 0

    def actors():
        events = map(json.loads, site.leader.cli("job", "events", "web", "--json").stdout.splitlines())
        return {(each["kind"], each["by"]) for each in events}

    wait_for(lambda: {("job.submitted", "alice"), ("replica.exec", "alice")} <= actors(), what=actors)
    assert "root" in {by for _, by in actors()}


@pytest.mark.root
def test_a_secret_reaches_only_its_owners_job_and_no_file_or_command_line(site):
    alice, bob = (UserOf(site.follower, name) for name in ("alice", "bob"))
    value = os.urandom(16).hex()
    assert alice.cli("secret", "set", "TOKEN", stdin=value).returncode == 0
    job = alice.submit(["sh", "-c", f"{FINGERPRINT}; sleep 300"], secrets=["TOKEN"], node=site.leader.name)
    site.leader.wait_job(job, lambda status: status["state"] not in ("waiting", "starting"))
    assert wait_for(lambda: site.leader.output(job)) == [fingerprint(value)]
    responses = {path: site.leader.request("GET", path)[1] for path in (f"/v1/jobs/{job}/spec", "/v1/secrets?all=true")}
    assert all(b"TOKEN" in each for each in responses.values())
    assert holding(value, files_below(site.home) | command_lines() | responses) == []
    with pytest.raises(gl.NotFound):
        bob.client().submit(gl.batch(["true"], secrets=["TOKEN"]))
    site.leader.cancel(job)
    site.leader.wait_ended(job)


@pytest.mark.root
def test_a_user_neither_lists_nor_removes_the_secrets_of_another(site):
    assert at_socket(site, "alice", "/v1/secrets/KEY", {"value": "private"})[0] == 200
    assert json.loads(at_socket(site, "bob", "/v1/secrets")[1]) == {"secrets": []}
    for query in ("owner=alice", "all=true"):
        assert at_socket(site, "bob", f"/v1/secrets?{query}")[0] == 403
    assert at_socket(site, "bob", "/v1/secrets/KEY?owner=alice", method="DELETE")[0] == 403
    assert at_socket(site, "bob", "/v1/secrets/KEY", method="DELETE")[0] == 404
    assert at_socket(site, "alice", "/v1/secrets/KEY", method="DELETE")[0] == 204


@pytest.mark.root
def test_an_expired_token_is_refused_by_the_leader_and_by_a_follower(site):
    made = site.leader.call("POST", "/v1/tokens", {"role": "read", "lasts_seconds": 1})
    wait_for(lambda: time.time() > made["expires_at_utc"])
    for node in (site.leader, site.follower):
        with pytest.raises(gl.PermissionDenied, match="expired"):
            gl.connect(node.url, token=made["token"]).jobs()


@pytest.mark.root
def test_a_revoked_token_changes_nothing_through_a_follower_that_has_cached_it(site):
    made = site.leader.call("POST", "/v1/tokens", {"role": "submit"})
    client = gl.connect(site.follower.url, token=made["token"])
    client.jobs()
    assert site.leader.request("DELETE", f"/v1/tokens/{made['id']}")[0] == 204
    with pytest.raises(gl.PermissionDenied, match="token is unknown"):
        client.submit(gl.batch(["true"]))


@pytest.mark.root
def test_work_above_the_quota_waits_until_it_is_raised(site):
    bob = UserOf(site.follower, "bob")
    assert site.follower.cli("quota", "set", "bob", "--max-gpus", "1").returncode == 0
    first, second = (bob.submit(["sleep", "300"], gpus=1) for _ in range(2))
    site.leader.wait_replica(first, lambda replica: replica["pid"])
    assert site.leader.job(second)["reason"]["code"] == "quota"
    listed = json.loads(bob.cli("quota", "list", "--json").stdout)
    assert [(each["owner"], each["max_gpus"], each["held_gpus"]) for each in listed] == [("bob", 1, 1)]
    assert site.follower.cli("quota", "remove", "bob").returncode == 0
    site.leader.wait_replica(second, lambda replica: replica["pid"])
    for job in (first, second):
        site.leader.cancel(job)
        site.leader.wait_ended(job)


@pytest.mark.full
def test_an_array_at_the_quota_says_so_and_an_admin_prunes_one_owners_jobs(site):
    site.leader.call("POST", "/v1/quotas/alice", {"max_gpus": 1})
    job = UserOf(site.follower, "alice").submit(["sleep", "300"], gpus=1, completions=3)
    status = site.leader.wait_job(job, lambda status: status["state"] == "running")
    assert (status["tasks"]["running"], status["reason"]["code"]) == (1, "quota")
    site.leader.cancel(job)
    assert site.leader.wait_ended(job)["reason"]["text"] == "cancelled by root"
    assert job in site.follower.cli("job", "prune", "--owner", "alice").stdout
    assert {each["owner"] for each in site.leader.cli_json("job", "list", "--all")} <= {"bob"}


@pytest.mark.full
def test_without_a_leader_a_user_still_reaches_only_their_own_job(site):
    alice, bob = (UserOf(site.follower, name) for name in ("alice", "bob"))
    job = alice.submit(["sh", "-c", "echo private; exec sleep 300"], node=site.follower.name)
    wait_for(lambda: site.follower.output(job))
    for user in (alice, bob):
        assert user.cli("whoami").returncode == 0
    for node in site.hosts.all:
        if node is not site.follower:
            node.kill9()
    assert "private" in alice.cli("job", "logs", job).stdout
    assert alice.cli("job", "exec", job, "--", "true").returncode == 0
    assert "belongs to alice" in bob.cli("job", "logs", job).stderr
    assert "belongs to alice" in bob.cli("job", "exec", job, "--", "true").stderr


@pytest.mark.full
def test_a_node_without_a_leader_refuses_a_token_whose_revocation_it_has_received(tmp_path):
    hosts = Hosts(tmp_path, 3)
    try:
        leader = hosts.start().leader()
        follower, other = (each for each in hosts.all if each is not leader)
        made = leader.call("POST", "/v1/tokens", {"role": "read"})
        wait_for_copy(follower, {add(leader, "before")})
        client = gl.connect(follower.url, token=made["token"])
        client.jobs()
        leader.request("DELETE", f"/v1/tokens/{made['id']}")
        wait_for_copy(follower, {add(leader, "after")})
        leader.kill9(), other.kill9()
        headers = {"Authorization": f"Bearer {made['token']}"}
        with pytest.raises(urllib.error.HTTPError, match="503"):
            urllib.request.urlopen(urllib.request.Request(f"{follower.url}/v1/jobs?stale=ok", headers=headers))
    finally:
        hosts.end()


@pytest.mark.parametrize(
    ("was_used", "how"),
    [
        (True, signal.SIGKILL),
        pytest.param(False, signal.SIGKILL, marks=[pytest.mark.full, pytest.mark.production_timing]),
        pytest.param(False, signal.SIGSTOP, marks=[pytest.mark.full, pytest.mark.production_timing]),
    ],
)
def test_a_token_is_validated_by_the_next_leader_when_the_leader_has_just_died(tmp_path, was_used, how):
    hosts = Hosts(tmp_path, 3)
    try:
        hosts.start().wait_for_members(voters=3)
        leader = hosts.leader()
        follower = next(each for each in hosts.all if each is not leader)
        token = leader.call("POST", "/v1/tokens", {"role": "submit"})["token"]
        if was_used:
            gl.connect(follower.url, token=token).jobs()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"{follower.url}/v1/bundles/no-digest", b"{}", headers)
        os.kill(leader.pid, how)
        with pytest.raises(urllib.error.HTTPError) as refusal:
            urllib.request.urlopen(request, timeout=20)
        assert b"no-digest" in refusal.value.read(), "the request did not reach its handler"
    finally:
        hosts.end()
