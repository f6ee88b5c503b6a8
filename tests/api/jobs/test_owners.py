"""Owners, named and expiring tokens, quotas, and what one user learns about another's job."""

import os
import pwd
import time

import pytest

from gpulayer.files.transfers.bundle_pack import PackedBundle
from gpulayer.files.transfers.bundle_scan import scan
from tests.integration.daemon import wait_for

WAITING = {"command": ["serve", "--key", "private"], "labels": {"nowhere": "1"}}


@pytest.fixture(scope="module", autouse=True)
def users(daemon):
    for name in ("alice", "bob"):
        daemon.tokens[name] = daemon.ask("POST", "/v1/tokens", {"role": "user", "user": name}).json["token"]


def submit(daemon, role, headers=None, **keys):
    return daemon.ask("POST", "/v1/jobs", WAITING | keys, role=role, headers=headers)


def test_a_job_has_its_submitter_as_owner(daemon):
    assert daemon.ask("GET", "/v1/whoami").json["name"] == pwd.getpwuid(os.geteuid()).pw_name
    ids = {role: submit(daemon, role).json["id"] for role in ("alice", "bob", "submit", None)}
    for role, job in ids.items():
        name = daemon.ask("GET", "/v1/whoami", role=role).json["name"]
        status = daemon.status(job)
        assert (status["owner"], status["user_job"]) == (name, role in ("alice", "bob"))
        for query, asker in (("mine=1", role), (f"owner={name}", "read")):
            listed = {each["id"] for each in daemon.ask("GET", f"/v1/jobs?{query}", role=asker).json["jobs"]}
            assert listed & set(ids.values()) == {job}


def test_an_admins_update_and_rerun_keep_the_owner_and_the_account(daemon):
    job = submit(daemon, "alice", kind="service", name="kept").json["id"]
    whole = daemon.ask("GET", f"/v1/jobs/{job}/spec").json
    assert whole.pop("revision") == 1
    for body in ({"changes": {"env": {"A": "1"}}}, {"spec": whole}):
        assert daemon.ask("POST", f"/v1/jobs/{job}/update", body).status == 202
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    status = daemon.status(daemon.ask("POST", f"/v1/jobs/{job}/rerun").json["id"])
    assert (status["owner"], status["user_job"]) == ("alice", True)


def test_a_user_sees_neither_the_command_nor_the_output_of_anothers_job(daemon):
    job = daemon.submit("sh", "-c", "echo confidential; exit 1")
    assert "confidential" in str(daemon.wait_for_end(job)["replicas"][0]["last_lines"])
    paths = [f"/v1/jobs/{job}{below}" for below in ("", "/watch", "/explain", "/events")]
    for path in (*paths, "/v1/jobs?state=all", "/v1/overview", "/v1/events", "/v1/status", "/metrics"):
        answer = daemon.ask("GET", path, role="alice")
        assert answer.status == 200
        assert b"confidential" not in answer.body, path


def test_a_user_does_not_see_the_output_of_anothers_health_check(daemon):
    check = {"command": "cat notes; exit 1"}
    job = daemon.submit("sleep", "60", kind="service", port=False, setup="echo confidential >notes", check=check)
    daemon.wait_for(job, lambda status: "confidential" in (status["replicas"][0]["reason"] or {}).get("text", ""))
    node = daemon.status(job)["replicas"][0]["node"]
    paths = [f"/v1/jobs/{job}{below}" for below in ("", "/explain", "/events")]
    for path in (*paths, "/v1/jobs", "/v1/overview", "/v1/status", f"/v1/nodes/{node}"):
        assert b"confidential" not in daemon.ask("GET", path, role="alice").body, path
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")


def test_among_ended_jobs_a_name_means_the_users_own(daemon):
    ids = {}
    for role in ("alice", "bob"):
        ids[role] = submit(daemon, role, name="train").json["id"]
        daemon.ask("POST", "/v1/jobs/train/cancel", role=role)
    assert {role: daemon.ask("GET", "/v1/jobs/train", role=role).json["id"] for role in ids} == ids
    later = submit(daemon, "alice", after=["train"]).json["id"]
    assert daemon.ask("GET", f"/v1/jobs/{later}/spec").json["after"] == [ids["alice"]]
    assert daemon.ask("POST", "/v1/jobs/train/download", b'{"path": "."}\n', role="alice").status == 409
    pruned = daemon.ask("POST", "/v1/prune", {}, role="bob").json["jobs"]
    assert [each["id"] for each in pruned] == [ids["bob"]]


@pytest.mark.parametrize("role", ["alice", "submit", None])
def test_a_name_means_the_callers_own_job_although_another_owner_runs_one(daemon, role):
    name = f"prep-of-{str(role).lower()}"
    own = submit(daemon, role, name=name).json["id"]
    first = submit(daemon, role, after=[name]).json["id"]
    daemon.ask("POST", f"/v1/jobs/{own}/cancel")
    others = submit(daemon, "bob", name=name, kind="service", expose=True).json["id"]

    def ask(method, below, body=None):
        return daemon.ask(method, f"/v1/jobs/{name}{below}", body, role=role)

    assert ask("GET", "").json["id"] == own
    assert ask("GET", "/spec").json["kind"] == "batch"
    assert "batch" in ask("GET", "/url").json["message"]
    assert ask("POST", "/update", {"changes": {"env": {"A": "1"}}}).status == 409
    ask("POST", "/cancel")
    assert (daemon.status(others)["ended_at_utc"], daemon.status(others)["revision"]) == (None, 1)
    later = submit(daemon, role, after=[name]).json["id"]
    rerun = daemon.ask("POST", f"/v1/jobs/{first}/rerun").json["id"]
    assert [daemon.ask("GET", f"/v1/jobs/{job}/spec").json["after"] for job in (later, rerun)] == [[own], [own]]
    daemon.ask("POST", f"/v1/jobs/{others}/cancel")
    assert [each["id"] for each in daemon.ask("POST", "/v1/prune", {"jobs": [name]}, role=role).json["jobs"]] == [own]
    assert daemon.ask("POST", f"/v1/jobs/{first}/rerun").status == 404


def test_nothing_is_done_to_a_guess_among_the_ended_jobs_of_two_colleagues(daemon):
    ids = [submit(daemon, role, name="tune").json["id"] for role in ("alice", "bob")]
    for job in ids:
        daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    refusals = [
        daemon.ask("POST", "/v1/jobs/tune/keep", {"kept": True}),
        daemon.ask("POST", "/v1/jobs/tune/rerun"),
        submit(daemon, None, after=["tune:out"]),
        submit(daemon, None, weights=["job://tune/out"]),
    ]
    for refusal in refusals:
        assert f"{ids[0]} of alice, {ids[1]} of bob" in refusal.json.get("message", ""), refusal.json
    assert daemon.ask("GET", "/v1/jobs/tune").json["owner"] == "bob"
    assert daemon.ask("POST", "/v1/jobs/tune/keep", {"kept": True}, role="alice").json["id"] == ids[0]


def test_a_rerun_waits_for_another_owners_job_if_the_first_run_did(daemon):
    shared = submit(daemon, "bob", name="dataset").json["id"]
    first = submit(daemon, "alice", after=["dataset"]).json["id"]
    daemon.ask("POST", f"/v1/jobs/{shared}/cancel")
    again = daemon.ask("POST", f"/v1/jobs/{shared}/rerun").json["id"]
    rerun = daemon.ask("POST", f"/v1/jobs/{first}/rerun", role="alice").json["id"]
    assert daemon.ask("GET", f"/v1/jobs/{rerun}/spec").json["after"] == [again]


def test_each_user_has_their_own_idempotency_keys(daemon):
    first, other, again = (submit(daemon, role, {"Idempotency-Key": "k"}).json for role in ("alice", "bob", "alice"))
    assert first["id"] == again["id"] != other["id"]


def test_a_user_cannot_take_an_id_as_a_name_or_relay_a_privileged_port(daemon):
    assert submit(daemon, "bob", name=submit(daemon, "alice").json["id"]).status == 403
    assert submit(daemon, "bob", kind="service", expose_port=22).status == 403
    job = submit(daemon, "bob", kind="service").json["id"]
    assert daemon.ask("POST", f"/v1/jobs/{job}/update", {"changes": {"expose_port": 22}}, role="bob").status == 403


def test_a_bundles_digest_is_of_no_use_without_its_contents(daemon, tmp_path):
    (tmp_path / "main.py").write_text("private")
    packed = PackedBundle(str(tmp_path), scan(str(tmp_path), None), lambda count: None)

    def missing(role):
        return daemon.ask("POST", f"/v1/bundles/{packed.digest}", {}, role=role).json["missing"]

    def upload(role):
        while digests := missing(role):
            for digest in digests:
                headers = {"Content-Type": "application/octet-stream"}
                daemon.ask("POST", f"/v1/chunks/{digest}", packed.chunk(digest), role=role, headers=headers)

    upload("alice")
    assert submit(daemon, "alice", bundle=packed.digest).status == 201
    assert missing("bob") == [packed.digest]
    assert submit(daemon, "bob", bundle=packed.digest).status == 403
    job = submit(daemon, "bob", kind="service").json["id"]
    assert (
        daemon.ask("POST", f"/v1/jobs/{job}/update", {"changes": {"bundle": packed.digest}}, role="bob").status == 403
    )
    upload("bob")
    assert submit(daemon, "bob", bundle=packed.digest).status == 201


def test_a_quota_comes_with_a_token_and_outlives_it(daemon):
    made = daemon.ask("POST", "/v1/tokens", {"role": "user", "user": "carol", "max_gpus": 0.5}).json
    daemon.ask("DELETE", f"/v1/tokens/{made['id']}")
    assert daemon.ask("POST", "/v1/tokens", {"role": "submit", "user": "carol"}).json["max_gpus"] == 0.5
    assert daemon.ask("GET", "/v1/quotas").json["quotas"] == [
        {"owner": "carol", "max_gpus": 0.5, "held_gpus": 0, "past_gpus": 0}
    ]
    assert [daemon.ask("DELETE", "/v1/quotas/carol").status for _ in range(2)] == [204, 404]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"role": "user"}, 400),
        ({"role": "user", "user": "1000"}, 400),
        ({"role": "user", "user": "token:t-1"}, 400),
        ({"role": "user", "user": "alice\n"}, 400),
        ({"role": "user", "user": "root"}, 409),
        ({"role": "user", "user": "alice", "max_gpus": -1}, 400),
        ({"role": "invoke", "max_gpus": 1}, 400),
    ],
)
def test_an_invalid_token_is_refused(daemon, body, status):
    assert daemon.ask("POST", "/v1/tokens", body).status == status


def test_an_expired_token_is_refused_and_its_stream_ends(daemon):
    made = daemon.ask("POST", "/v1/tokens", {"role": "user", "user": "alice", "lasts_seconds": 3}).json
    headers = {"Authorization": f"Bearer {made['token']}"}
    connection = daemon.connect("")
    connection.request("GET", "/v1/events?follow=1", headers=headers)
    stream = connection.getresponse()
    assert stream.status == 200
    while stream.fp.read1():
        pass
    connection.close()
    wait_for(lambda: time.time() >= made["expires_at_utc"], seconds=1, what="the stream ended before the expiry")
    refused = daemon.ask("GET", "/v1/jobs", role="", headers=headers)
    assert (refused.status, "expired" in refused.json["message"]) == (401, True)


def test_no_argument_of_a_command_that_fails_reaches_another_user(daemon):
    assert submit(daemon, "bob", command=["HF_TOKEN=hf_abc123", "python"]).status == 400
    commands = (
        ["python train.py --token hf_abc123"],
        ["sh", "-ec", "false hf_abc123"],
        ["false", "hf_abc123", "$PORT"],
    )
    for job in [daemon.submit(*command) for command in commands]:
        assert daemon.wait_for_end(job)["state"] == "failed"
        assert "administrator" in daemon.ask("GET", f"/v1/jobs/{job}", role="alice").json["reason"]["hint"]
        for below in ("", "/explain", "/events"):
            assert b"abc123" not in daemon.ask("GET", f"/v1/jobs/{job}{below}", role="alice").body, below
    for path in ("/v1/jobs?state=all", "/v1/overview", "/v1/events", "/v1/status", "/v1/nodes", "/v1/usage"):
        assert b"abc123" not in daemon.ask("GET", path, role="alice").body, path


def test_oversized_labels_are_refused(daemon):
    answer = submit(daemon, "bob", labels={"rack": "x" * 900_000})
    assert (answer.status, answer.json["field"]) == (400, "labels")


def test_a_user_cannot_kill_the_job_of_another(daemon):
    job = submit(daemon, "bob").json["id"]
    assert daemon.ask("POST", f"/v1/jobs/{job}/cancel", {"force": True}, role="alice").status == 403
    assert daemon.ask("POST", f"/v1/jobs/{job}/cancel", {"force": True}, role="bob").json["state"] == "cancelled"


def test_the_list_of_batch_jobs_is_filtered_by_owner_and_by_id(daemon):
    hers, his = (submit(daemon, role).json["id"] for role in ("alice", "bob"))

    def listed(query):
        return {each["id"] for each in daemon.ask("GET", f"/v1/batches?{query}", role="alice").json["jobs"]}

    assert [listed(query) & {hers, his} for query in ("", "mine=true")] == [{hers, his}, {hers}]
    assert listed(f"id={his}") == {his}


def test_a_person_has_own_jobs_shared_services_and_no_files_of_a_job_that_never_ran(daemon):
    daemon.tokens["dora"] = daemon.ask("POST", "/v1/tokens", {"role": "user", "user": "dora"}).json["token"]
    submit(daemon, "dora", name="waits")
    submit(daemon, "dora", name="team", kind="service", expose=True, shared=True)
    daemon.ask("POST", f"/v1/jobs/{submit(daemon, 'dora').json['id']}/cancel")
    assert daemon.ask("GET", "/v1/people/dora").json["belongings"] == {
        "jobs": ["waits"],
        "job_count": 1,
        "held_jobs": 0,
        "shared_services": ["team"],
        "ended_jobs": [],
        "ended_job_count": 0,
        "schedules": [],
        "secrets": [],
    }
