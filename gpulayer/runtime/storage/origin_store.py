"""Keep the variables of the shells that have called `gpulayer run`, in origins/UID-ID. Blocks.

Only the daemon can read these files, and no backup has them. A run looks its file up under the uid that it runs as, so
an id is of no use to another account.
"""

import json
import os
import threading
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from msgspec import field
from msgspec.structs import asdict

from gpulayer.files.atomic import TEMPORARY_GLOB, atomic_write, sync_directory
from gpulayer.model.errors import Refused
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.units import format_bytes

DIRECTORY_NAME = "origins"
# Enough for 20,000 queued jobs from an ordinary shell.
BYTES_PER_ACCOUNT_MAX = 256 * 2**20
_BLOCK_BYTES = 4096


class ShellState(WithSecrets, frozen=True, kw_only=True):
    """What a command inherits from its shell."""

    secrets: ClassVar = ("variables",)

    variables: dict[str, str]
    umask: int
    open_files: int
    fingerprints: dict[str, str] = field(default_factory=dict)
    """Of the code at the submit (files/jobs/code_record.py)."""


class OriginStore:
    """Any thread may use it."""

    def __init__(self, data_dir: Path) -> None:
        self._directory = data_dir / DIRECTORY_NAME
        self._changing = threading.Lock()
        self._sizes: dict[tuple[int, str], int] = {}
        """By uid and id."""
        for path in self._directory.glob("*"):
            uid, _, id = path.name.partition("-")
            with suppress(OSError):
                if path.match(TEMPORARY_GLOB):
                    path.unlink()
                elif uid.isdecimal():
                    self._sizes[int(uid), id] = path.stat().st_size

    def ids(self) -> list[str]:
        """Does not block."""
        return [id for _, id in self._sizes.copy()]

    def save(self, uid: int, id: str, state: ShellState) -> None:
        """Store it durably, because a queued job outlasts a reboot. Raises Refused and OSError."""
        content = json.dumps(asdict(state)).encode()  # unlike msgspec, json keeps bytes that are not UTF-8
        with self._changing:
            used = sum(size + _BLOCK_BYTES for (owner, _), size in self._sizes.items() if owner == uid)
            if used + len(content) > BYTES_PER_ACCOUNT_MAX:
                message = f"the variables of your live jobs exceed {format_bytes(BYTES_PER_ACCOUNT_MAX)}"
                raise Refused(message, hint="wait for some to end, or run them as one sweep with --completions")
            if not self._directory.is_dir():
                self._directory.mkdir(0o700)
                sync_directory(self._directory.parent)
            self._sizes[uid, id] = len(content)  # first, so that the file of a failed sync is removed too
            atomic_write(self._path(uid, id), content)

    def read(self, uid: int, id: str) -> ShellState | None:
        """Return None if the file is missing or damaged."""
        try:
            content = json.loads(self._path(uid, id).read_bytes())
            return ShellState(**{name: content[name] for name in ShellState.__struct_fields__ if name in content})
        except OSError, ValueError, LookupError, TypeError:
            return None

    def empty_sandbox(self) -> Path:
        """Return a sandbox for a process that acts for a job which has none yet. Raises OSError."""
        sandbox = self._directory / "sandbox"
        for name in ("work", "tmp"):
            (sandbox / name).mkdir(parents=True, exist_ok=True)
        return sandbox

    def remove(self, ids: Container[str]) -> None:
        """Raises OSError."""
        with self._changing:
            for uid, id in list(self._sizes):
                if id in ids:
                    with suppress(FileNotFoundError):
                        os.unlink(self._path(uid, id))
                    del self._sizes[uid, id]

    def _path(self, uid: int, id: str) -> Path:
        return self._directory / f"{uid}-{id}"
