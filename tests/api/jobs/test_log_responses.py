"""Read and follow the output of replicas on this node and on others."""

import shutil

import pytest

from tests.api.lab import Lab


@pytest.fixture
def lab(tmp_path):
    return Lab(directory=tmp_path)


def lines(client, path, **options):
    found = client.quietly.get(f"/v1/jobs/{path}", **options)
    return [f"{each['replica']}.{each['attempt']}.{each['run']} {each['text']}" for each in found if each]


def with_two_runs(lab):
    lab.serve(lab.alice, "web", replicas=2)
    for run in (1, 2):
        for replica in (0, 1):
            lab.wait(1)
            lab.write_output("web", f"run {run} of {replica}\n", replica=replica, run=run)
            lab.set_status("web", replica, run=run)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("web/logs", ["0.1.1 run 1 of 0", "1.1.1 run 1 of 1", "0.1.2 run 2 of 0", "1.1.2 run 2 of 1"]),
        ("web.1/logs", ["1.1.1 run 1 of 1", "1.1.2 run 2 of 1"]),
        ("web.0/logs?replica=0&run=2", ["0.1.2 run 2 of 0"]),
        ("web/logs?replica=1&tail=1", ["1.1.2 run 2 of 1"]),
        ("web/logs?tail=0", []),
        ("web/logs?previous=true&follow=true", ["0.1.1 run 1 of 0", "1.1.1 run 1 of 1"]),
        ("web/logs?since=1800000002.5", ["0.1.2 run 2 of 0", "1.1.2 run 2 of 1"]),
    ],
)
def test_the_output_of_replicas_is_selected_and_merged_by_time(lab, path, expected):
    with_two_runs(lab)
    assert lines(lab.alice, path) == expected


def test_a_reader_resumes_after_an_offset_and_then_ignores_the_tail(lab):
    with_two_runs(lab)
    offset = lab.alice.quietly.get("/v1/jobs/web/logs")[1]["offset"]
    rest = ["0.1.2 run 2 of 0", "1.1.2 run 2 of 1"]
    assert lines(lab.alice, f"web/logs?after={offset}&tail=1") == rest
    assert lines(lab.alice, "web/logs", headers={"last-event-id": offset}) == rest


def test_a_follower_gets_new_attempts_and_new_replicas_until_the_job_ends(lab):
    id = lab.serve(lab.alice, "web")
    lab.write_output("web", "first\n")
    lab.alice.quietly.post("/v1/jobs/web/stop", {"replica": 0})
    lab.alice.quietly.post("/v1/jobs/web/scale", {"replicas": 2})
    lab.after(1, lab.settle)
    lab.after(2, lambda: lab.write_output("web", "again\n"))
    lab.after(4, lambda: lab.write_output("web", "added\n", replica=1))
    lab.after(6, lambda: lab.cancel(id))
    assert lines(lab.alice, "web/logs?follow=true") == ["0.1.1 first", "0.2.1 again", "1.1.1 added"]
    assert lab.now_utc < 1_800_000_010


def test_a_tail_as_shown_has_only_the_last_state_of_a_progress_bar(lab):
    lab.run(lab.alice, "train")
    lab.write_output("train", "start\n10%\r50%\r100%\ndone\n")
    assert lines(lab.alice, "train/logs?tail=2&as_shown=true") == ["0.1.1 100%", "0.1.1 done"]
    assert lines(lab.alice, "train/logs?tail=2") == ["0.1.1 10%\r50%\r100%", "0.1.1 done"]


def test_output_that_cannot_be_read_is_explained(lab, snapshot):
    lab.run(lab.alice, "live", node="gpu2")
    lab.write_output("live", "hello\n")
    lab.run(lab.alice, "done", node="gpu1")
    lab.write_output("done", "bye\n")
    lab.finish("done")
    shutil.rmtree(lab.nodes["gpu1"].sandboxes.root)
    lab.bob.get("/v1/jobs/live/logs")
    for query in ("previous=true", "previous=true&run=1", "replica=1"):
        lab.alice.get(f"/v1/jobs/live/logs?{query}")
    lab.alice.get("/v1/jobs/live.0/logs?replica=1")
    lab.alice.get("/v1/jobs/done/logs")
    lab.submit(lab.alice, "sweep", completions=20000)
    lab.alice.get("/v1/jobs/sweep/logs")
    lab.set_node("gpu2", "silent")
    lab.alice.get("/v1/jobs/live/logs")
    assert lab.transcript == snapshot


def test_without_a_leader_only_a_caller_who_may_read_every_job_gets_output(lab, snapshot):
    lab.serve(lab.alice, "web", node="gpu2")
    lab.write_output("web", "hello\n")
    clients = [lab.alice.at("gpu2"), lab.ada.at("gpu2")]
    for client in clients:
        client.quietly.get("/v1/whoami")
    lab.lose_leader()
    for client in clients:
        client.get("/v1/jobs/web/logs")
    assert lab.transcript == snapshot
