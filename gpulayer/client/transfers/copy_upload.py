"""Send a local file or directory to a replica, and continue after an interruption. Blocks."""

import hashlib
import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import cast

from gpulayer.client.connecting.session import Session
from gpulayer.client.transfers.transfer import Opener, Transfer
from gpulayer.files.transfers.resume_frames import Held, packed, read_held
from gpulayer.files.transfers.staging import is_interruption, is_worth_keeping, kept_note
from gpulayer.files.transfers.tree_copy import CopiedEntry, explained, frames_of, name_of
from gpulayer.model.errors import Refused, Unreachable
from gpulayer.model.jobs.replicas.session import Copied, Frame, Kind
from gpulayer.model.meter import Meter
from gpulayer.system.files import with_slashes


class Upload:
    def __init__(self, local: str, remote: str, exclude: Sequence[str], transfer: Transfer) -> None:
        self._local = local
        self._remote = remote
        self._exclude = exclude
        self._transfer = transfer
        self._name = name_of(with_slashes(os.path.splitdrive(local)[1]))
        self._kept_in = ""
        self._files = 0
        self._is_all_sent = False

    def run(self, open_session: Opener, replica: int | None) -> Copied:
        with explained("read", self._local):  # a missing source fails before anything is sent
            source = os.path.realpath(self._local)
            os.lstat(source)
        key = hashlib.blake2s(ascii((socket.gethostname(), source)).encode()).hexdigest()
        body = {"path": self._remote, "replica": replica}
        try:
            return self._transfer.run(lambda: open_session("upload", body, key), self._send)
        except BaseException as error:
            if is_interruption(error) and self._is_all_sent:
                error.add_note("every file was sent, so the copy may be complete; check before you repeat it")
            has_much = is_worth_keeping(self._files, self._transfer.meter.done_bytes)
            if is_interruption(error) and self._kept_in and has_much:
                error.add_note(kept_note(f"the replica's {self._kept_in}"))
            raise

    def _send(self, session: Session) -> Copied:
        transfer = self._transfer
        if session.source != transfer.source:
            raise Refused("the replica was replaced during the copy", hint="copy the files again")
        held = read_held(transfer.frames(session)) if session.source else Held({})
        files = held.trees.get(session.source)
        if self._is_all_sent and not files and self._could_nest():
            transfer.may_repeat = False
            self._kept_in = ""
            raise Unreachable("the session was interrupted before the node confirmed the copy", code="no_answer")
        self._kept_in = held.kept_in
        self._is_all_sent = False
        with closing(frames_of(self._local, self._name, may_grow=False, exclude=self._exclude, held=files)) as tree:
            frames = packed(self._counted(tree)) if files else self._counted(tree)
            while session.result is None:
                while session.can_send and (frame := next(frames, None)) is not None:
                    session.send(frame)
                transfer.poll(session)
        return cast(Copied, session.result)

    def _could_nest(self) -> bool:
        """Return whether the copy may have created its destination, so that a repetition would land inside it."""
        is_into = self._remote.endswith("/") or name_of(self._remote) == "."
        return os.path.isdir(self._local) and self._name != "." and not is_into

    def _counted(self, frames: Iterable[Frame]) -> Iterator[Frame]:
        meter = self._transfer.meter
        meter.become(Meter())
        self._files = 0
        for frame in frames:
            if frame.kind == Kind.ENTRY:
                entry = CopiedEntry.of(frame)
                meter.total_bytes += entry.tree_bytes
                meter.add_resumed(entry.start)
                if entry.type == "file":
                    self._files += 1
            else:
                meter.add(len(frame.payload))
            self._is_all_sent = frame.kind == Kind.EOF
            yield frame
