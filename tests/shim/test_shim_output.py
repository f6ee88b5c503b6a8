"""Test that a replica's output is logged in order and within limits, without blocking the replica."""

import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from gpulayer.runtime.process.sandbox import replica_logs
from gpulayer.shim import log_format


def logs(attempt: Any) -> Path:
    path: Path = attempt.directory / "logs"
    return path


def output(attempt: Any) -> list[tuple[str, str]]:
    return [(line.stream, line.text) for line in replica_logs.read(logs(attempt)) if line.kind == "output"]


def test_both_streams_are_told_apart_and_stamped(attempt: Any) -> None:
    before = time.time()
    attempt.shell("echo out; echo err >&2; printf 'no newline'; exit 3", cause="deploy", port=4000)
    attempt.client.wait_for("gone")
    lines = list(replica_logs.read(logs(attempt)))
    assert ("stdout", "out") in output(attempt)
    assert ("stderr", "err") in output(attempt)
    last = next(line for line in lines if line.text == "no newline")
    assert last.partial
    assert all(before <= line.at_utc <= time.time() for line in lines)
    assert {line.run for line in lines} == {1}
    assert (lines[0].kind, lines[0].text) == ("run_started", "run 1 started (deploy, port 4000)")
    assert lines[-1].kind == "run_ended"
    assert re.fullmatch(r"run 1 exited with code 3 after \d+\.\d s", lines[-1].text)


def test_the_last_line_is_in_the_log_when_the_exit_is_reported(attempt: Any) -> None:
    for number in range(20):
        # At most one pipe capacity is unread at the exit, and a background process keeps the pipe open.
        attempt.python(
            f"import os; os.fork() or __import__('time').sleep(600); "
            f"os.write(1, b'x' * 50_000 + b'\\nlast words {number}\\n'); os._exit(1)"
        )
        attempt.client.wait_for("exited")
        assert ("stdout", f"last words {number}") in output(attempt)
        attempt.client.wait_for("gone")


def test_what_background_processes_write_until_they_are_gone_is_kept(new_attempt: Any) -> None:
    attempt = new_attempt()
    attempt.shell(
        "(trap 'echo swept; exit' TERM; touch up; while :; do sleep 0.02; done) &"
        " while [ ! -e up ]; do sleep 0.02; done; echo main ends"
    )
    attempt.client.wait_for("gone")
    assert [text for stream, text in output(attempt) if stream == "stdout"] == ["main ends", "swept"]


def test_each_run_has_its_own_lines(attempt: Any) -> None:
    for number in (1, 2, 3):
        attempt.shell(f"echo run {number}")
        attempt.client.wait_for("gone")
    assert [line.text for line in replica_logs.read(logs(attempt), run=2) if line.kind == "output"] == ["run 2"]
    assert [line.run for line in replica_logs.read(logs(attempt)) if line.kind == "output"] == [1, 2, 3]


@pytest.mark.parametrize(("max_bytes", "keep"), [(20_000, 3), (64_000, 1), (300_000, 2)])
def test_segments_stay_within_their_bounds_at_every_moment(
    new_attempt: Any, tmp_path: Path, max_bytes: int, keep: int
) -> None:
    attempt = new_attempt(log={"max_bytes": max_bytes, "keep": keep})
    # A single segment is nearly full only for moments, so the program goes on until the test has seen one.
    seen = tmp_path / "seen"
    attempt.python(
        "import os\n"
        "for n in range(20_000_000):\n"
        " print('line', n, 'x' * 60)\n"
        f" if n >= 60_000 and os.path.exists({str(seen)!r}): break\n"
        "print('the end', n)"
    )
    done = False
    while not done:
        done = attempt.client.ask("hello")["gone"]
        sizes = []
        for path in logs(attempt).iterdir():
            try:
                sizes.append(path.stat().st_size)
            except FileNotFoundError:
                pass  # rotated meanwhile
        assert all(size <= max_bytes for size in sizes)
        assert len(sizes) <= keep
        if sum(sizes) > max_bytes * keep * 0.7:
            seen.touch()
    assert seen.exists()  # the space is actually used
    lines = list(replica_logs.read(logs(attempt)))
    end, _, last = [line.text for line in lines if line.kind == "output"][-1].rpartition(" ")
    assert end == "the end"
    gap = [line.kind for line in lines].index("rotated")
    assert (gap > 0) == (keep >= 3)
    numbers = [int(line.text.split()[1]) for line in lines[gap:] if line.text.startswith("line ")]
    assert numbers == list(range(numbers[0], int(last) + 1))


def test_a_following_reader_sees_every_line_across_rotation_or_is_told_what_it_missed(new_attempt: Any) -> None:
    attempt = new_attempt(log={"max_bytes": 200_000, "keep": 4})
    attempt.python("import time\nfor n in range(40_000):\n print(n, flush=True)\n if n % 500 == 0: time.sleep(0.005)")
    seen: list[int] = []
    missed = 0
    with replica_logs.LogReader(logs(attempt)) as reader:
        while True:
            gone = attempt.client.ask("hello")["gone"]
            while lines := reader.read_available(1000):
                seen += [int(line.text) for line in lines if line.kind == "output" and line.text]
                missed += sum(line.lost_bytes for line in lines)
            if gone:
                break
    assert seen[-1] == 39_999
    assert missed > 0 or seen == list(range(40_000))


@pytest.mark.root
def test_a_full_disk_costs_the_replica_nothing(new_attempt: Any, small_disk: Path) -> None:
    attempt = new_attempt(directory=small_disk / "sandbox", log={"max_bytes": 16 * 1024 * 1024, "keep": 2})
    attempt.python("print('before', flush=True)\nfor n in range(20_000): print('x' * 499)")  # 10 MB on a 4 MiB disk
    event = attempt.client.wait_for("exited")
    assert event["code"] == 0
    assert "not_noted" not in event
    stored = output(attempt)
    assert stored[0] == ("stdout", "before")
    lost = attempt.client.ask("hello")["logs"]
    assert lost["lost_lines"] + sum(text == "x" * 499 for _, text in stored) == pytest.approx(20_000, abs=1)


@pytest.mark.root
def test_what_was_lost_is_counted_where_it_was_lost(new_attempt: Any, small_disk: Path) -> None:
    attempt = new_attempt(directory=small_disk / "sandbox", log={"max_bytes": 16 * 1024 * 1024, "keep": 2})
    witness = small_disk.parent / "witness"
    witness.mkdir()
    code = f"""
import os, time
def wait(name):
    while not os.path.exists({str(witness)!r} + "/" + name): time.sleep(0.01)
def say(line): os.write(1, line.encode() + b"\\n")
say("before"); os.mkdir({str(witness / "began")!r})
wait("full")
say("\\n".join(["lost" * 25] * 1000))
os.mkdir({str(witness / "written")!r})
wait("room")
say("after"); time.sleep(600)
"""
    attempt.python(code)

    def wait_for(name: str) -> None:
        deadline = time.monotonic() + 60
        while not (witness / name).exists():
            assert time.monotonic() < deadline
            time.sleep(0.01)

    wait_for("began")
    filler = small_disk / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(8 * 1024 * 1024))
    (witness / "full").mkdir()
    wait_for("written")
    attempt.client.ask("hello")
    filler.unlink()
    time.sleep(0.1)  # after a write error, the writer waits RETRY_SECONDS
    (witness / "room").mkdir()
    deadline = time.monotonic() + 60
    while ("stdout", "after") not in output(attempt):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    lines = list(replica_logs.read(logs(attempt)))
    kinds = [line.kind for line in lines]
    gap = lines[kinds.index("gap")]
    stored = sum(line.text == "lost" * 25 for line in lines)  # the part that fit in the last block
    assert gap.lost_lines == 1000 - stored
    assert gap.lost_bytes == gap.lost_lines * 101
    assert "No space left on device" in gap.text or "the disk is full" in gap.text
    assert lines[kinds.index("gap") + 1].text == "after"
    assert attempt.client.ask("hello")["logs"] == {"lost_bytes": gap.lost_bytes, "lost_lines": gap.lost_lines}


def test_a_slow_reader_costs_the_replica_nothing(new_attempt: Any) -> None:
    attempt = new_attempt(log={"max_bytes": 500_000, "keep": 2})
    with replica_logs.LogReader(logs(attempt)) as reader:
        reader.read_available(1)
        attempt.start(sys.executable, "-S", "-c", "for _ in range(300_000): print('x' * 99)")
        reader.read_available(1)
        attempt.client.wait_for("gone")
        kinds = []
        while lines := reader.read_available():
            kinds += [line.kind for line in lines]
    assert "rotated" in kinds
    assert kinds[-1] == "run_ended"


def test_binary_output_and_long_lines_are_stored_as_they_are(attempt: Any) -> None:
    attempt.python("import os\nos.write(1, bytes(range(256)) * 40)\nos.write(1, b'y' * 200_000 + b'\\n')")
    attempt.client.wait_for("gone")
    stored = b""
    for number in log_format.segment_numbers(logs(attempt)):
        content = (logs(attempt) / log_format.segment_name(number)).read_bytes()
        for position, header in log_format.records_of(content):
            if header.kind == log_format.OUTPUT:
                start = position + log_format.RECORD_HEADER.size
                stored += content[start : start + header.payload_bytes]
    assert stored == bytes(range(256)) * 40 + b"y" * 200_000 + b"\n"
