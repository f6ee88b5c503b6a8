"""List and cancel more jobs than fit on a screen, or in one request."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import gpulayer as gl
import gpulayer.aio
from gpulayer.api.jobs.owner_jobs import JOBS_PER_REQUEST
from gpulayer.cli.commands.job_control import _cancel_given
from gpulayer.client.internal import request_json
from tests.terminal_output import on_terminal

pytestmark = pytest.mark.shared_daemon

NOWHERE = {"nowhere": "1"}


def client_of(daemon, user, role):
    return gl.connect(daemon.url, daemon.call("POST", "/v1/tokens", {"role": role, "user": user})["token"])


def test_a_terminal_gets_a_screenful_and_one_command_cancels_all_jobs_of_an_owner(daemon):
    """`job list` printed every job on a terminal, and `job cancel --owner` was silent until it had finished."""
    client, count = daemon.client(), JOBS_PER_REQUEST + 3
    owner, spared = (
        client.whoami()["name"],
        client_of(daemon, "bob", "submit").submit_document(gl.batch(["true"], labels=NOWHERE)),
    )
    running = daemon.batch(["sleep", "300"])
    daemon.wait_replica(running, lambda each: each["pid"])
    of_carol = client_of(daemon, "carol", "submit").submit_document(gl.batch(["true"], labels=NOWHERE))["id"]
    assert [each["id"] for each in daemon.call("POST", "/v1/cancel", {"owner": "carol"})["jobs"]] == [of_carol]
    daemon.wait_ended(of_carol)
    dependent = daemon.batch(["true"], after=[running])
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: daemon.batch(["true"], labels=NOWHERE), range(count - 3)))
    daemon.batch(["true"], name="newest", labels=NOWHERE)

    screen = on_terminal(daemon, "job", "list", lines=30).splitlines()
    assert len(screen) == 28
    assert screen[1].startswith("newest")
    assert f"26 of {count + 1:,} jobs" in screen[-1]
    assert len(daemon.cli("job", "list").stdout.splitlines()) == 1 + count + 1
    assert len(json.loads(on_terminal(daemon, "job", "list", "--json", lines=30))) == count + 1

    done = daemon.cli("job", "cancel", "--owner", owner, "--wait", "1m")
    assert done.stderr.splitlines() == [
        f"cancelling the jobs of {owner}: {JOBS_PER_REQUEST:,} of {count:,}",
        f"{count:,} jobs of {owner}: {count:,} cancelled",
    ]
    assert [each["id"] for each in client.jobs()] == [spared["id"]]
    assert daemon.job(dependent)["state"] == "cancelled"
    assert len(on_terminal(daemon, "job", "list", lines=30).splitlines()) == 2


def test_a_user_cancels_only_the_jobs_that_they_submitted_as_a_user(daemon):
    user, request = client_of(daemon, "ann", "user"), gl.batch(["true"], labels=NOWHERE)
    own = user.submit_document(request)
    with pytest.raises(gl.PermissionDenied):
        client_of(daemon, "eve", "user").cancel_jobs("ann")
    assert [(each["id"], each["state"]) for each in user.cancel_jobs("ann")] == [(own["id"], "cancelled")]
    privileged = client_of(daemon, "ann", "submit").submit_document(request)
    with pytest.raises(gl.PermissionDenied):
        user.cancel_jobs("ann")
    assert daemon.job(privileged["id"])["state"] == "waiting"


def test_the_async_client_cancels_the_jobs_of_an_owner(daemon):
    user = client_of(daemon, "kim", "user")
    ids = [user.submit_document(gl.batch(["true"], labels=NOWHERE))["id"] for _ in range(2)]
    steps = []

    async def cancel():
        async with gpulayer.aio.connect(f"unix://{daemon.socket}") as client:
            return await client.cancel_jobs("kim", progress=lambda *counts: steps.append(counts))

    assert [each["id"] for each in trio.run(cancel)] == ids[::-1]
    assert steps == [(2, 2)]


def test_a_pattern_cancels_many_jobs_with_one_request(daemon, monkeypatch):
    client = client_of(daemon, "user1", "user")
    ids = [client.submit_document(gl.batch(["true"], name=f"q{n}", labels=NOWHERE))["id"] for n in range(25)]
    spared = client.submit_document(gl.batch(["true"], name="other", labels=NOWHERE))["id"]
    posted, send = [], gl.Client._call

    def call(self, call):
        if call.method == "POST":
            posted.append(call.path)
        return send(self, call)

    monkeypatch.setattr(gl.Client, "_call", call)
    cancelled, failed = _cancel_given(client, ["q*"], force=False)
    assert ([(each["id"], each["state"]) for each in cancelled], failed) == (
        [(id, "cancelled") for id in ids[::-1]],
        [],
    )
    assert len(posted) == 1
    assert daemon.job(spared)["state"] == "waiting"


def test_a_list_of_ids_spares_all_other_jobs_and_owners(daemon):
    request = gl.batch(["true"], labels=NOWHERE)
    user = client_of(daemon, "kim", "user")
    ids = [each.submit_document(request)["id"] for each in (user, client_of(daemon, "lee", "user"))]
    with pytest.raises(gl.PermissionDenied):
        request_json(user, "POST", "/v1/cancel", {"owner": "lee", "jobs": ids})
    with pytest.raises(gl.InvalidRequest):
        request_json(user, "POST", "/v1/cancel", {"owner": "kim", "jobs": []})
    assert request_json(user, "POST", "/v1/cancel", {"owner": "kim", "jobs": ids[1:]})["jobs"] == []
    assert [daemon.job(id)["state"] for id in ids] == ["waiting", "waiting"]


def test_the_answer_for_a_list_of_ids_names_the_users_of_a_service(daemon):
    service = daemon.submit(["sleep", "300"], name="store", labels=NOWHERE)
    daemon.wait_replica(daemon.batch(["sleep", "300"], name="reader", uses=["store"]), lambda each: each["node"])
    [cancelled] = daemon.call("POST", "/v1/cancel", {"owner": daemon.job(service)["owner"], "jobs": [service]})["jobs"]
    assert cancelled["used_by"] == ["reader"]
