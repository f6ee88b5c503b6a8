"""Keep the loopback port and the seed of the keys with which this node's jobs call their models.

Running jobs have both in their variables, so the next daemon must find them. They last until no job needs them.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path
from typing import Annotated, ClassVar

import msgspec
import trio

from gpulayer.files.atomic import atomic_write
from gpulayer.gateway.listeners import listen
from gpulayer.model.jobs.replica import LOOPBACK
from gpulayer.model.redaction import WithSecrets

FILE_NAME = "job-access.json"
SEED_BYTES = 32


class JobAccess(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("seed",)

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    seed: Annotated[bytes, msgspec.Meta(min_length=SEED_BYTES)]


class JobAccessStore:
    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self.current: JobAccess | None = None
        self.problem = ""
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            self.current = msgspec.json.decode(self._path.read_bytes(), type=JobAccess)

    async def create(self) -> None:
        """Set `current` unless it is set, or else `problem`."""
        if self.current is not None:
            return
        try:
            with listen(LOOPBACK, 0) as free:
                access = JobAccess(port=free.getsockname()[1], seed=secrets.token_bytes(SEED_BYTES))
                await trio.to_thread.run_sync(atomic_write, self._path, msgspec.json.encode(access))
        except OSError as error:
            self.problem = f"cannot create {self._path}: {error.strerror}"
        else:
            self.current = access
            self.problem = ""

    async def discard(self) -> None:
        if self.current is not None:
            self.current = None
            with suppress(OSError):
                await trio.to_thread.run_sync(self._path.unlink)
