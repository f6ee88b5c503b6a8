"""How following a job ends: the last lines, the error with its hint, and the exit code."""

from gpulayer.cli.jobs import follow
from gpulayer.cli.jobs.follow import exit_code_of, until_ended, until_ready
from gpulayer.model.errors import NotFound, PermissionDenied, Unreachable, WaitTimeout
from tests.cli import transcripts
from tests.cli.statuses import (
    BATCH_JOB,
    EXIT_1,
    JOB,
    LOADING,
    NO_CAPACITY,
    QUEUED,
    ROLLOUT,
    batch,
    last_exit,
    log_line,
    reason,
    replica,
    service,
    task_indices,
    tasks,
)
from tests.cli.transcripts import InTurn, stream_of

shown = transcripts.shown

TIMEOUT = WaitTimeout("the watch has timed out")
FAILED = replica("ended", EXIT_1, last_exit=last_exit(), last_lines=["ValueError: no data"])
READY_SUCCESSOR = {"revision": 2, "state": "ready", "reason": None, "node": "gpu1"}


def test_the_wait_for_a_service_ends_with_its_endpoints_or_a_next_step(shown):
    loading = service(replica("starting", LOADING))
    failed = service(FAILED, replica("ended", index=1), state="failed", reason=EXIT_1)
    idle = service(replicas=[], state="idle", reason=reason("idle", "scaled to zero"))
    never_ready = idle | {"autoscaling": {"start_seconds": None}}
    back = {"revision": 2, "restored": None, "reason": EXIT_1}
    rejected = back | {"reason": reason("check_rejected", "GET /ready: HTTP 404")}
    update = {"before": service(), "revision": 2}
    scale = {"before": service()}
    cases = {
        "ready": ([loading, service(replica(), replica(index=1, endpoint=None))], {}),
        "failed": ([failed], {}),
        "timeout beside a ready successor": (
            [service(replica(successor=READY_SUCCESSOR), rollout=ROLLOUT), TIMEOUT],
            update,
        ),
        "failed in the foreground": ([failed], {"in_foreground": True}),
        "idle before it was ready": ([never_ready], {}),
        "idle after it was ready": ([idle | {"autoscaling": {"start_seconds": 3.0}}], {}),
        "idle after a change": ([never_ready], scale),
        "timeout": ([service(replica(reason=NO_CAPACITY), replica("starting", LOADING, index=1)), TIMEOUT], {}),
        "timeout without a status": ([TIMEOUT], {}),
        "timeout without a hint": ([service(replica("waiting", QUEUED)), TIMEOUT], scale),
        "timeout of an update": ([loading | {"rollout": ROLLOUT}, service(rollout=ROLLOUT), loading, TIMEOUT], update),
        "Ctrl-C": ([KeyboardInterrupt()], {}),
        "Ctrl-C after a scale": ([KeyboardInterrupt()], scale),
        "Ctrl-C in an update": ([KeyboardInterrupt()], update),
        "a surplus replica": ([service(replica(), replica("stopping", index=1, surplus=True)), service()], scale),
        "rolled back": ([service(rolled_back=back)], update),
        "rolled back with a later update": ([loading | {"rolled_back": back | {"revision": 3}}], update),
        "rolled back for its check": ([service(rolled_back=rejected)], update),
        "an earlier rollback": ([service(rolled_back=back)], update | {"revision": 4}),
        "a scale after a rollback": ([service(rolled_back=back)], scale),
        "a replica stays ended": ([service(replica(), FAILED | {"index": 1}, on_replica_end="keep")], scale),
        "and another still loads": (
            [service(replica("starting"), FAILED | {"index": 1}, on_replica_end="keep"), KeyboardInterrupt()],
            scale,
        ),
        "an ended replica stops the job": ([service(FAILED, on_replica_end="stop"), KeyboardInterrupt()], scale),
    }
    for title, (statuses, options) in cases.items():
        job = shown.handle(JOB, watch=stream_of(*statuses), logs=[log_line("no such model", attempt=2)])
        with shown.case(title):
            until_ready(job, 90, restarts_forever=False, json=False, **options)
    assert shown.text == shown.snapshot


def test_a_failed_batch_job_exits_with_the_code_of_its_cause(shown):
    def failed(*exits, **changes):
        replicas = [replica("ended", last_exit=each) for each in exits]
        why = reason("replica_ended", "a replica has ended", "read its log")
        return batch(*replicas, **{"state": "failed", "reason": why, "gpus": 0} | changes)

    rejection = [{"data": {}}, {"data": {"reason": "gpu_uuid_rejected"}}]
    killed = last_exit(None, signal=15, ended_by="stop:replica_ended")
    cases = {
        "success": (batch(state="succeeded"), []),
        "exit code 3": (failed(last_exit(0), last_exit(3)), rejection),
        "a signal": (failed(killed), []),
        "a rank that was stopped for another": (failed(killed, last_exit(3)), []),
        "no exit": (failed(None), []),
        "no exit and no reason": (failed(None, state="cancelled", reason=None), []),
        "an array": (failed(last_exit(), tasks=tasks()), []),
        "an array without a hint": (failed(last_exit(), tasks=tasks(), reason=None), []),
        "with a GPU": (failed(last_exit(), gpus=1), [{"data": {}}]),
        "with a GPU whose UUID was rejected": (failed(last_exit(), gpus=1), rejection),
        "with a GPU and no events": (failed(last_exit(), gpus=1), NotFound("gone")),
    }
    for title, (status, events) in cases.items():
        with shown.case(title):
            shown.returns(exit_code_of(shown.handle(BATCH_JOB, events=events), status))
    assert shown.text == shown.snapshot


def test_a_batch_job_shows_its_output_and_then_what_it_has_left(shown, monkeypatch):
    def start_and_finish(output, start=follow._Output.start):
        start(output)
        output.join()

    monkeypatch.setattr(follow._Output, "start", start_and_finish)
    done = batch(state="succeeded")
    array = done | {"tasks": tasks(2, succeeded=2), "task_indices": task_indices()}
    unfinished = stream_of(log_line("99%", partial=True))
    notes = stream_of(
        log_line("run 1 started", kind="run_started", stream="supervisor"),
        log_line("checkpoint: saved", kind="supervisor", stream="supervisor"),
        log_line("checkpoint: left out a.pt", kind="supervisor", stream="supervisor"),
        log_line("3 lines were lost", kind="gap", stream="supervisor"),
    )
    first = stream_of(log_line("epoch 1", offset="7"), Unreachable("the node is down"))
    hello = [log_line("hello")]
    warned = done | {"warnings": [{"text": "its code has changed", "replicas": "0"}]}
    cases = {
        "no files": ([done], hello, [], {}),
        "one file": ([done], unfinished, ["model.pt"], {}),
        "two files": ([done], hello, ["a", "b"], {}),
        "two replicas": ([done], hello, ["a"], {"replicas": 2}),
        "in the foreground": ([done], hello, ["a"], {"in_foreground": True}),
        "a failure": ([batch(FAILED, state="failed", reason=EXIT_1, gpus=0)], hello, ["a"], {}),
        "a warning": ([warned], hello, [], {}),
        "the shim's notes": ([done], notes, [], {}),
        "the log breaks off": ([done], InTurn(first(), [log_line("epoch 2")]), [], {}),
        "the log is out of reach": ([done], Unreachable("the node is down"), [], {}),
        "the log is private": ([done], PermissionDenied("it is bob's", hint="ask bob"), [], {}),
        "an array": ([array], hello, ["a"], {"tasks": 2}),
        "a local array": ([array], hello, [], {"tasks": 100, "in_foreground": True}),
        "a large local array": ([array], hello, [], {"tasks": 101, "in_foreground": True}),
        "timeout in the queue": ([batch(replica("waiting", NO_CAPACITY), state="waiting"), TIMEOUT], [], [], {}),
        "timeout while it runs": ([batch(), TIMEOUT], [], [], {}),
        "timeout without a status": ([TIMEOUT], [], [], {}),
        "Ctrl-C": ([KeyboardInterrupt()], [], [], {}),
    }
    for title, (statuses, log, files, options) in cases.items():
        job = shown.handle(BATCH_JOB, watch=stream_of(*statuses), logs=log, _call=files, quiet=["_call"])
        with shown.case(title):
            shown.returns(until_ended(job, 90, **{"replicas": 1} | options))
    assert shown.text == shown.snapshot
