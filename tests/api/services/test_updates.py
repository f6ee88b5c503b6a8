"""A service that is changed over HTTP: what is asked for, what is refused, and what was before."""

import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.api.jobs.streams import next_document, open_stream
from tests.wording import pin

if TYPE_CHECKING:
    from tests.api.conftest import Daemon

FAST = {"min_healthy_seconds": 0}


def service(**keys: Any) -> dict[str, Any]:
    return {"kind": "service", "command": ["sleep", "60"], "port": False, **keys}


def is_over(status: dict[str, Any]) -> bool:
    return status["rollout"] is None


@pytest.mark.full
def test_a_merge_patch_changes_what_it_names_and_nothing_else(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="web", env={"A": "1", "B": "2"}, timeout_seconds=900))
    before = daemon.ask("GET", "/v1/jobs/web/spec").json
    daemon.wait_for("web", lambda status: status["ready"] == 1)
    changes = {"env": {"A": None, "C": "3"}, "timeout_seconds": None, "command": ["sleep", "61"]}
    answer = daemon.ask("POST", "/v1/jobs/web/update", {"changes": changes, **FAST})
    assert answer.status == 202
    assert (answer.json["revision"], answer.json["was"], answer.json["warning"]) == (2, 1, None)
    assert set(answer.json["changed"]) == {"env.A", "env.C", "timeout_seconds", "command"}
    now = daemon.ask("GET", "/v1/jobs/web/spec").json
    changed = {"env": {"B": "2", "C": "3"}, "timeout_seconds": None, "command": ["sleep", "61"], "revision": 2}
    assert now == before | changed
    status = daemon.wait_for("web", is_over)
    assert (status["replicas"][0]["revision"], status["replicas"][0]["attempt"]) == (2, 2)

    history = daemon.ask("GET", "/v1/jobs/web/history").json
    assert [(each["revision"], each["state"]) for each in history] == [(2, "current"), (1, "replaced")]
    assert history[1]["specification"] == before
    answer = daemon.ask("POST", "/v1/jobs/web/rollback", FAST)
    assert (answer.status, answer.json["revision"]) == (202, 3)
    daemon.wait_for("web", is_over)
    assert daemon.ask("GET", "/v1/jobs/web/spec").json == before | {"revision": 3}
    assert daemon.ask("POST", "/v1/jobs/web/rollback", {"to": 9}).status == 404
    daemon.ask("POST", "/v1/jobs/web/cancel")
    assert daemon.ask("POST", "/v1/jobs/web/update", {"changes": {"priority": 1}}).status == 409


@pytest.mark.full
def test_a_change_that_only_the_leader_reads_interrupts_nobody(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="calm"))
    before = daemon.wait_for("calm", lambda status: status["ready"] == 1)["replicas"][0]
    answer = daemon.ask("POST", "/v1/jobs/calm/update", {"changes": {"priority": 70}})
    assert answer.json["changed"] == ["priority"]
    now = daemon.status("calm")
    assert (now["state"], now["revision"], now["priority"]) == ("running", 2, 70)
    assert (now["replicas"][0]["pid"], now["replicas"][0]["revision"]) == (before["pid"], 2)
    same = daemon.ask("POST", "/v1/jobs/calm/update", {"changes": {"priority": 70}})
    assert (same.status, same.json["revision"], same.json["changed"]) == (202, 2, [])
    answer = daemon.ask("POST", "/v1/jobs/calm/update", {"changes": {}, "renew": True, **FAST})
    assert (answer.json["revision"], answer.json["changed"]) == (3, [])
    assert daemon.wait_for("calm", is_over)["replicas"][0]["pid"] != before["pid"]
    daemon.ask("POST", "/v1/jobs/calm/cancel")


@pytest.mark.full
def test_back_means_before_the_update_and_never_to_what_was_given_up(daemon: Daemon) -> None:
    """Who took back a --renew got an older revision. Who went back twice was at the one that they had fled from."""
    asked = {"name": "web2", "env": {"V": "1"}}
    daemon.ask("POST", "/v1/jobs", service(**asked))
    daemon.wait_for("web2", lambda status: status["ready"] == 1)
    daemon.ask("POST", "/v1/jobs/web2/update", {"changes": {"env": {"V": "2"}}, **FAST})
    before = daemon.wait_for("web2", is_over)["replicas"][0]

    def taken_back(update: dict[str, Any]) -> None:
        daemon.ask("POST", "/v1/jobs/web2/update", {**update, "min_healthy_seconds": 600})
        daemon.wait_for("web2", lambda status: (status["replicas"][0]["successor"] or {}).get("state") == "ready")
        assert daemon.ask("POST", "/v1/jobs/web2/rollback").status == 202
        now = daemon.wait_for("web2", is_over)
        assert daemon.ask("GET", "/v1/jobs/web2/spec").json["env"] == {"V": "2"}
        assert now["replicas"][0]["pid"] == before["pid"]

    taken_back({"changes": {}, "renew": True})
    taken_back({"changes": {"env": {"V": "3"}}})
    states = [each["state"] for each in daemon.ask("GET", "/v1/jobs/web2/history").json]
    assert states == ["current", "unfinished", "replaced", "unfinished", "replaced", "replaced"]
    daemon.ask("POST", "/v1/jobs/web2/rollback", FAST)
    assert daemon.ask("GET", "/v1/jobs/web2/spec").json["env"] == {"V": "1"}
    daemon.ask("POST", "/v1/jobs/web2/cancel")


@pytest.mark.full
def test_who_goes_back_after_it_went_back_by_itself_is_told_so_and_is_not_taken_further(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="web3", env={"V": "1"}))
    daemon.wait_for("web3", lambda status: status["ready"] == 1)
    daemon.ask("POST", "/v1/jobs/web3/update", {"changes": {"env": {"V": "2"}}, **FAST})
    daemon.wait_for("web3", is_over)
    daemon.ask("POST", "/v1/jobs/web3/update", {"changes": {"command": ["false"]}, "min_healthy_seconds": 600})
    daemon.wait_for("web3", lambda status: status["revision"] == 4 and is_over(status))
    answer = daemon.ask("POST", "/v1/jobs/web3/rollback")
    assert answer.status == 409
    pin(answer.json["message"])
    assert daemon.ask("POST", "/v1/jobs/web3/rollback", {"to": 1, **FAST}).status == 202
    assert daemon.ask("GET", "/v1/jobs/web3/spec").json["env"] == {"V": "1"}
    daemon.ask("POST", "/v1/jobs/web3/cancel")


@pytest.mark.full
def test_a_restart_of_all_takes_along_what_has_ended_for_good(daemon: Daemon) -> None:
    command = ["sh", "-c", "[ $GPULAYER_REPLICA = 1 ] || exit 3; exec sleep 60"]
    more = {"replicas": 2, "spread": "any", "max_restarts": 0, "on_replica_end": "keep"}
    daemon.ask("POST", "/v1/jobs", service(name="frail", **more) | {"command": command})
    daemon.wait_for("frail", lambda status: [each["state"] for each in status["replicas"]] == ["ended", "ready"])
    assert daemon.ask("POST", "/v1/jobs/frail/restart").json["replicas"] == [0, 1]
    assert daemon.wait_for("frail", lambda status: status["replicas"][0]["attempt"] == 2)
    daemon.ask("POST", "/v1/jobs/frail/cancel")


def test_what_cannot_be_changed_is_refused_and_changes_nothing(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="firm"))
    daemon.ask("POST", "/v1/jobs", {"name": "once", "command": ["sleep", "60"]})
    for body, status in (
        ({}, 400),
        ({"changes": {"gpu": 1}}, 400),
        ({"changes": {"gpu": None}}, 400),
        ({"changes": {"gpus": "two"}}, 400),
        ({"changes": {"name": "other"}}, 409),
        ({"changes": {"on_worker_loss": "service"}}, 409),
        ({"changes": {"priority": 7}, "revision": 5}, 409),
        ({"changes": {"priority": 7}, "max_unavailable": 0}, 400),
    ):
        answer = daemon.ask("POST", "/v1/jobs/firm/update", body)
        assert answer.status == status, answer.json
        pin(answer.json["message"])
    assert daemon.ask("POST", "/v1/jobs/once/update", {"changes": {"cpus": 1}}).status == 409
    assert daemon.ask("POST", "/v1/jobs/firm/rollback").status == 409, "there is nothing earlier"
    assert daemon.status("firm")["revision"] == 1
    for name in ("firm", "once"):
        daemon.ask("POST", f"/v1/jobs/{name}/cancel")


def shell(said: str) -> list[str]:
    return ["sh", "-c", f"echo {said}; exec sleep 60"]


def test_what_a_new_revision_writes_is_read_while_it_starts_and_after_it_failed(daemon: Daemon, tmp_path: Path) -> None:
    """Only what served could be read, and the question was why the new one was not ready."""
    daemon.ask("POST", "/v1/jobs", service(name="llm", command=shell("old")))
    daemon.wait_for("llm", lambda status: status["ready"] == 1)
    # It listens nowhere, so it is never ready.
    script = 'echo loading; until [ -e "$0" ]; do sleep 0.1; done; exit 3'
    changes = {"command": ["sh", "-c", script, str(tmp_path / "fail")], "port": True}
    daemon.ask("POST", "/v1/jobs/llm/update", {"changes": changes})
    daemon.wait_for_output("llm", "loading")
    lines = daemon.documents("/v1/jobs/llm/logs")
    assert [line["at_utc"] for line in lines] == sorted(line["at_utc"] for line in lines)
    said = [(line["text"], line["revision"]) for line in lines if line["kind"] == "output"]
    assert said == [("old", 1), ("loading", 2)]
    assert any(line["text"].startswith("run 1 started (first start of revision 2, port") for line in lines)
    for query in ("tail=10", "run=1"):
        said = [(line["text"], line["revision"]) for line in daemon.documents(f"/v1/jobs/llm/logs?{query}")]
        assert {("old", 1), ("loading", 2)} <= set(said)

    (tmp_path / "fail").touch()
    daemon.wait_for("llm", lambda _: b"ended (cancelled)" in daemon.ask("GET", "/v1/jobs/llm/logs").body)
    lines = daemon.documents("/v1/jobs/llm/logs")
    said = [(line["text"], line["revision"]) for line in lines if line["kind"] == "output" and line["run"] == 1]
    # What served before is of the revision now that was gone back to.
    assert said == [("old", 3), ("loading", 2)]
    for place, line in enumerate(lines):
        rest = daemon.documents(f"/v1/jobs/llm/logs?after={line['offset']}")
        assert [each["text"] for each in rest] == [each["text"] for each in lines[place + 1 :]], place
    daemon.ask("POST", "/v1/jobs/llm/cancel")


def test_who_follows_an_update_reads_nothing_of_revisions_that_failed_before(daemon: Daemon) -> None:
    """When the new copy took over, all of what two others had written came as if it were news."""
    daemon.ask("POST", "/v1/jobs", service(name="llm2", command=shell("first")))
    daemon.wait_for("llm2", lambda status: status["ready"] == 1)
    for number in range(2):
        daemon.ask("POST", "/v1/jobs/llm2/update", {"changes": {"command": ["sh", "-c", f"echo bad {number}; exit 3"]}})
        daemon.wait_for("llm2", is_over)
    # Until its node has released it, the copy that failed is among those whose tail is read.
    daemon.wait_for("llm2", lambda _: daemon.documents("/v1/jobs/llm2.0/logs?tail=1")[0]["text"] == "first")
    lines = daemon.documents("/v1/jobs/llm2/logs")
    written = [line["text"] for line in lines if line["kind"] == "output" and line["run"] == 1]
    assert written == ["first", "bad 0", "bad 1"]
    assert [line["at_utc"] for line in lines] == sorted(line["at_utc"] for line in lines)
    response = open_stream(daemon, "/v1/jobs/llm2.0/logs?follow=1&tail=1")
    seen = [next_document(response)]
    daemon.ask("POST", "/v1/jobs/llm2/update", {"changes": {"command": shell("last")}, **FAST})
    while seen[-1]["text"] != "last":
        seen.append(next_document(response))
    response.close()
    assert [line["text"] for line in seen if line["kind"] == "output"] == ["first", "last"]
    # Nor does who goes on from there.
    response = open_stream(daemon, f"/v1/jobs/llm2.0/logs?follow=1&after={seen[0]['offset']}")
    seen = [next_document(response)]
    while seen[-1]["text"] != "last":
        seen.append(next_document(response))
    response.close()
    assert [line["text"] for line in seen if line["kind"] == "output"] == ["last"]
    daemon.ask("POST", "/v1/jobs/llm2/cancel")


@pytest.mark.full
def test_the_tail_of_ended_runs_shows_a_crash_that_follows_a_failed_update(daemon: Daemon) -> None:
    daemon.ask("POST", "/v1/jobs", service(name="web4"))
    daemon.wait_for("web4", lambda status: status["ready"] == 1)
    daemon.ask("POST", "/v1/jobs/web4/update", {"changes": {"command": ["false"]}, "min_healthy_seconds": 600})
    replica = daemon.wait_for("web4", lambda status: status["revision"] == 3 and is_over(status))["replicas"][0]
    os.kill(replica["pid"], signal.SIGKILL)
    daemon.wait_for("web4", lambda status: status["ready"] == 1 and status["replicas"][0]["run"] == 2)
    assert b"killed by SIGKILL" in daemon.ask("GET", "/v1/jobs/web4/logs?previous=1&tail=3").body
    daemon.ask("POST", "/v1/jobs/web4/cancel")
