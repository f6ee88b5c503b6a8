"""The process that lists files, or reads or writes those of one `job cp`, as the job's account.

The first argument is the request in JSON. Standard input and output carry the session's frames, and the last frame of
the output is END, with the result or an error. A thread of the daemon would not do: a job's symlink to /proc/self would
lead it to the daemon's memory and descriptors.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from gpulayer.api.sessions.listing import list_directory
from gpulayer.files.tree_copy import Alias, frames_of, inside, name_of
from gpulayer.files.tree_receiver import TreeReceiver
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.jobs.session import PAYLOAD_BYTES_MAX, Frame, FrameReader, Kind, malformed
from gpulayer.runtime.checkpoints.work_path import alias_of
from gpulayer.runtime.process.sandbox_account import enter_sandbox


def main(request: dict[str, Any]) -> None:
    try:
        alias = alias_of(Path(request["sandbox"]))
        _become(request)
        path = inside(request["root"], request["path"], alias)
        if request.get("only_lists"):
            result = _list(alias, request)
        elif request["exclude"] is None:
            result = _receive(path, request)
        else:
            result = _send(path, alias, request)
    except GpulayerError as error:
        result = {"error": {"kind": error.default_code, "code": error.code, "text": error.message, "hint": error.hint}}
    sys.stdout.buffer.write(Frame.of(Kind.END, result).encoded())
    sys.stdout.buffer.flush()


def _become(request: dict[str, Any]) -> None:
    try:
        enter_sandbox(Path(request["sandbox"]))
    except (OSError, ValueError) as error:
        text = f"cannot switch to the replica's account: {error}"
        raise Refused(text, hint="run gpulayer doctor on the replica's node") from error


def _list(alias: Alias | None, request: dict[str, Any]) -> dict[str, Any]:
    listing = list_directory(request["root"], request["path"], alias)
    for frame in listing.frames:
        sys.stdout.buffer.write(frame.encoded())
    return {"complete": listing.is_complete}


def _send(source: str, alias: Alias | None, request: dict[str, Any]) -> dict[str, Any]:
    for frame in frames_of(source, name_of(request["path"]), may_grow=True, exclude=request["exclude"], alias=alias):
        sys.stdout.buffer.write(frame.encoded())
    return {}


def _receive(destination: str, request: dict[str, Any]) -> dict[str, Any]:
    reader = FrameReader()
    written_as = os.path.join(request["root"], request["path"])
    receiver = TreeReceiver(destination, must_be_directory=request["path"].endswith("/"), written_as=written_as)
    with closing(receiver):
        while data := os.read(0, PAYLOAD_BYTES_MAX):
            if any(receiver.take(frame) for frame in reader.feed(data)):
                return dict(receiver.result)
    raise malformed("the copy is incomplete")


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
