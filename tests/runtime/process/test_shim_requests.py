"""The requests that an attempt sends to its shim: pauses, notes, timeouts and reports of GPU work."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.agent.notebooks import SETTLE_SECONDS
from gpulayer.runtime.process.run_background import report_gpu_work
from gpulayer.runtime.process.run_notes import RunNotes
from gpulayer.runtime.process.run_pause import PauseFailed, RunPause
from gpulayer.runtime.process.run_timeout import RunTimeout
from gpulayer.runtime.process.sandbox.replica_logs import last_lines
from gpulayer.runtime.process.shim_link import ShimGone, ShimSilent

OK = {"ok": True}
LASTED = {"ok": True, "has_lasted": True}
UNKNOWN = {"ok": False, "error": {"code": "unknown_op", "message": "unknown"}}
FAILED = {"ok": False, "error": {"code": "failed", "message": "the disk is full"}}


class Link:
    """A link to a shim that gives these replies, and then agrees to everything."""

    def __init__(self, *replies, pid=7):
        self.shim = SimpleNamespace(pid=pid)
        self.ended = trio.Event()
        self.requests = []
        self._replies = list(replies)

    async def request(self, op, *, timeout_seconds, extra=None, **fields):
        await trio.lowlevel.checkpoint()
        self.requests.append((op, *(extra or fields).values()))
        reply = self._replies.pop(0) if self._replies else OK
        if isinstance(reply, Exception):
            raise reply
        return reply


class Log(list):
    def warning(self, event, **fields):
        self.append((event, fields))


async def test_checks_do_not_count_from_the_start_of_a_pause_to_its_end(autojump_clock):
    link = Link(OK, LASTED)
    pause = RunPause(lambda: link)
    assert not pause.was_paused_since(0)
    async with pause.paused(9):
        assert pause.was_paused_since(100)
        with pytest.raises(PauseFailed, match="it is paused for another save"):
            await pause.paused().__aenter__()
        await trio.sleep(5)
    assert [pause.was_paused_since(at) for at in (5, 6)] == [True, False]
    assert link.requests == [("pause", 9), ("resume",)]


@pytest.mark.parametrize(
    ("replies", "seconds", "why"),
    [
        ([UNKNOWN], 0, "an earlier release has started it, whose shim cannot pause"),
        ([FAILED], 0, "the disk is full"),
        ([ShimSilent("no reply")], 0, "no reply"),
        ([OK, OK], 0, "the pause ended before the copy was complete"),
        ([OK, ShimGone("gone")], 0, "the pause ended before the copy was complete"),
        ([OK, LASTED], 10, "the copy takes longer than the 9s that a pause may last"),
    ],
)
async def test_a_failed_pause_says_why_and_resumes_the_run(autojump_clock, replies, seconds, why):
    link = Link(*replies)
    with pytest.raises(PauseFailed) as caught:
        async with RunPause(lambda: link).paused(9):
            await trio.sleep(seconds)
    assert (str(caught.value), link.requests) == (why, [("pause", 9), ("resume",)])


async def test_a_cancelled_save_resumes_the_run():
    link = Link()
    with trio.CancelScope() as scope:
        async with RunPause(lambda: link).paused(9):
            scope.cancel()
            await trio.sleep_forever()
    assert link.requests == [("pause", 9), ("resume",)]


async def test_a_run_without_a_link_cannot_pause():
    with pytest.raises(PauseFailed, match="its shim is not connected"):
        await RunPause(lambda: None).paused().__aenter__()


def notes_in(logs):
    host = SimpleNamespace(sandboxes=SimpleNamespace(logs=lambda _: logs))
    context = SimpleNamespace(id=None, host=host, node=SimpleNamespace(log={"max_bytes": 2**20, "keep": 2}), log=Log())
    return RunNotes(context), context.log


async def test_the_newest_notes_reach_the_log_of_a_dead_shim(tmp_path):
    notes, _ = notes_in(tmp_path / "logs")
    link = Link()
    link.ended.set()
    for number in range(20):
        await notes.write(link if number % 2 else None, str(number))
    notes.flush_to_disk(2)
    notes.flush_to_disk(3)
    assert [line.text for line in last_lines(tmp_path / "logs", 100, 3)] == [str(each) for each in range(4, 20)]
    assert (link.requests, (tmp_path / "logs").stat().st_mode & 0o777) == ([], 0o700)


async def test_a_note_that_cannot_be_written_goes_to_the_daemons_log(tmp_path):
    notes, log = notes_in(tmp_path / "gone/logs")
    await notes.write(Link(ShimSilent("no reply")), "first")
    assert log == [("note.not_written", {"text": "first", "error": "no reply"})]
    await notes.write(None, "second")
    notes.flush_to_disk(1)
    assert [fields["text"] for _, fields in log] == ["first", "second"]


async def requests_for_timeouts(link, hello, *timeouts):
    async def link_when_settled():
        return link

    connection = SimpleNamespace(shim=link.shim, first_hello=hello, link_when_settled=link_when_settled)
    context = SimpleNamespace(content={"timeout_seconds": 60}, log=Log())
    timeout = RunTimeout(context, connection, RunNotes(context))
    for seconds in timeouts:
        async with trio.open_nursery() as nursery:
            context.start_soon = nursery.start_soon
            timeout.send_soon()
            timeout.set(seconds)
            timeout.send_soon()
    return link.requests


@pytest.mark.parametrize(
    ("hello", "timeouts", "sent"),
    [
        ({}, [60], []),
        (None, [60], [60]),
        ({"timeout_seconds": 90}, [90], []),
        ({"timeout_seconds": 90}, [60], [60]),
        ({}, [90, 90, 60, None], [90, 60, None]),
    ],
)
async def test_a_shim_gets_each_timeout_that_it_lacks_once(hello, timeouts, sent):
    assert await requests_for_timeouts(Link(), hello, *timeouts) == [("timeout", each) for each in sent]


async def test_a_timeout_is_sent_again_until_the_shim_replies(autojump_clock):
    assert await requests_for_timeouts(Link(ShimSilent("no reply")), {}, 90) == [("timeout", 90)] * 2
    assert trio.current_time() == 1


@pytest.mark.parametrize(
    ("reply", "why"), [(UNKNOWN, "it was started by an older gpulayer"), (FAILED, "the disk is full")]
)
async def test_the_replicas_log_says_why_a_timeout_has_not_changed(reply, why):
    note = ("log", "supervisor", f"warning: this attempt keeps its previous timeout, because {why}")
    assert await requests_for_timeouts(Link(reply), {}, 90) == [("timeout", 90), note]


@pytest.mark.parametrize(
    ("percent", "memory_mib", "listed_shim", "report"),
    [
        (5, 100, 7, "gpu_busy"),
        (5, None, 8, "gpu_busy"),
        (4, 100, 7, "gpu_open"),
        (None, 100, 7, "gpu_open"),
        (90, 0, 8, None),
    ],
)
async def test_only_a_runs_own_gpu_work_is_reported(autojump_clock, percent, memory_mib, listed_shim, report):
    inventory = SimpleNamespace(
        busy_percent=lambda _: percent,
        memory_of_shim_mib=lambda *_: memory_mib,
        processes=[SimpleNamespace(shim_pid=listed_shim)],
    )
    host = SimpleNamespace(devices=SimpleNamespace(inventory=inventory))
    context = SimpleNamespace(host=host, shares=[SimpleNamespace(uuid="GPU-a")])
    link = Link(ShimSilent("no reply"))
    await report_gpu_work(context, SimpleNamespace(link=link), lambda: trio.current_time() > SETTLE_SECONDS + 1.5)
    assert link.requests == ([(report,)] * 2 if report else [])
