"""The optional lines of `job status`, the columns of `job list`, and the notes about files that stay behind."""

from gpulayer.cli.jobs.job_report import print_status
from gpulayer.cli.jobs.job_table import print_jobs
from gpulayer.cli.jobs.left_files import WrittenFiles, note_directories, note_results, note_staying_files
from gpulayer.model.errors import Unreachable
from tests.cli import transcripts
from tests.cli.statuses import (
    EXIT_1,
    JOB,
    NO_CAPACITY,
    NOW,
    batch,
    outlook,
    reason,
    replica,
    service,
    task_indices,
    tasks,
)

shown = transcripts.shown


def show_statuses(shown, statuses):
    for title, status in statuses.items():
        with shown.case(title):
            print_status(status, len(status["replicas"]))


def test_the_status_says_which_code_a_job_runs(shown):
    def with_code(**changes):
        code = {"basis": "git", "commit": "3f9c2d1" * 5, "changes": None, "program": None, "snapshot": None}
        code |= {"private": False, "task_directories": False, "left_out": []}
        return batch(replicas=[], workdir="/home/alice/p", origin={"code": code | changes})

    sweep = with_code(snapshot="/s/1/p", task_directories=True) | {"workdir": "/s/1/p/src"}
    show_statuses(
        shown,
        {
            "a commit": with_code(program="/usr/bin/python"),
            "changes in a snapshot": with_code(changes="a07be4" * 5, snapshot="/s/1"),
            "a private snapshot": with_code(commit=None, snapshot="/s/1", private=True),
            "outside Git": with_code(basis="files"),
            "outside Git, with a script": with_code(basis="files", changes="a07be4" * 5),
            "unknown code": with_code(basis="unknown"),
            "a file is left out": with_code(left_out=["data"], left_out_count=1),
            "more are left out": with_code(left_out=["data", "logs"], left_out_count=3),
            "a directory for each task": sweep,
            "a bundle": batch(replicas=[], git={"commit": "3f9c2d1" * 5, "dirty": False}, owner="bob", agent="t-1"),
            "a dirty bundle": batch(replicas=[], git={"commit": "3f9c2d1" * 5, "dirty": True}, command=[]),
            "an image": batch(replicas=[], image={"reference": "app:1", "digest": None}),
            "a pinned image": batch(replicas=[], image={"reference": "app:1", "digest": "app@sha256:" + "ab" * 32}),
        },
    )
    with shown.case("the directory of one task"):
        print_status(sweep, 0, task=3)
    assert shown.text == shown.snapshot


def test_the_status_says_what_a_job_has_done_and_where_its_files_are(shown):
    def left(state, **changes):
        commands = {"copy_command": "gpulayer job cp …", "restore_command": ""}
        fields = {"replica": 0, "attempt": 1, "node": "gpu2", "bytes": 0, "left_at_utc": None, "state": state}
        return fields | commands | changes

    moved = [{"at_utc": NOW - 20, "replica": 0, "attempt": 1, "text": "preempted by urgent"}]
    kept = left("kept", bytes=2048, left_at_utc=NOW - 20, restore_command="gpulayer job restore …")
    warnings = [{"text": "its code has changed", "replicas": "1"}, {"text": "it ran twice", "replicas": ""}]
    finished = replica("ended", index=1, result={"née": 1}, result_note="from attempt 1")
    show_statuses(
        shown,
        {
            "a result so far": batch(replica(result={"loss": 0.5}), gpu_hours=1.234, warnings=warnings),
            "two results": batch(replica(result={}), finished, gpu_hours=0.004, warnings=warnings),
            "its use": batch(replicas=[], use={"gpu_percent": 0, "gpu_memory_peak_mib": 2048, "memory_peak_mib": 512}),
            "no GPU": batch(replicas=[], use={"gpu_percent": None, "gpu_memory_peak_mib": None, "memory_peak_mib": 5}),
            "interrupted": batch(replica(attempt=3, attempts=3), interruptions=moved),
            "four attempts": batch(replica(attempt=4, attempts=4)),
            "six attempts": batch(replica(attempt=6, attempts=6, retries=4, preemptions=1, rank=0)),
            "two attempts in a workdir": batch(replica(attempt=2, attempts=2), workdir="/srv"),
            "a service has left files": service(replicas=[], interruptions=moved, left_files=[kept, left("lost")]),
            "and has ended": service(replicas=[], left_files=[kept], state="cancelled", ended_at_utc=NOW - 10),
            "other doubts": batch(
                replicas=[],
                overlaps=[{"text": "attempt 1 may still have run"}],
                set_aside=[{"paths": ["a.pt", "b.pt"], "command": "gpulayer job cp …"}],
                weight_sources=[{"text": "tune:out", "notes": ["it is an adapter"], "doubts": ["tune was retried"]}],
            ),
        },
    )
    assert shown.text == shown.snapshot


def test_the_status_of_a_service_explains_its_updates_and_its_scaling(shown):
    def scaled(**changes):
        limits = {"min_replicas": 0, "max_replicas": 4, "target_concurrency": 8, "scale_down_after_seconds": 300.4}
        unknown = dict.fromkeys(("load", "start_seconds", "throughput", "last_decision", "last_wake", "spare_replicas"))
        return service(replicas=[], autoscaling=limits | unknown | {"prepared_on": []} | changes)

    load = {"in_flight": 9, "held": 1, "requests_per_second": 2.345, "needed_replicas": 2, "limited_by": None}
    load |= {"backlog": None, "backlog_problem": None}
    phases = {"queue_seconds": 0.001, "stop_seconds": 2.0, "prepare_seconds": 0.25, "command_seconds": 10.0}
    pending = reason("dependency", "waiting for tune:out", "see tune")
    gateway = {"balance": "least", "hold_timeout_seconds": 60, "drain_timeout_seconds": 30, "private": False}
    got = [{"revision": 1, "weight_sources": []}, {"revision": 2, "weight_sources": [{"text": "a"}, {"text": "b"}]}]
    others = [{"name": "eval", "owner": "bob"}, {"name": "sweep", "owner": None}]
    show_statuses(
        shown,
        {
            "nothing is measured": scaled(expected_wait_seconds=None),
            "under load": scaled(load=load, start_seconds=12.34, throughput=1.234, expected_wait_seconds=0),
            "at its limit": scaled(load=load | {"limited_by": "max_replicas"}, expected_wait_seconds=4.2),
            "woken": scaled(
                last_wake=phases | {"seconds": 12.25, "ready_at_utc": NOW - 30, "was_prepared": False},
                spare_replicas=1,
                last_decision={"was": 0, "replicas": 1, "at_utc": NOW - 42, "text": "a request came"},
            ),
            "public": service(replicas=[], gateway=gateway | {"public": True, "keep_prefix": True}),
            "private": service(replicas=[], gateway=gateway | {"public": False, "keep_prefix": False, "private": True}),
            "shared": service(replicas=[], gateway=gateway | {"public": False, "keep_prefix": False, "shared": True}),
            "its next weights": service(replicas=[], pending_weights=pending, engine_builds=["llama.cpp 1 cuda"]),
            "its first weights": service(replicas=[], pending_weights=pending, reason=pending),
            "a missing update": service(replicas=[], missing_update={"reason": EXIT_1}, dropped_update=EXIT_1),
            "a dropped update": service(replicas=[], dropped_update=EXIT_1),
            "it uses models": batch(
                replicas=[], uses=[{"name": "a", "revision": 3, "got": []}, {"name": "b", "got": got}]
            ),
            "others wait for it": service(replicas=[], kept_for=others, reserved_for=others[:1]),
            "idle": service(replicas=[], state="idle", outlook=outlook()),
            "about to start": service(replicas=[], outlook=outlook("now")),
        },
    )
    assert shown.text == shown.snapshot


def test_the_status_details_replicas_and_groups_those_that_were_never_placed(shown):
    passed = {"passed": True, "at_utc": NOW - 4, "latency_seconds": 2.0, "status": 200, "summary": "HTTP 200"}
    timed_out = passed | {"passed": False, "status": None, "summary": "timed out", "output": ""}
    saved = {"node": "gpu1", "copy_node": "gpu2", "copied_at_utc": NOW - 9}
    waiting = [replica("waiting", NO_CAPACITY, index=index) for index in (2, 3, 4)]
    failed = [replica("ended", index=index, node=None, devices=[]) for index in range(9)]
    odd = ",".join(map(str, range(11, 93, 2)))
    show_statuses(
        shown,
        {
            "a passed check": service(replica(check={"last": passed | {"output": "ok"}, "failures": 0})),
            "a failed check": service(replica(check={"last": timed_out, "failures": 2}, endpoint_verified=False)),
            "a checkpoint": batch(replica(checkpoint=saved, devices=[{"uuid": "GPU-1", "share": 0.5}])),
            "without a copy": batch(replica(checkpoint=saved | {"copied_at_utc": None}, sandbox_state="reused")),
            "draining": service(replica(draining=[{"attempt": 1, "node": "gpu2", "reason": reason("draining", "")}])),
            "three wait": service(replica(), replica(index=1), *waiting, replica("waiting", index=5)),
            "a large array": batch(
                *failed,
                replica(index=9),
                tasks=tasks(100, failed=9, succeeded=41, running=1, parallelism=4, retries=2),
                task_indices=task_indices(failed="0-8", succeeded=odd, running="9"),
            ),
            "an ended array": batch(
                replicas=[],
                state="cancelled",
                tasks=tasks(waiting=10, parallelism=4),
                task_indices=task_indices(waiting="0-9"),
            ),
        },
    )
    assert shown.text == shown.snapshot


def test_the_job_list_has_the_columns_that_tell_its_jobs_apart(shown, monkeypatch):
    def listed(name, **changes):
        fields = {"name": name, "id": f"j-{name}", "replicas": 1, "node": "gpu1", "nodes": 1, "owner": "alice"}
        return batch() | fields | {"command_line": None, "queue_position": None, "warning_codes": []} | changes

    monkeypatch.setenv("HOME", "/home/alice")
    running = listed("a", command_line="python a.py", directory="/home/alice/p", started_at_utc=NOW - 40)
    queued = listed("b", state="waiting", ready=0, node=None, reason=NO_CAPACITY, queue_position=1)
    queued |= {"command_line": "python b.py", "directory": "/home/alice2"}
    ended = listed("a", id="j-old", state="failed", reason=EXIT_1, command_line="python a.py", gpus=0)
    ended |= {"started_at_utc": NOW - 50, "ended_at_utc": NOW - 46}
    looping = listed("web", crash_looping=True, reason=EXIT_1, warning=reason("crash_loop", "3 runs ended early"))
    lists = {
        "one job": [listed("a")],
        "running and queued": [running, queued],
        "namesakes": [running, ended],
        "two owners and an agent": [listed("a", agent="t-1"), listed("b", owner="bob"), listed("c", owner=None)],
        "a user's job": [listed("a", user_job=True, warning_codes=["code_changed"]), looping],
        "arrays": [
            listed("a", tasks=tasks(succeeded=3), reason=NO_CAPACITY),
            listed("b", tasks=tasks(succeeded=10), reason=reason("exit_zero", "done"), state="succeeded"),
        ],
        "a long endpoint": [listed("a-long-name-of-a-service", endpoint="[2001:db8:1234:5678::1]:20000")],
    }
    for title, jobs in lists.items():
        for columns in (None, 160, 80):
            with shown.case(f"{title}, {columns or 'no'} columns", columns=columns):
                print_jobs(jobs, wide=False)
    with shown.case("--wide in a pipe"):
        print_jobs([running, listed("c", agent="t-1")], wide=True)
    assert shown.text == shown.snapshot


def test_a_change_names_the_files_that_its_replicas_leave_behind(shown):
    def written(before, indexes, names=("db",), **responses):
        return WrittenFiles(shown.handle(JOB, _call=names, quiet=["_call"], **responses), before, indexes)

    two = service(replica(), replica(index=1, node="gpu2", attempt=3))
    after = service(replica(revision=2), replica(index=1, attempt=4, revision=2), revision=2)
    with shown.case("two replicas"):
        written(two, [0, 1], ["db", "logs"]).note_left([0, 1])
    with shown.case("no files, no replica, or a batch job"):
        written(two, [0], []).note_left([0])
        written(two, [0]).note_left([])
        written(batch(), [0]).note_left([0])
        written(two, [0], []).note_left_by_update()
    with shown.case("more replicas than are searched"):
        written(service(*(replica(index=index) for index in range(6))), range(6)).note_left([4, 5])
    with shown.case("a move"):
        written(two, [1]).note_left_if_moved(0)
        written(two, [1]).note_left_if_moved(1)
    for spec in ({}, {"reuse": True}, {"stateful": True}, Unreachable("down")):
        with shown.case(f"an update with the specification {spec}"):
            written(two, [0, 1], spec=spec, status=after).note_left_by_update()
    directory = {"name": "web", "node": "gpu1", "copy_command": "gpulayer job cp …", "state": "kept"}
    with shown.case("a drain"):
        note_directories([directory | {"replica": 0, "state": "unreported"}])
    with shown.case("a drain of twelve directories"):
        note_directories([directory | {"replica": index} for index in range(12)])
    with shown.case("a node leaves"):
        note_staying_files([], "gpu1")
        note_staying_files([{"path": "/data/s/1", "name": "web.0", "reason": "it is stateful"}], "gpu2")
    assert shown.text == shown.snapshot


def test_a_drain_gives_the_id_of_each_result_because_a_name_means_only_its_newest_job(capsys):
    jobs = [{"id": f"j-{number:02}", "name": "train"} for number in range(12)]
    note_results(jobs[:2], "gpu1")
    few = capsys.readouterr().err
    assert "train (j-00), train (j-01) stay on gpu1" in few
    assert "--json" not in few
    note_results(jobs, "gpu1")
    many = capsys.readouterr().err
    assert "train (j-09) and more" in many
    assert "gpulayer node drain gpu1 --json" in many
