"""Keep the gateway's request records in one bounded file, so that they survive a restart.

Each line is a record or a removed key, as JSON. New lines are appended. When the file is full, or may end in a torn
line, it is replaced with the entries in memory. A failing disk delays no request.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from gpulayer.core.gateway.recent_requests import RecentRequests
from gpulayer.core.gateway.removed_keys import RemovedKey, RemovedKeys
from gpulayer.files.atomic import atomic_write
from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.model.serving.request_record import RequestRecord
from gpulayer.runtime.watch import Watch

log = structlog.get_logger()

FILE_NAME = "requests.jsonl"
FILE_BYTES_MAX = 8 * 2**20
UNWRITTEN_MAX = 10_000
RETRY_SECONDS = 60.0

type _Entry = RequestRecord | RemovedKey


class RequestLog:
    def __init__(self, data_dir: Path, recent: RecentRequests, keys: tuple[GatewayKey, ...]) -> None:
        """Load the file into `recent`. `keys` are those that were valid when the daemon last ran."""
        self._path = data_dir / FILE_NAME
        self._recent = recent
        self._removed = RemovedKeys(keys)
        self._unwritten: list[_Entry] = []
        self._has_unwritten = Watch(False)
        self._may_append = False
        try:
            self._load()
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("gateway.requests_unreadable", path=str(self._path), reason=error.strerror)

    def _load(self) -> None:
        damaged = 0
        with self._path.open("rb") as file:
            while file.tell() < FILE_BYTES_MAX and (line := file.readline(FILE_BYTES_MAX)):
                try:
                    if line.startswith(b"{"):
                        self._removed.add(msgspec.json.decode(line, type=RemovedKey))
                    elif (record := msgspec.json.decode(line, type=RequestRecord)).id.isascii():
                        self._recent.add(record)
                except msgspec.DecodeError, ValueError, RecursionError:
                    damaged += 1
        if damaged:
            log.warning("gateway.requests_unreadable", path=str(self._path), reason=f"damaged lines: {damaged}")

    def set_keys(self, keys: tuple[GatewayKey, ...]) -> None:
        self._queue(self._removed.update(keys))

    def add(self, records: Iterable[RequestRecord]) -> None:
        attributed = [self._removed.attributed(each) if each.unknown_digest else each for each in records]
        for record in attributed:
            self._recent.add(record)
        self._queue(attributed)

    def _queue(self, entries: Sequence[_Entry]) -> None:
        self._unwritten += entries
        if len(self._unwritten) > UNWRITTEN_MAX:
            self._unwritten = []
            self._may_append = False
        if entries:
            self._has_unwritten.set(True)

    async def run(self) -> None:
        """Write new entries until cancelled."""
        while True:
            await self._has_unwritten.wait_for(bool)
            try:
                await self.write()
            except OSError as error:
                log.warning("gateway.requests_not_stored", path=str(self._path), reason=error.strerror)
                self._may_append = False
                self._has_unwritten.set(True)
                await trio.sleep(RETRY_SECONDS)

    async def write(self) -> None:
        """Store the unwritten entries. Raises OSError."""
        if self._may_append and await trio.to_thread.run_sync(self._append, self._take_unwritten()):
            return
        self._take_unwritten()
        self._may_append = True
        records = sorted(self._recent, key=lambda record: record.ended_at_utc)
        await trio.to_thread.run_sync(self._replace, [*records, *self._removed])

    def _take_unwritten(self) -> list[_Entry]:
        taken = self._unwritten
        self._unwritten = []
        self._has_unwritten.set(False)
        return taken

    def _append(self, entries: Sequence[_Entry]) -> bool:
        """Return false if the file is full or has been deleted."""
        lines = msgspec.json.Encoder().encode_lines(entries)
        with suppress(FileNotFoundError), self._path.open("r+b") as file:
            if file.seek(0, os.SEEK_END) + len(lines) <= FILE_BYTES_MAX:
                file.write(lines)
                return True
        return False

    def _replace(self, entries: Sequence[_Entry]) -> None:
        lines = msgspec.json.Encoder().encode_lines(entries)
        if len(lines) > FILE_BYTES_MAX // 2:  # unusually long records must still leave room to append
            lines = lines[-FILE_BYTES_MAX // 2 :].partition(b"\n")[2]
        atomic_write(self._path, lines)
