"""List and watch jobs, and show their status to their owner and to others."""

import pytest

from tests.api.lab import START_UTC, Lab


@pytest.fixture(scope="module")
def with_jobs():
    lab = Lab()
    lab.ran(lab.alice, "lr-1", workdir="/home/alice/gpt")
    lab.run(lab.bob, "lr-2", workdir="/home/alice/gpt/sub")
    lab.wait(100)
    lab.run(lab.alice, "lr-3", workdir="/home/alice/gpt2")
    lab.serve(lab.sam, "web")
    return lab


@pytest.mark.parametrize(
    ("caller", "query", "expected"),
    [
        ("alice", "", ["web", "lr-3", "lr-2"]),
        ("alice", "state=ended", ["lr-1"]),
        ("alice", "state=all&mine=true", ["lr-3", "lr-1"]),
        ("alice", "owner=bob", ["lr-2"]),
        ("alice", "state=all&names=lr-*", ["lr-3", "lr-1"]),
        ("alice", "names=lr-*&owner=bob", ["lr-2"]),
        ("ada", "names=lr-*,web", []),
        ("alice", f"state=all&since_utc={START_UTC + 100}", ["web", "lr-3"]),
        ("alice", "state=all&directory=/home/alice/gpt", ["lr-1"]),
        ("ada", "state=all&directory=/home/alice/gpt/", ["lr-2", "lr-1"]),
        ("ada", "directory=/link&real_directory=/home/alice/gpt2", ["lr-3"]),
    ],
)
def test_a_list_has_the_jobs_that_pass_every_filter_newest_first(with_jobs, caller, query, expected):
    listed = getattr(with_jobs, caller).quietly.get(f"/v1/jobs?{query}")
    assert [each["name"] for each in listed["jobs"]] == expected


def test_a_list_continues_after_its_cursor(with_jobs):
    first = with_jobs.bob.quietly.get("/v1/jobs?state=all&limit=3")
    second = with_jobs.bob.quietly.get(f"/v1/jobs?state=all&limit=3&cursor={first['next']}")
    assert (len(first["jobs"]), first["remaining"]) == (3, 1)
    assert ([each["name"] for each in second["jobs"]], second["next"], second["remaining"]) == (["lr-1"], None, 0)


def test_only_the_owner_sees_the_command_and_the_details_of_a_job(snapshot, tmp_path):
    lab = Lab(directory=tmp_path)
    lab.run(lab.alice, "train", gpus=2, node="gpu2", env={"A": "1"})
    lab.write_output("train", "CUDA out of memory\n")
    lab.finish("train", 3)
    lab.run(lab.sam, "busy", gpus=2, node="gpu1")
    lab.submit(lab.alice, "queued", gpus=1, node="gpu1")
    for client in (lab.alice, lab.bob):
        client.get("/v1/jobs?owner=alice")
        client.get("/v1/jobs/train")
    lab.alice.get("/v1/jobs/queued")
    lab.bob.get("/v1/jobs/train/spec")
    lab.alice.get("/v1/jobs/train/spec", only=("name", "env", "revision"))
    assert lab.transcript == snapshot


def test_a_watch_sends_each_new_state_once_and_ends_with_the_job():
    lab = Lab()
    id = lab.submit(lab.alice, "train")
    lab.after(1, lab.settle)
    lab.after(2, lab.changes.notify)
    lab.after(20, lambda: lab.finish(id))
    documents = lab.bob.quietly.get("/v1/jobs/train/watch")
    assert [each and each["state"] for each in documents] == ["waiting", "running", None, "succeeded"]


def test_the_hints_for_an_ended_job_use_its_id_once_another_has_its_name(tmp_path):
    lab = Lab(directory=tmp_path)
    id = lab.ran(lab.alice, "train", exit_code=3)
    assert lab.alice.quietly.get(f"/v1/jobs/{id}")["reason"]["hint"] == "see `gpulayer job logs train`"
    lab.submit(lab.alice, "train")
    status = lab.alice.quietly.get(f"/v1/jobs/{id}")
    assert [each["reason"]["hint"] for each in (status, *status["replicas"])] == [f"see `gpulayer job logs {id}`"] * 2
    (watched,) = lab.alice.quietly.get(f"/v1/jobs/{id}/watch")
    assert watched["reason"] == status["reason"]


def test_the_last_lines_are_those_of_a_few_failed_tasks_or_of_the_named_one(tmp_path):
    lab = Lab(directory=tmp_path)
    lab.run(lab.alice, "sweep", completions=5, parallelism=5, max_failures=5, node="gpu2")
    for task in range(5):
        lab.write_output("sweep", f"error {task}\n", replica=task)
    for task in range(4):
        lab.finish("sweep", 3, replica=task)

    def last_lines(query):
        replicas = lab.alice.quietly.get(f"/v1/jobs/sweep{query}")["replicas"]
        return [line for each in replicas for line in each["last_lines"]]

    assert len(last_lines("")) == 3
    assert last_lines("?task=3") == ["error 3"]
    assert last_lines("?task=4") == []
    lab.set_node("gpu2", "silent")
    assert last_lines("?task=3") == ["(cannot reach gpu2: it is silent)"]


def test_the_table_of_results_has_a_row_for_each_job_or_task_of_the_caller(tmp_path, monkeypatch):
    monkeypatch.setattr("gpulayer.api.jobs.reported_results.ROWS_PER_PAGE", 2)
    lab = Lab(directory=tmp_path)
    lab.ran(lab.bob, "other")
    lab.run(lab.alice, "train", gpus=2)
    lab.wait(1800)
    lab.finish("train", 3)
    lab.serve(lab.alice, "web")
    lab.run(lab.alice, "sweep", completions=3, parallelism=3)
    lab.finish("sweep", replica=0)
    lab.submit(lab.alice, "queued")
    pages = [lab.alice.quietly.get("/v1/reported-results?state=all")]
    while cursor := pages[-1]["next"]:
        pages.append(lab.alice.quietly.get(f"/v1/reported-results?state=all&cursor={cursor}"))
    assert [[(row["name"], row["task"], row["state"]) for row in page["rows"]] for page in pages] == [
        [("queued", None, "waiting"), ("sweep", 0, "succeeded")],
        [("sweep", 1, "running"), ("sweep", 2, "running")],
        [("train", None, "failed")],
    ]
    assert pages[-1]["rows"][0]["gpu_hours"] == 1.0
