"""Jobs over HTTP: what is answered, and that asking twice does no harm."""

import json
import re
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.wording import pin

if TYPE_CHECKING:
    from tests.api.conftest import Daemon

SLEEP = ["sleep", "60"]


def service(**keys: Any) -> dict[str, Any]:
    return {"kind": "service", "command": SLEEP, "port": False, **keys}


def test_a_submit_names_the_job_and_where_it_is(daemon: Daemon) -> None:
    answer = daemon.ask("POST", "/v1/jobs", {"command": ["true"]})
    assert answer.status == 201
    document = answer.json
    assert set(document) == {"id", "name", "number", "revision", "replayed", "warning", "notes"}
    assert document["warning"] is None
    assert document["name"].startswith("true")
    assert answer.headers["location"] == f"/v1/jobs/{document['id']}"
    assert daemon.wait_for_end(document["id"])["state"] == "succeeded"


def test_the_same_key_with_the_same_body_is_one_job(daemon: Daemon) -> None:
    key = {"Idempotency-Key": "once-1"}
    first = daemon.ask("POST", "/v1/jobs", {"command": ["true", "a"], "priority": 50}, headers=key)
    again = daemon.ask("POST", "/v1/jobs", b'{"priority": 50,  "command": ["true", "a"]}', headers=key)
    assert (first.status, again.status) == (201, 200)
    assert again.json == first.json | {"replayed": True}
    other = daemon.ask("POST", "/v1/jobs", {"command": ["true", "b"]}, headers=key)
    assert other.status == 409
    assert other.json["code"] == "idempotency_conflict"
    for wrong in ("", "a b", "x" * 129):
        assert daemon.ask("POST", "/v1/jobs", {"command": ["true"]}, headers={"Idempotency-Key": wrong}).status == 400


def test_what_nothing_but_a_person_can_change_is_said_at_once(daemon: Daemon) -> None:
    answer = daemon.ask("POST", "/v1/jobs", {"command": ["true"], "gpus": 64, "name": "huge"})
    assert answer.status == 201
    warning = answer.json["warning"]
    assert warning["code"] == "never_fits"
    assert warning["hint"]
    pin(warning["text"], socket.gethostname())
    dry = daemon.ask("POST", "/v1/jobs?dry_run=1", service(replicas=2)).json
    pin(dry["warning"]["text"])
    assert daemon.ask("POST", "/v1/jobs?dry_run=1", service()).json["warning"] is None
    daemon.ask("POST", "/v1/jobs/huge/cancel")


def test_a_name_in_use_is_refused_and_a_derived_one_gets_a_suffix(daemon: Daemon) -> None:
    assert daemon.ask("POST", "/v1/jobs", service(name="taken")).status == 201
    answer = daemon.ask("POST", "/v1/jobs", service(name="taken"))
    assert answer.status == 409
    assert answer.json["code"] == "refused"
    names = {daemon.ask("POST", "/v1/jobs", service(command=["sleep", "61"])).json["name"] for _ in range(2)}
    assert len(names) == 2


def test_a_dry_run_is_refused_where_the_submit_would_be(daemon: Daemon) -> None:
    """It said `fits now` of a name that was in use."""
    assert daemon.ask("POST", "/v1/jobs", service(name="only-once")).status == 201
    real, dry = (daemon.ask("POST", f"/v1/jobs{how}", service(name="only-once")) for how in ("", "?dry_run=1"))
    assert (dry.status, dry.json) == (real.status, real.json)
    assert dry.status == 409
    assert daemon.ask("POST", "/v1/jobs?dry_run=1", service()).status == 200, "a derived name is made another"
    daemon.ask("POST", "/v1/jobs/only-once/cancel")


def test_the_specification_comes_back_as_it_was_given(daemon: Daemon) -> None:
    given = {
        "kind": "service",
        "name": "full",
        "command": ["sleep", "60", "ä"],
        "replicas": 2,
        "accelerator": "cuda",
        "gpus": 0.5,
        "gpu_model": ["*A100*"],
        "gpu_memory_mib": 1024,
        "vendor": "nvidia",
        "compute_capability": ">=8,<10",
        "driver": "==550",
        "cuda": ">=12.4",
        "rocm": None,
        "cpus": 0.25,
        "memory_mib": 16,
        "disk_mib": 1024,
        "labels": {},
        "volumes": ["data", "models"],
        "env": {"K": "V"},
        "secrets": [],
        "workdir": "/tmp",
        "port": False,
        "ports": 1,
        "check": None,
        "gpu_ids": None,
        "torchrun_variables": None,
        "node": None,
        "reuse": None,
        "cache": None,
        "setup": None,
        "bundle": None,
        "weights": [],
        "software": None,
        **dict.fromkeys(("indices", "checkpoint", "checkpoint_every_seconds", "stop_target")),
        **{key: [] for key in ("after_any", "after_each", "on_nodes", "exclude_node", "uses")},
        "exclusive": False,
        "singleton": None,
        "interactive": False,
        "slurm": False,
        "pre_stop": None,
        "pre_stop_timeout_seconds": 30.0,
        "restart": "on_failure",
        "max_restarts": 3,
        "retry_max_attempts": 4,
        "spread": "any",
        "priority": 60,
        "on_replica_end": "keep",
        "on_worker_loss": "service",
        "on_gpu_fault": "keep",
        "lost_after_seconds": 90,
        "lost_after_silent_seconds": 5,
        "stop_after_seconds": 30,
        "timeout_seconds": 100.5,
        "start_timeout_seconds": 10,
        "stop_signal": "INT",
        "stop_grace_seconds": 1,
        **dict.fromkeys(("expose", "public", "private", "shared", "keep_prefix"), False),
        **dict.fromkeys(("expose_port", "balance", "drain_timeout_seconds", "min_replicas", "max_replicas")),
        **dict.fromkeys(("target_concurrency", "scale_down_after_seconds", "max_wait_seconds", "socket_idle_seconds")),
        **{"keep_warm": False, "move": True, "movable": False, "stateful": False, "idle_timeout_seconds": None},
        "backlog": None,
        "model": [],
        "hold_timeout_seconds": 600,
        **dict.fromkeys(("completions", "parallelism", "max_failures", "nodes", "same", "notify")),
        "retries": 0,
        "after": [],
        "preemptible": True,
        "image": None,
        "shm_size_mib": None,
        "pull": "missing",
        **dict.fromkeys(("memory_limit_mib", "cpu_limit", "pids_limit")),
    }
    assert daemon.ask("POST", "/v1/jobs", given).status == 201
    assert daemon.ask("GET", "/v1/jobs/full/spec").json == given | {"revision": 1}


def test_a_dry_run_says_where_it_would_go_and_keeps_nothing(daemon: Daemon) -> None:
    body = {"command": ["true"], "name": "dry", "gpus": 1}
    fits = daemon.ask("POST", "/v1/jobs?dry_run=1", body)
    assert fits.status == 200
    assert fits.json["fits"] is True
    assert len(fits.json["replicas"][0]["devices"]) == 1
    too_much = daemon.ask("POST", "/v1/jobs?dry_run=1", body | {"gpus": 64}).json
    assert too_much["fits"] is False
    assert too_much["replicas"][0]["node"] is None
    assert too_much["replicas"][0]["refusals"][0]["code"]
    assert too_much["summary"]
    assert daemon.ask("GET", "/v1/jobs/dry").status == 404


def test_pages_of_the_list_have_each_job_once_newest_first(daemon: Daemon) -> None:
    made = [daemon.submit("true", name=f"page-{number}") for number in range(5)]
    for job in made:
        daemon.wait_for_end(job)
    found: list[str] = []
    cursor = ""
    while True:
        page = daemon.ask("GET", f"/v1/jobs?state=all&limit=2{cursor}").json
        assert len(page["jobs"]) <= 2
        found += [job["id"] for job in page["jobs"]]
        if page["next"] is None:
            break
        cursor = f"&cursor={page['next']}"
    assert len(found) == len(set(found))
    assert [job for job in found if job in made] == made[::-1]
    live = daemon.ask("GET", "/v1/jobs").json["jobs"]
    assert not {job["id"] for job in live} & set(made)


def test_cancelling_ends_it_and_cancelling_again_is_a_conflict(daemon: Daemon) -> None:
    job = daemon.submit(*SLEEP)
    answer = daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    assert answer.status == 202
    assert answer.json["id"] == job
    assert daemon.wait_for_end(job)["state"] == "cancelled"
    again = daemon.ask("POST", f"/v1/jobs/{job}/cancel", {})
    assert again.status == 409
    assert daemon.ask("POST", f"/v1/jobs/{job}/restart").status == 409


def test_a_restart_is_a_new_run_of_the_named_replica_alone(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="again", replicas=2, spread="any"))
    before = daemon.wait_for("again", lambda status: status["ready"] == 2)["replicas"]
    answer = daemon.ask("POST", "/v1/jobs/again/restart", {"replicas": [1]})
    assert answer.status == 202
    assert answer.json["replicas"] == [1]
    after = daemon.wait_for("again", lambda status: status["ready"] == 2 and status["replicas"][1]["run"] == 2)
    assert after["replicas"][0]["pid"] == before[0]["pid"]
    assert after["replicas"][1]["pid"] != before[1]["pid"]
    assert daemon.ask("POST", "/v1/jobs/again.0/restart").json["replicas"] == [0]
    assert daemon.ask("POST", "/v1/jobs/again/restart", {"replicas": [2]}).status == 404
    assert daemon.ask("POST", "/v1/jobs/again/restart", {"replicas": ["0"]}).status == 400


def test_a_service_is_scaled_and_told_what_only_a_person_can_change(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="grows"))
    before = daemon.wait_for("grows", lambda status: status["ready"] == 1)["replicas"]
    answer = daemon.ask("POST", "/v1/jobs/grows/scale", {"replicas": 2})
    assert (answer.status, answer.json["added"], answer.json["stopped"]) == (202, [1], [])
    pin(answer.json["warning"]["text"])
    now = daemon.status("grows")
    assert (now["replicas"][0]["pid"], now["replicas"][1]["state"]) == (before[0]["pid"], "waiting")
    daemon.ask("POST", "/v1/jobs/grows/restart", {"replicas": [0]})
    now = daemon.wait_for("grows", lambda status: status["ready"] == 1 and status["replicas"][0]["run"] == 2)
    environment = Path(f"/proc/{now['replicas'][0]['pid']}/environ").read_bytes()
    assert b"GPULAYER_REPLICAS=2\0" in environment, "a new run knows how many there are now"
    answer = daemon.ask("POST", "/v1/jobs/grows/stop", {"replica": 1, "shrink": True})
    assert (answer.status, answer.json["replicas"], answer.json["stopped"]) == (202, 1, [1])
    for body in ({}, {"replicas": -1}, {"replicas": 10_001}, {"replicas": "2"}):
        assert daemon.ask("POST", "/v1/jobs/grows/scale", body).status == 400
    assert daemon.ask("POST", "/v1/jobs/grows/stop", {"replica": 1}).status == 404
    assert daemon.ask("POST", "/v1/jobs/grows/stop", {"replica": 0, "shrink": True}).status == 409
    daemon.ask("POST", "/v1/jobs/grows/cancel")
    assert daemon.ask("POST", "/v1/jobs/grows/scale", {"replicas": 2}).status == 409


def test_replicas_that_start_together_are_numbered_without_a_gap(daemon: Daemon) -> None:
    """They take $GPULAYER_REPLICA for their rank, which then was as high as $GPULAYER_REPLICAS."""
    daemon.ask("POST", "/v1/jobs", service(name="ranks", replicas=3, spread="any", on_worker_loss="service"))
    refused = daemon.ask("POST", "/v1/jobs/ranks/stop", {"replica": 0, "shrink": True})
    assert (refused.status, "gpulayer job scale ranks 2" in refused.json["hint"]) == (409, True)
    assert daemon.ask("POST", "/v1/jobs/ranks/stop", {"replica": 2, "shrink": True}).json["stopped"] == [2]
    assert daemon.ask("POST", "/v1/jobs/ranks/scale", {"replicas": 1}).json["stopped"] == [1]
    daemon.ask("POST", "/v1/jobs/ranks/cancel")


def test_a_replica_is_known_by_its_index_when_others_were_scaled_away(daemon: Daemon) -> None:
    """Its place among those that are left was taken for it: another host was blocked, or the answer was 500."""
    daemon.ask("POST", "/v1/jobs", service(name="gap", replicas=3, spread="any"))
    daemon.wait_for("gap", lambda status: status["ready"] == 3)
    for index in (0, 1):
        assert daemon.ask("POST", "/v1/jobs/gap/stop", {"replica": index, "shrink": True}).status == 202
    daemon.wait_for("gap", lambda status: len(status["replicas"]) == 1)
    for method, path in (("POST", "/v1/nodes/gap.0/block"), ("POST", "/v1/jobs/gap.0/restart")):
        gone = daemon.ask(method, path)
        assert gone.status == 404
        pin(gone.json["message"])
        assert "replica 2" in gone.json["hint"]
    assert daemon.ask("GET", "/v1/jobs/gap.0/explain").status == 404
    assert daemon.ask("GET", "/v1/jobs/gap.0/logs").status == 200, "they are kept"
    (node,) = daemon.ask("GET", "/v1/nodes").json
    uuid = node["devices"][0]["uuid"]
    blocked = daemon.ask("POST", "/v1/nodes/gap.2/block", {"gpu": uuid.removeprefix(f"{node['id']}-")})
    assert blocked.status == 200
    assert (blocked.json["gpu"], blocked.json["blocks"][0]["reason"]) == (uuid, "gap.2")
    assert daemon.ask("POST", f"/v1/nodes/{blocked.json['id']}/unblock").json["gpu"] is None
    daemon.ask("POST", "/v1/jobs/gap/cancel")


def test_a_batch_is_not_restarted_and_is_said_not_to_be(daemon: Daemon) -> None:
    job = daemon.submit(*SLEEP)
    before = daemon.wait_for(job, lambda status: status["state"] == "running")["replicas"][0]
    for path in (f"/v1/jobs/{job}/restart", f"/v1/jobs/{job}.0/restart"):
        answer = daemon.ask("POST", path)
        assert answer.status == 409
        assert "batch" in answer.json["message"]
    assert not [event for event in daemon.documents(f"/v1/jobs/{job}/events") if "restart" in event["kind"]]
    assert daemon.status(job)["replicas"][0]["pid"] == before["pid"]
    assert daemon.ask("POST", f"/v1/jobs/{job}/cancel").status == 202


@pytest.mark.full
def test_a_name_whose_job_is_stopping_is_refused_with_how_to_wait_for_it(daemon: Daemon) -> None:
    script = "trap '' TERM; echo armed; while :; do sleep 0.05; done"
    body = {"command": ["sh", "-c", script], "name": "leaving", "stop_grace_seconds": 6}
    assert daemon.ask("POST", "/v1/jobs", body).status == 201
    daemon.wait_for_output("leaving", "armed")
    assert "cancel" in daemon.ask("POST", "/v1/jobs", body).json["hint"]
    assert daemon.ask("POST", "/v1/jobs/leaving/cancel").status == 202
    refused = daemon.ask("POST", "/v1/jobs", body)
    assert refused.status == 409
    assert "is stopping" in refused.json["hint"]
    assert "wait" in refused.json["hint"]
    daemon.wait_for_end("leaving")
    again = daemon.ask("POST", "/v1/jobs", body | {"command": ["true"]})
    assert again.status == 201
    daemon.wait_for_end(again.json["id"])


def test_a_failed_run_shows_its_exit_and_its_last_lines(daemon: Daemon) -> None:
    job = daemon.submit("sh", "-c", "echo about to fail; exit 3")
    status = daemon.wait_for_end(job)
    replica = status["replicas"][0]
    assert status["state"] == "failed"
    assert status["reason"]["code"] == "exit_nonzero"
    assert replica["last_exit"]["code"] == 3
    assert "about to fail" in replica["last_lines"]


def test_what_waits_says_why_and_explain_names_the_node(daemon: Daemon) -> None:
    job = daemon.submit("true", name="greedy", gpus=64)
    status = daemon.status(job)
    assert status["state"] == "waiting"
    assert status["reason"]["code"] == "never_fits"
    explained = daemon.ask("GET", "/v1/jobs/greedy/explain").json
    assert explained["replicas"][0]["refusals"][0]["text"]
    assert explained["replicas"][0]["why"]
    assert "fits on" not in str(explained["replicas"][0])
    seen = daemon.ask("GET", "/v1/status").json
    assert any(each["name"] == "greedy" for each in seen["queued"])
    daemon.ask("POST", "/v1/jobs/greedy/cancel")


def test_devices_say_who_holds_them(daemon: Daemon) -> None:
    job = daemon.submit(*SLEEP, name="holder", gpus=0.5)
    daemon.wait_for(job, lambda status: status["state"] == "running")
    (node,) = daemon.ask("GET", "/v1/nodes").json
    held = [device for device in node["devices"] if any(holder["job"] == job for holder in device["held_by"])]
    assert len(held) == 1
    assert held[0]["share_free"] == 0.5 or held[0]["share_free"] == 0
    stock = daemon.ask("GET", "/v1/status").json["gpus"]
    assert stock[0]["model"] == "Test A100"
    assert stock[0]["all"] == 2
    metrics = daemon.ask("GET", "/metrics").body.decode()
    assert 'gpulayer_gpus_all{model="Test A100"} 2.0' in metrics
    found = re.findall(r'gpulayer_gpus\{model="Test A100",state="(\w+)"\} (\d)\.0', metrics)
    by_state = {state: int(count) for state, count in found}
    assert by_state.keys() == {"idle", "held", "reserved", "foreign", "unhealthy", "blocked", "away"}
    assert sum(by_state.values()) == 2
    assert by_state["held"] >= 1
    assert "gpulayer_log_index" in metrics
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")


def test_an_audit_of_a_quiet_node_finds_nothing(daemon: Daemon) -> None:
    report = daemon.ask("GET", "/v1/audit").json
    assert set(report) == {"checked_at_utc", "differences", "replicas_checked", "processes_seen", "nodes"}
    everywhere = daemon.ask("GET", "/v1/audit?all=1").json
    assert everywhere["nodes"] == report["nodes"], "it is the only node"


def test_leaving_is_refused_while_something_lives(daemon: Daemon) -> None:
    job = daemon.submit(*SLEEP)
    answer = daemon.ask("POST", "/v1/leave", {})
    assert answer.status == 409
    assert "stop-all" in answer.json["hint"]
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")


def test_a_kept_connection_serves_one_request_after_another(daemon: Daemon) -> None:
    connection = daemon.connect()
    for _ in range(50):
        connection.request("GET", "/v1/status")
        response = connection.getresponse()
        assert response.status == 200
        response.read()
    connection.request("HEAD", "/v1/status")
    response = connection.getresponse()
    assert (response.status, response.read()) == (200, b"")
    connection.close()


@pytest.mark.full
def test_leaving_with_stop_all_ends_everything_and_then_the_daemon(own_daemon: Daemon) -> None:
    job = own_daemon.submit("sh", "-c", "trap 'sleep 3; exit' TERM; echo up; while :; do sleep 0.05; done")
    own_daemon.wait_for_output(job, "up")
    own_daemon.submit("true", gpus=64)
    answer = own_daemon.ask("POST", "/v1/leave", {"stop_all": True})
    told = [json.loads(line) for line in answer.body.splitlines() if line.strip()]
    assert told[0]["state"] == "stopping"
    assert told[-1] == {"state": "left"}
    assert own_daemon.process.wait(60) == 0
    assert not own_daemon.socket_path.exists()


def test_a_rerun_of_the_failed_tasks_includes_the_cancelled_ones(daemon: Daemon) -> None:
    job = daemon.submit("true", name="swept", completions=3, labels={"nowhere": "1"})
    assert daemon.ask("POST", f"/v1/jobs/{job}/stop", {"replica": 1}).status == 202
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    daemon.wait_for_end(job)
    refusal = daemon.ask("POST", f"/v1/jobs/{job}/restart").json
    assert (refusal["message"], refusal["hint"]) == (
        "swept is a batch job, and only services can be restarted",
        "run it again with gpulayer job rerun swept",
    )
    again = daemon.ask("POST", f"/v1/jobs/{job}/rerun", {"failed": True}).json
    daemon.ask("POST", f"/v1/jobs/{again['id']}/cancel")
    assert (again["name"], again["rerun_of"], again["tasks"]) == ("swept", job, 3)


def test_a_job_in_a_workdir_is_neither_restarted_nor_given_a_bundle(daemon: Daemon) -> None:
    job = daemon.submit("true", name="shares", workdir="/srv/app", labels={"nowhere": "1"})
    assert daemon.ask("POST", "/v1/jobs/shares.0/restart").json["message"] == (
        "shares.0 cannot be restarted: it is a batch job, and no retry of it waits for a node's daemon"
    )
    conflict = daemon.ask("POST", "/v1/jobs/shares.0/restart", {"replicas": [1]})
    assert (conflict.status, conflict.json["hint"]) == (400, "remove one of them")
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    daemon.wait_for_end(job)
    refusal = daemon.ask("POST", f"/v1/jobs/{job}/rerun", {"bundle": "0" * 64})
    assert (refusal.status, refusal.json["message"]) == (
        409,
        "job shares runs in a --workdir, so it cannot have a bundle",
    )


def test_a_cluster_with_a_leader_is_not_recovered(daemon: Daemon) -> None:
    node = daemon.ask("GET", "/v1/whoami").json["node"]
    refusal = daemon.ask("POST", "/v1/cluster/recover", {})
    assert (refusal.status, refusal.json["message"]) == (409, f"{node} is the leader, so there is nothing to recover")


def test_a_node_lists_a_replica_as_stopping_once_its_job_is_cancelled(daemon: Daemon) -> None:
    job = daemon.submit("sh", "-c", "trap '' TERM; echo deaf; sleep 60", name="deaf", stop_grace_seconds=60)
    daemon.wait_for_output(job, "deaf")
    node = daemon.ask("GET", "/v1/whoami").json["node"]

    def left() -> list[Any]:
        return [each for each in daemon.ask("GET", f"/v1/nodes/{node}/drain").json["left"] if each["job"] == job]

    running = {"job": job, "name": "deaf", "replica": 0, "kind": "batch", "stopping": False, "waits_for": None}
    assert left() == [running]
    daemon.ask("POST", f"/v1/jobs/{job}/cancel")
    assert left() == [running | {"stopping": True}]
    daemon.ask("POST", f"/v1/jobs/{job}/cancel", {"force": True})


def test_a_dry_run_of_apply_awaits_nothing(daemon: Daemon) -> None:
    body = {"set": "tried", "description": {"services": {"tried": {"spec": service()}}}, "dry_run": True}
    answer = daemon.ask("POST", "/v1/apply", body)
    assert answer.status == 200, answer
    applied = answer.json
    assert [(each["path"], each["action"], each["job_id"]) for each in applied.pop("changes")] == [
        ("services.tried", "create", None)
    ]
    empty = ("leftovers", "spared", "adoptable", "adopted", "paused", "handovers", "awaited")
    assert applied == {"set": "tried", "unchanged": 0, "remaining": 0} | {key: [] for key in empty}
