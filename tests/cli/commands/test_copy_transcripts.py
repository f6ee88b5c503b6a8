"""Which transfer job cp and job files start, and how they report it. The transfer itself is replaced."""

import time

import pytest

from gpulayer.client.sync import Job
from gpulayer.model.errors import Unreachable
from gpulayer.model.reasons.queue import DEFERRED
from tests.cli.commands.responses import caller, reason, status, with_replica

COPIED = {"files": 2, "bytes": 2048, "skipped": []}
COLLECTED = COPIED | {"tasks": 3, "copied": 3, "present": 0, "jobs": {"j-train": "0-2"}, "missing": []}
ARCHIVE = {"files": 2, "bytes": 2048, "replica": 0, "left_out": []}


@pytest.fixture
def transfer(shell, monkeypatch):
    """Return a function that sets the result of a transfer, and how many seconds it takes."""

    def set_result(method, result, seconds=0):
        def copy(job, *paths, on_transfer, on_progress=None, **options):
            print(f"({method} of {job.id}: {paths}, {options})")
            if on_progress:
                on_progress(1, 3)
            for second in range(1, seconds + 1):
                time.sleep(1)
                if on_transfer:
                    on_transfer({"text": f"after {second}s", "done_bytes": second, "total_bytes": 2 * (seconds - 1)})
            if isinstance(result, Exception):
                raise result
            return result

        monkeypatch.setattr(Job, method, copy)

    shell.script = {"GET /jobs/train": status("a running batch job"), "GET /jobs/web": status("a running service")}
    shell.script["GET /whoami"] = caller()
    return set_result


def test_exactly_one_side_of_a_copy_is_in_a_job(shell, transfer):
    for arguments in (
        "a b",
        "train:a web:b",
        "./a:b c",
        "train:a - --json",
        "a 'train.*:b'",
        "'train.*:a' b --attempt 1",
        "a train:b --attempt 1",
    ):
        shell.run(f"job cp {arguments}")
    shell.assert_transcript()


def test_a_copy_reports_what_it_has_left_out(shell, transfer):
    skipped = [*(f"out/{number}.tmp" for number in range(6)), *(f"out/link{number}" for number in range(5))]
    transfer("copy_from", COPIED | {"skipped": skipped, "warnings": ["a file has changed meanwhile"]})
    shell.run("job cp train:out . --exclude '?.tmp' --overwrite")
    transfer("copy_from", COPIED)
    shell.run("job cp train: here --attempt 1 --json")
    transfer("copy_to", COPIED)
    shell.run_with_json("job cp a.toml web.0:b.toml --exclude x")
    shell.run("job cp - web:b.toml")
    shell.assert_transcript()


def test_a_copy_from_a_later_attempt_points_to_the_earlier_ones(shell, transfer):
    transfer("copy_from", COPIED)
    shell.script["GET /jobs/train"] = with_replica(status("a running batch job"), attempt=2)
    shell.run_with_json("job cp train:out .")
    shell.run("job cp train:out . --attempt 1")
    shell.run("job cp web:out .", {"GET /jobs/web": with_replica(status("a running service"), attempt=2)})
    sweep = with_replica(status("a running sweep"), 1, attempt=3)
    shell.run("job cp train.1:out .", {"GET /jobs/train": sweep})
    shell.run("job cp train:out .", {"GET /jobs/train": sweep})
    shell.run("job cp train:out .", {"GET /jobs/train": status("a running batch job") | {"state": "failed"}})
    shell.assert_transcript()


def test_progress_lines_become_rarer_and_never_mix_with_a_printed_file(shell, transfer):
    transfer("copy_from", COPIED, seconds=110)
    shell.run("job cp train:out .")
    shell.run("job cp train:out -")
    transfer("copy_to", COPIED, seconds=2)
    shell.run("job cp out train:", terminal=True)
    lost = Unreachable("the connection was lost", hint="repeat the command")
    lost.add_note("the files so far stay in out.partial")
    transfer("copy_from", lost, seconds=1)
    shell.run("job cp train:out .", terminal=True)
    shell.assert_transcript()


def test_collecting_a_sweep_fails_if_a_task_is_missing(shell, transfer):
    transfer("collect", COLLECTED, seconds=5)
    shell.run_with_json("job cp 'train.*:out' results --overwrite")
    partial = {"copied": 1, "present": 1, "jobs": {"j-first": "0", "j-train": "1"}, "warnings": ["gpu2 is slow"]}
    transfer("collect", COLLECTED | partial | {"missing": [{"tasks": "2", "reason": "it has failed"}]})
    shell.run_with_json("job cp 'train.*:out' results")
    transfer("collect", COLLECTED | {"skipped": ["0/out/logs/a"]})
    shell.run("job cp 'train.*:out' results --exclude logs/a")
    shell.run("job cp 'train.*:.' results --exclude out/logs/a")
    shell.assert_transcript()


def test_a_directory_is_saved_and_loaded(shell, transfer):
    left_out = {"left_out": [{"path": ".venv", "reason": "a virtual environment"}]}
    transfer("save_directory", ARCHIVE | left_out | {"paused_seconds": 0.25})
    shell.run_with_json("job files web --save a.tar")
    transfer("save_directory", ARCHIVE | {"paused_seconds": None})
    shell.run("job files web.0 --save a.tar --stop")
    transfer("load_directory", ARCHIVE | {"node": "gpu1", "previous_attempt": None})
    (shell.directory / "backup").touch()
    for source in ("a.tar.gz", "backup", "old/backup", "old", "old.1"):
        shell.run(f"job files web.0 --load {source} --detach")
    shell.run_with_json("job files web --load a.tar", {"GET /jobs/web": status("a parked service")}, "it is parked")
    deferred = status("a starting service", reason=reason(DEFERRED.code, "it starts at 22:00"))
    shell.run("job files web --load a.tar", {"GET /jobs/web": deferred}, "it is deferred")
    transfer("load_directory", ARCHIVE | left_out | {"node": "gpu1", "previous_attempt": 1})
    shell.run("job files web --load a.tar --detach")
    shell.assert_transcript()
