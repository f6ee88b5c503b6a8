"""How a local run ends after a timeout, a signal or a failure, with a scripted private node."""

from contextlib import contextmanager, nullcontext
from copy import deepcopy
from types import SimpleNamespace

import pytest

from gpulayer.cli.jobs import follow
from gpulayer.client import requests
from gpulayer.client.sync import Job
from gpulayer.model.errors import GpulayerError, PermissionDenied, Refused, Unreachable
from gpulayer.optional.local import local_run
from tests.cli import transcripts
from tests.cli.statuses import (
    EXIT_1,
    JOB,
    LOADING,
    NO_CAPACITY,
    batch,
    last_exit,
    log_line,
    reason,
    replica,
    service,
)
from tests.cli.transcripts import InTurn, stream_of

shown = transcripts.shown

CTRL_C, TIMEOUT = "Ctrl-C", "timeout"
NEVER_FITS = reason("never_fits", "no GPU on n1", "omit --gpus; see gpulayer job explain; gpulayer resources detect")
CANCELLED = batch(replica("ended"), name="web", state="cancelled", reason=reason("cancelled", "cancelled by ann"))


@pytest.fixture
def run(shown, monkeypatch):
    """Return a function that shows a run. Its story has the job's statuses, and when the job is to be stopped."""
    stoppers = []

    def run_stopper(*_):
        if stoppers:
            stoppers.pop()()

    def thread(target, **_):
        return SimpleNamespace(start=lambda: stoppers.append(target), join=run_stopper)

    def start_and_finish(log, start=local_run._Log.start):
        start(log)
        log.join()

    monkeypatch.setattr(local_run, "threading", SimpleNamespace(Thread=thread))
    monkeypatch.setattr(local_run._Log, "start", start_and_finish)
    monkeypatch.setattr(follow._Output, "start", start_and_finish)
    monkeypatch.setattr(local_run, "_is_output_closed", lambda: False)
    monkeypatch.setattr(local_run, "warn_before_submit", lambda request, client: None)

    def show(title, request, story, *, warning=None, node=None, follow_start=None, **responses):
        handlers = []
        signals = shown.handle({"first": None, "is_urgent": False, "on_first": handlers.append}, kill=None, hurry=None)
        events = iter(story)

        def watch(*_):
            for event in events:
                if event == CTRL_C:
                    signals.first = 2
                    handlers[-1]()
                if event in (CTRL_C, TIMEOUT):
                    run_stopper()
                else:
                    yield from stream_of(deepcopy(event))()

        @contextmanager
        def private_node(connection, signals, grace_seconds, needs_engine):
            yield SimpleNamespace(submit_document=lambda request: JOB | {"warning": warning}, nodes=lambda: [node])

        usual = {"cancel": None, "status": service(), "logs": [], "endpoints": ["10.0.0.1:20000"]}
        for name, method in vars(shown.handle(quiet=["status", "logs"], **usual | responses)).items():
            monkeypatch.setattr(Job, name, staticmethod(method))
        monkeypatch.setattr(Job, "watch", watch)
        monkeypatch.setattr(local_run, "Signals", lambda: nullcontext(signals))
        monkeypatch.setattr(local_run, "private_node", private_node)
        with shown.case(title):
            seconds = 0 if TIMEOUT in story else None
            shown.returns(local_run.run_locally(None, request, seconds, json=False, follow_start=follow_start))

    return show


def train(**options):
    return requests.batch(["train"], name="web", **options)


def web(**options):
    return requests.service(["server"], name="web", **options)


def test_a_local_job_is_stopped_once_and_the_reason_is_given(shown, run):
    done = batch(state="succeeded")
    waiting = batch(replica("waiting", NO_CAPACITY), state="waiting")
    run("Ctrl-C", train(), [CTRL_C, CANCELLED])
    run("Ctrl-C with a checkpoint", train(checkpoint="out", stop_signal="INT"), [CTRL_C, CANCELLED])
    run("Ctrl-C for a service", web(pre_stop="drain"), [service(), CTRL_C, CANCELLED])
    run("Ctrl-C with a full disk", train(), [CTRL_C, Unreachable("gone")], cancel=GpulayerError("no space"))
    run("Ctrl-C as the node ends", train(), [CTRL_C, Unreachable("gone")], cancel=Unreachable("gone"))
    run("timeout", train(), [TIMEOUT, CANCELLED], status=batch())
    run("timeout in the queue", train(), [TIMEOUT, CANCELLED], status=waiting)
    run("timeout of a service", web(), [TIMEOUT, CANCELLED], status=service(replica("starting", LOADING)))
    run("timeout as the job ends", train(), [TIMEOUT, done], cancel=Refused("it has ended"), status=Unreachable("x"))
    assert shown.text == shown.snapshot


def test_a_local_service_reports_each_new_endpoint_until_it_ends(shown, run):
    def follow_start(client, job):
        shown.remark(f"the command follows the start of {next(job.watch())['name']}")

    failed = service(replica("ended"), state="failed", reason=reason("exit_nonzero", "exit code 1", "see gpulayer job"))
    done = service(replica("ended"), state="succeeded")
    restarting = service(replica("backing_off", EXIT_1, last_exit=last_exit(), last_lines=["ValueError"]))
    moved = service(replica(endpoint="10.0.0.1:20001"))
    story = [service(), service(), restarting, restarting, moved, moved, service(replica("waiting", NO_CAPACITY)), done]
    run("with its log", web(), story, logs=[log_line("listening")])
    run("without its log", web(), story, follow_start=follow_start)
    run("it fails at once", web(), [failed], logs=PermissionDenied("not allowed"))
    run("it fails for ever", web(), [restarting, failed])
    run("it fails a few times", web(max_restarts=1), [restarting, failed])
    run("a mistyped program", web(), [failed | {"reason": reason("bad_command", "cannot execute it", "see PATH")}])
    one_left = service(replica(), replica("ended", EXIT_1, index=1), on_replica_end="keep")
    run("one of two replicas ends", web(replicas=2, spread="any"), [one_left, done], logs=[log_line("listening")])
    assert shown.text == shown.snapshot


def test_a_job_that_cannot_run_here_fails_unless_a_slow_driver_may_still_answer(shown, run):
    never = batch(replica("waiting", NEVER_FITS), state="waiting")
    slow = {"gpu_detect": "error", "undetected": ["NVML does not respond", "no GPU"]}
    done = [batch(state="succeeded")]
    run("another job", train(after=["prepare"]), [])
    run("two nodes", train(nodes=2), [])
    run("two replicas on separate nodes", web(replicas=2), [])
    run("no GPU", train(gpus=1), [], warning=NEVER_FITS, node=slow | {"gpu_detect": "ok"})
    run("a job without GPUs", train(), [], warning=NEVER_FITS, node=slow | {"gpu_detect": "ok"})
    run("the driver stays silent", train(gpus=1), [], warning=NEVER_FITS, node=slow, status=never)
    run("the driver answers", train(gpus=1), done, warning=NEVER_FITS, node=slow, status=InTurn(never, batch()))
    run("another warning", train(gpus=1), done, warning=NO_CAPACITY)
    assert shown.text == shown.snapshot
