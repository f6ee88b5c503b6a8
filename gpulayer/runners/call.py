"""Run one task of a gl.Executor: `python call.py VERSION [WORKDIR]`.

client/executor_payload.py writes the files beside this one, and reads the result. The task exits with 1 if a call
raised, so that `retries` applies.
"""

from __future__ import annotations

import os
import pickle
import struct
import sys
import traceback
from typing import Any

# The offset of a task's calls in the file `calls`.
OFFSET = struct.Struct(">Q")


def load(here: str) -> tuple[Any, list[tuple[Any, Any]]]:
    with open(f"{here}/offsets", "rb") as offsets, open(f"{here}/calls", "rb") as calls:
        function = pickle.load(calls)
        offsets.seek(OFFSET.size * int(os.environ["GPULAYER_INDEX"]))
        calls.seek(OFFSET.unpack(offsets.read(OFFSET.size))[0])
        return function, pickle.load(calls)


def outcome(here: str, version: str, workdir: str | None) -> tuple[str, bytes, str]:
    """Return the kind of outcome, the pickled values or exception, and a text."""
    own = f"{sys.version_info[0]}.{sys.version_info[1]}"
    if own != version:
        return "version", b"", f"Python {own} ({sys.executable})"
    # The client's cloudpickle is beside this file. Only the same version can read its pickles.
    sys.path.insert(0, here)
    dumps = __import__("cloudpickle").dumps
    sys.path[:] = [each for each in sys.path if os.path.realpath(each) != os.path.realpath(here)]
    stage, values = "load", []
    try:
        os.chdir(workdir or ".")
        sys.path.insert(0, os.getcwd())
        function, calls = load(here)
        stage = "raised"
        for arguments, keywords in calls:
            values.append(function(*arguments, **keywords))
        stage = "dump"
        return "returned", dumps(values), ""
    except BaseException as error:  # noqa: BLE001
        text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
        print(text, end="", file=sys.stderr)
        try:
            return stage, dumps((values, error)) if stage == "raised" else b"", text
        except Exception as problem:  # noqa: BLE001
            return "dump", b"", f"{text}It cannot be pickled: {problem!r}\n"


def main(version: str, workdir: str | None = None) -> int:
    here, pid = os.path.dirname(os.path.abspath(__file__)), os.getpid()
    result = outcome(here, version, workdir)
    if os.getpid() == pid:  # not a child that the function forked
        with open(f"{here}/result.partial", "wb") as file:
            pickle.dump(result, file, protocol=4)
        os.rename(f"{here}/result.partial", f"{here}/result")
    return 0 if result[0] == "returned" else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:3]))
