"""How `gpulayer run` follows its job through attempts and outages, and the code with which it exits."""

import signal
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from gpulayer.cli.run import follow
from gpulayer.client import requests
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable, WaitTimeout
from tests.cli import transcripts
from tests.cli.statuses import BATCH_JOB, EXIT_1, QUEUED, batch, last_exit, reason, replica
from tests.cli.transcripts import InTurn, stream_of

shown = transcripts.shown

PIPES = {"stdin": "null", "stdout": "pipe", "stderr": "pipe"}
TERMINALS = dict.fromkeys(PIPES, "terminal")
RUNS = [batch()]
RUNS_AGAIN = [batch(replica(attempt=2))]
DONE = [batch(replica("ended"), state="succeeded")]
WAITS = batch(replica("waiting", QUEUED), state="waiting")
DOWN = Unreachable("gpu1 does not respond")
TIMEOUT = WaitTimeout("the watch has timed out")


def failed(why=EXIT_1, exit=None, **changes):
    return [batch(replica("ended", why, last_exit=exit, **changes), state="failed", reason=why, gpus=0)]


@pytest.fixture
def run(shown, monkeypatch):
    """Return a function that shows a run. A connection is an error, or its ending with what it changes in the relay."""

    def die_of(number):
        raise GpulayerError(f"(the client dies of {number.name})")

    monkeypatch.setattr(follow, "_die_of", die_of)
    monkeypatch.setattr(follow, "looking_on", lambda job, progress: nullcontext())

    def show(title, watches, connections=(), *, streams=PIPES, seconds=None, cancel=None, closed=(), rewinds=True):
        next_watch = InTurn(*watches)
        next_connection = InTurn(*connections)

        def watch(seconds):
            statuses = next_watch()
            if TIMEOUT in statuses:
                shown.clock.sleep(seconds)
            return stream_of(*statuses)()

        def open_session(client, job, kind, body):
            if isinstance(connection := next_connection(), BaseException):
                raise connection
            shown.remark(f"-> {kind} {body}")
            return SimpleNamespace(connection=connection, close=lambda: None)

        def relay_session(session, deadline):
            ending, changes = session.connection
            vars(relay).update({"received": 1} | changes)
            return ending

        output = shown.handle(
            {"closed": closed, "has_dropped": False, "failure": None, "guarding_notes": nullcontext},
            quiet=["flush"],
            flush=None,
            end_line=None,
            hang_up=None,
        )
        relay = SimpleNamespace(output=output, run=relay_session, begin_attempt=InTurn(True, rewinds), received=0)
        vars(relay).update(background_names=None, has_gap=False, has_written_stdout=False, is_interrupted=False)
        monkeypatch.setattr(follow, "Relay", lambda *_, **__: relay)
        monkeypatch.setattr(follow, "open_session", open_session)
        job = shown.handle(BATCH_JOB, watch=watch, cancel=cancel, events=[], quiet=["watch", "events"])
        submitted = SimpleNamespace(request=requests.batch(["train"]), streams=streams)
        client = SimpleNamespace(absence=None)
        with shown.case(title):
            shown.returns(follow.follow(client, job, submitted, seconds, while_queued=lambda: shown.remark("queued")))

    return show


ENDED = ("ended", {})


def test_the_exit_code_is_the_commands_and_only_unusual_endings_are_explained(shown, run):
    signalled = reason("signal", "a signal has ended it")
    broken_pipe = failed(signalled, last_exit(None, signal=int(signal.SIGPIPE)))
    interrupted = failed(signalled, last_exit(None, signal=int(signal.SIGINT)))
    cut = [Refused("it has ended")]
    run("success with a warning", [RUNS, [DONE[0] | {"overlaps": [{"text": "it ran twice"}]}]], [ENDED])
    run("exit code 1", [RUNS, failed(exit=last_exit())], [ENDED])
    run("out of memory", [RUNS, failed(reason("out_of_memory", "out of memory"), last_exit(3))], [ENDED])
    run("its reader has left", [RUNS, broken_pipe], [ENDED], closed=["stdout"])
    run("a pipe of its own breaks", [RUNS, broken_pipe], [ENDED])
    run("Ctrl-C", [RUNS, interrupted], [("ended", {"is_interrupted": True})])
    run("somebody else's SIGINT", [RUNS, interrupted], [ENDED])
    run("no program", [failed(reason("bad_command", "cannot execute pyton", "not shown"))], cut)
    run("no directory", [failed(reason("bad_workdir", "cannot enter /p", "not shown"))], cut)
    run("a failed setup", [failed(exit=last_exit(), last_lines=["pip: no such package"])], [NotFound("no streams")])
    run("background work", [RUNS], [("background", {"background_names": "python"})])
    run("a gap in a pipe", [RUNS, DONE], [("ended", {"has_gap": True})])
    run("a gap on a terminal", [RUNS, DONE], [("ended", {"has_gap": True})], streams=TERMINALS)
    run("a gap and a failure", [RUNS, failed(exit=last_exit())], [("ended", {"has_gap": True})])
    assert shown.text == shown.snapshot


def test_each_attempt_is_relayed_through_outages_until_its_output_is_complete(shown, run):
    setup = batch(replica("starting", reason("setting_up", "running the setup command")))
    second_done = [batch(replica("ended", attempt=2), state="succeeded")]
    run("a wait and a setup", [[WAITS, TIMEOUT], [setup, TIMEOUT], [setup, *RUNS], DONE], [ENDED])
    run("two attempts", [RUNS, RUNS_AGAIN, second_done], [("ended", {"has_written_stdout": True})])
    run("a consumed pipe", [RUNS, RUNS_AGAIN], [ENDED], rewinds=False)
    run("a retry after Ctrl-C", [RUNS, RUNS_AGAIN], [("ended", {"is_interrupted": True})])
    run("an outage of the node", [RUNS] * 4 + [DONE], [DOWN, DOWN, ("cut", {}), ENDED])
    run("a slow node", [RUNS, RUNS, DONE], [Unreachable("no answer", code="no_answer"), ENDED])
    run("the node does not return", [RUNS, DONE], [DOWN])
    run("the output is cut", [RUNS, failed(exit=last_exit())], [("cut", {})])
    run("an outage of the daemon", [[DOWN], RUNS, DONE], [ENDED])
    run("another client", [RUNS], [("replaced", {})])
    run("the job is forgotten", [[WAITS]])
    run("timeout in the queue", [[WAITS, TIMEOUT]], seconds=20)
    run("timeout of the command", [RUNS], [("timeout", {})], seconds=20)
    for cancel in (None, Refused("it has ended"), DOWN):
        run(f"Ctrl-C in the queue, and the cancel gets {cancel}", [[WAITS, KeyboardInterrupt()]], cancel=cancel)
    assert shown.text == shown.snapshot
