"""Each kind of credential against each state of its person, at a node that is not the leader.

A Unix account needs root, so its row is in tests/integration/users/test_shared_cluster.py.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.parse import urlsplit

import httpx
import pytest

import gpulayer as gl
from tests.gateway.harness import request
from tests.integration import team
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import gateway_port
from tests.sign_in.provider import ask

pytestmark = pytest.mark.filterwarnings("ignore:job .* waits")
# The commands that lead into the state, and out of it.
STATES = {
    "suspended": (("suspend-person",), ("restore-person",)),
    "ended": (("end-date", "+0.1s"), ("extend-person", "--for", "30d")),
    "removed": (("remove-person",), ("restore-person",)),
}
WITHOUT_LOG = ("--voter", "no")
ROLES = ("admin", "submit", "user", "read", "consumer")


def started(hosts, *options):
    first, other = hosts.all
    secret = first.start().call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"})["token"]
    other.start("--join", f"127.0.0.1:{first.peer_port}", *options, env={"GPULAYER_JOIN_TOKEN": secret})
    first.wait_ready(first.submit(team.ENGINE, name="team", model="team", shared=True, env=team.ENV))
    return other


@pytest.fixture(scope="module", params=[WITHOUT_LOG, pytest.param((), marks=pytest.mark.full)], ids=["no log", "log"])
def node(request, tmp_path_factory, provider):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 2)
    try:
        other = started(hosts, *request.param)
        provider.serve(other, page_urls=other.url)
        yield other
    finally:
        hosts.end()


def succeeds(call):
    try:
        call()
    except gl.PermissionDenied:
        return False
    return True


def ways_in_of(node, provider, subject, path):
    """Give a person every kind of credential. Return one token, and for each kind whether it works now."""
    signed_in = provider.sign_in(node, provider.account(subject, groups=["ops"]))
    admin, name, port = node.client(), signed_in["name"], gateway_port(node)
    tokens = {role: admin.create_token(role, user=name)["token"] for role in ROLES} | {"sign-in": signed_in["token"]}
    own = gl.connect(node.url, token=tokens["submit"])
    own_key, given_key = own.create_token("invoke"), admin.create_token("invoke", user=name)
    line = f"printenv OPENAI_BASE_URL OPENAI_API_KEY GPULAYER_JOB_SOCKET >{path}.new; mv {path}.new {path}; sleep 300"
    job = own.submit(gl.batch(["sh", "-c", line], uses="team", slurm=True, node=node.name))
    wait_for(path.exists, what=job.status)
    job_url, job_key, job_socket = path.read_text().split()
    cookie = {"Cookie": f"gpulayer_key={own_key['token']}"}
    return tokens["read"], {
        **{
            f"{kind} token": lambda token=token: ask(node, "GET", "/v1/whoami", token=token).is_success
            for kind, token in tokens.items()
        },
        "token at the socket": lambda: succeeds(gl.connect(f"unix://{node.socket}", tokens["admin"]).whoami),
        "new sign-in": lambda: provider.attempt(node, subject).is_success,
        "own key": lambda: team.ask(port, own_key, "team").status == 200,
        "key from an admin": lambda: team.ask(port, given_key, "team").status == 200,
        "key in a cookie": lambda: request(port, "GET", "/v1/models", None, cookie).status == 200,
        "job's key": lambda: team.ask(urlsplit(job_url).port, {"token": job_key}, "team").status == 200,
        "job's socket": lambda: succeeds(gl.connect(f"unix://{job_socket}").nodes),
    }


def read_to_the_end(response):
    with suppress(httpx.RemoteProtocolError):
        response.read()


@pytest.mark.parametrize("state", STATES)
def test_no_way_in_survives_and_those_that_should_come_back(node, provider, tmp_path, state):
    token, ways = ways_in_of(node, provider, state, tmp_path / "job")
    colleague = team.Colleague(node, f"beside-{state}")
    close, reopen = STATES[state]

    def run(command, *more):
        assert (done := node.cli("cluster", command, f"{state}@sso", *more)).returncode == 0, done.stderr

    def wait_until_only(working):
        for kind, works in ways.items():
            wait_for(lambda kind=kind, works=works: works() == (kind in working), what=kind)

    wait_until_only(ways)
    headers = {"Authorization": f"Bearer {token}"}
    url = f"{node.url}/v1/events?follow=1"
    with (
        ThreadPoolExecutor() as threads,
        httpx.stream("GET", url, headers=headers, timeout=None, trust_env=False) as stream,
    ):
        reading = threads.submit(read_to_the_end, stream.raise_for_status())
        run(*close)
        began = time.monotonic()
        wait_until_only(())
        reading.result(SECONDS_MAX)
        print(f"every way in was closed after {time.monotonic() - began:.2f}s")
    port = gateway_port(node)
    assert team.ask(port, colleague.new_key([port]), "team").status == 200

    run(*reopen)
    wait_until_only(("new sign-in", "job's key", "job's socket") if state == "removed" else ways)


@pytest.mark.full
def test_a_node_that_loses_the_leader_after_a_suspension_refuses_only_her(tmp_path):
    hosts = Hosts(tmp_path, 2)
    try:
        node = started(hosts, *WITHOUT_LOG)
        people = [team.Colleague(node, name, "user") for name in ("alice", "bob")]
        assert [succeeds(each.client.whoami) for each in people] == [True, True]
        node.client().suspend_person("alice")
        hosts[1].kill9()
        assert [succeeds(each.client.whoami) for each in people] == [False, True]
    finally:
        hosts.end()
