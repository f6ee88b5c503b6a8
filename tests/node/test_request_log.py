"""The file of request records stays bounded, and survives damage and a failing disk."""

import trio

from gpulayer.core.gateway.recent_requests import RecentRequests
from gpulayer.model.serving.request_record import RequestRecord
from gpulayer.node.gateway import request_log
from gpulayer.node.gateway.request_log import FILE_BYTES_MAX, FILE_NAME, RequestLog


def record(number, outcome="ok"):
    return RequestRecord(b"%d" % number, number, outcome, 0, "", "", "", "", None, 0.0, None, 0.0, None, "x" * 200, ())


def stored(directory):
    RequestLog(directory, recent := RecentRequests(), ())
    return list(recent)


async def test_a_flood_neither_grows_the_file_nor_displaces_a_failure(tmp_path):
    log = RequestLog(tmp_path, recent := RecentRequests(), ())
    log.add([record(0, "failed")])
    for first in range(1, 50_000, 5000):
        log.add(map(record, range(first, first + 5000)))
        await log.write()
        assert (tmp_path / FILE_NAME).stat().st_size <= FILE_BYTES_MAX
    assert stored(tmp_path) == list(recent)


async def test_a_torn_line_costs_no_other_record(tmp_path):
    for number, damage in enumerate((b'["MQ==",1', b"\0\xff\n{}\n", b"")):
        log = RequestLog(tmp_path, RecentRequests(), ())
        log.add([record(number)])
        await log.write()
        path = tmp_path / FILE_NAME
        path.write_bytes(path.read_bytes() + damage)
    assert stored(tmp_path) == [record(0), record(1), record(2)]


async def test_records_are_written_once_the_disk_works_again(tmp_path, nursery, monkeypatch):
    monkeypatch.setattr(request_log, "RETRY_SECONDS", 0.01)
    directory = tmp_path / "missing"
    log = RequestLog(directory, RecentRequests(), ())
    nursery.start_soon(log.run)
    log.add([record(1)])
    await trio.sleep(0.05)
    directory.mkdir()
    with trio.fail_after(10):
        while stored(directory) != [record(1)]:  # noqa: ASYNC110
            await trio.sleep(0.01)
