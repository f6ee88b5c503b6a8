"""Run each case in a process of its own, so that no failure, hang or leftover process reaches the next case."""

import ctypes
import multiprocessing
import os
import signal
import sys
import time
import traceback
from contextlib import suppress

from gpulayer.shim import tree
from tests.hardware.case import Skipped, Trial
from tests.hardware.report import Result

# After its time limit, a case may still save its jobs' logs and end its daemon.
CLEAN_UP_SECONDS_MAX = 20
# A process that is stuck in the driver survives SIGKILL.
KILL_SECONDS_MAX = 30
_PR_SET_CHILD_SUBREAPER = 36


class OutOfTime(BaseException):
    """No `except Exception` of a case catches it."""


def run_cases(cases, host, report, time_factor):
    """Return the outcomes."""
    # Jobs outlive their daemon. As orphans they now become our children, so we find exactly what we have started.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    outcomes = []
    for case in cases:
        result = Result(about=case.summary)
        try:
            _follow(case, host, report, result, case.seconds * time_factor)
        finally:
            _end_descendants()
        print(f"{result.outcome:10} {case.name} ({result.seconds:.0f} s)", *result.lines(), sep="\n    ", flush=True)
        outcomes.append(result.outcome)
    return outcomes


def _follow(case, host, report, result, seconds_max):
    receiver, sender = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=_run, args=(case, host, report, sender, seconds_max))
    began = time.monotonic()
    report.put(case.name, result)
    child.start()
    sender.close()

    deadline = began + seconds_max + CLEAN_UP_SECONDS_MAX
    with suppress(EOFError):
        while receiver.poll(max(0, deadline - time.monotonic())):
            result.take(*receiver.recv())
            report.put(case.name, result)
    child.join(max(0, deadline - time.monotonic()))
    if child.exitcode is None:
        result.take("failure", f"it hangs, and was killed after its limit of {seconds_max:g} s", None)
    elif child.exitcode:
        result.take("failure", f"its process has ended with status {child.exitcode}", None)
    child.kill()
    child.join(KILL_SECONDS_MAX)
    result.end(time.monotonic() - began)
    report.put(case.name, result)


def _run(case, host, report, sender, seconds_max):
    def send(*message):
        sender.send(message)

    def time_out(*_):
        raise OutOfTime(f"it has not ended within {seconds_max:g} s")

    with open(report.log_of(case.name), "w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    sys.stdout.reconfigure(line_buffering=True)
    directory = host.work / case.name
    directory.mkdir()
    directory.chmod(0o755)
    # Python runs a handler only between calls of C functions, so the limit interrupts no call of the driver.
    signal.signal(signal.SIGALRM, time_out)
    signal.setitimer(signal.ITIMER_REAL, seconds_max)
    try:
        case.run(Trial(host, directory, report.directory, send))
    except Skipped as lack:
        send("skip", str(lack), None)
    except AssertionError as error:
        traceback.print_exc()
        send("failure", str(error) or "an assertion has failed; the case's log has it", None)
    except (Exception, OutOfTime) as error:  # noqa: BLE001  (it becomes the result)
        traceback.print_exc()
        send("failure", f"{type(error).__name__}: {error}", None)


def _end_descendants():
    deadline = time.monotonic() + KILL_SECONDS_MAX
    while (left := tree.descendants(os.getpid())) and time.monotonic() < deadline:
        for process in left:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        time.sleep(0.05)
        _reap()
    _reap()


def _reap():
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
