"""Output from the shim's writer, through the merge and the client, to the printer."""

import io
import json
import os
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gpulayer.api.logs import for_peers
from gpulayer.api.logs.interleave import LogMerge, SelectedLog, parse_offset
from gpulayer.api.logs.remote import RemoteLog
from gpulayer.cli.jobs.log_printer import LogPrinter
from gpulayer.cli.render import print_json
from gpulayer.client.methods.logs import log_line
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.runtime.process.sandbox.replica_logs import LINE_BYTES_MAX
from gpulayer.shim.log_format import STDERR, STDOUT
from gpulayer.shim.log_writer import LogWriter
from gpulayer.wire.api.fields import dump

Write = tuple[int, bytes]


def followed(
    writes: Sequence[Write], *, source: str = "local", prefixed: bool = False, reconnects: bool = False
) -> list[tuple[bytes, bytes]]:
    """Return what our stdout and stderr hold after each write, and at the end."""
    out, err = io.TextIOWrapper(io.BytesIO()), io.TextIOWrapper(io.BytesIO())
    seen, offset, merge = [], "", None
    with tempfile.TemporaryDirectory() as directory, redirect_stdout(out), redirect_stderr(err):
        writer = LogWriter(os.open(directory, os.O_RDONLY), max_bytes=2**24, keep=2)
        printer = LogPrinter(out if prefixed else None, prefixed=prefixed)
        for write in (*writes, None):
            if write is not None:
                writer.output(write[0], 1, memoryview(write[1]))
            if merge is None or reconnects:
                if merge is not None:
                    merge.close()
                merge = LogMerge(since_utc=None, places=parse_offset(offset))
                remote = RemoteLog(AttemptId(ReplicaId(JobId("j-a"), 0), 1), NodeId("n-a"))
                merge.add(SelectedLog(replica=0, attempt=1, where=Path(directory) if source == "local" else remote))
            documents = []
            while True:
                for log in merge.remote:
                    answer = for_peers._read(Path(directory), log.next_request(), 1000, 2**30)
                    log.consume(json.loads(dump(answer)))
                if not (batch := merge.batch()):
                    break
                documents += batch
            for document in (*documents, *(merge.rest() if write is None else merge.previews())):
                offset = document["offset"]
                printer.show(log_line(json.loads(dump(document))))
            seen.append((out.buffer.getvalue(), err.buffer.getvalue()))
        merge.close()
        for_peers._readers._drop(0, 0)
        writer.close()
        os.close(writer.logs_fd)
    return seen


PIECES = [b"\n", b"\r", b"a", b"\xff", b"\xe2\x82", b"\xac", b"x" * (LINE_BYTES_MAX - 2), "€".encode() * 22_000]
WRITES = st.tuples(st.sampled_from([STDOUT, STDERR]), st.lists(st.sampled_from(PIECES), max_size=4).map(b"".join))


@settings(max_examples=100, deadline=None)
@given(st.lists(WRITES, max_size=6), st.sampled_from(["local", "remote"]), st.booleans())
def test_every_byte_is_printed_once_and_at_once(writes: list[Write], source: str, reconnects: bool) -> None:
    for count, printed in enumerate(followed(writes, source=source, reconnects=reconnects), start=1):
        written = tuple(b"".join(chunk for to, chunk in writes[:count] if to == each) for each in (STDOUT, STDERR))
        assert printed == written


def test_merged_output_keeps_lines_whole_and_shows_progress_bars() -> None:
    writes = [(STDOUT, b"load"), (STDERR, b"1%\r2%"), (STDOUT, b"ed\n"), (STDERR, b"\r3%\r"), (STDERR, b"\n")]
    seen = [out for out, _ in followed(writes, prefixed=True)]
    assert seen[:2] == [b"", b"[0] 1%\r[0] 2%"]
    assert seen[-1] == b"[0] 1%\r[0] 2%\n[0] loaded\n[0] \r[0] 3%\r\n"


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_json_is_valid_in_every_locale(encoding: str) -> None:
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding, "backslashreplace")) as out:
        print_json("café 🚀 \udcff", indent=None)
    assert json.loads(out.buffer.getvalue().decode()) == "café 🚀 \udcff"
