"""Rotation drops the redraws of progress bars first, and keeps the beginning of a log."""

import os
from contextlib import closing

import pytest

from gpulayer.runtime.process.sandbox import replica_logs
from gpulayer.shim.log_format import STDERR, STDOUT
from gpulayer.shim.log_writer import SEGMENT_BYTES_MIN, LogWriter


@pytest.fixture
def write(tmp_path):
    def write(stream, text):
        writer.output(stream, 1, memoryview(text.encode()))
        assert sum(each.stat().st_size for each in tmp_path.iterdir()) <= 3 * SEGMENT_BYTES_MIN

    with closing(LogWriter(os.open(tmp_path, os.O_RDONLY), max_bytes=SEGMENT_BYTES_MIN, keep=3)) as writer:
        yield write
    os.close(writer.logs_fd)


@pytest.mark.parametrize("redraw", ["\r{:90}", "{:90}\r", "\n\r{:90}\x1b[A"])
def test_progress_bars_displace_no_line(tmp_path, write, redraw):
    for epoch in range(20):
        for step in range(100):
            write(STDERR, redraw.format(step))
        write(STDERR, f"\rbar {epoch} done\r\n")
        write(STDOUT, f"epoch {epoch}\n")

    lines = list(replica_logs.read(tmp_path))
    assert {line.kind for line in lines} == {"output"}
    assert [line.text for line in lines if line.stream == "stdout"] == [f"epoch {each}" for each in range(20)]
    assert sum(line.text.endswith(" done\r") for line in lines) == 20


def test_a_long_log_loses_its_middle_and_says_so(tmp_path, write):
    for number in range(2000):
        write(STDOUT, f"{number:60}\n")

    lines = list(replica_logs.read(tmp_path))
    assert (int(lines[0].text), int(lines[-1].text)) == (0, 1999)
    assert [line.kind for line in lines if line.kind != "output"] == ["rotated"]
