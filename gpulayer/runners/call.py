"""Run one task of a gl.Executor: `python call.py VERSION [WORKDIR]`.

optional/executor/payload.py writes the files beside this one, and reads the result. The task exits with 1 if a call
raised, so that `retries` applies.
"""

from __future__ import annotations

import gc
import os
import pickle
import struct
import sys
import traceback
from types import FunctionType, ModuleType
from typing import Any

# The offset of a task's calls in the file `calls`.
OFFSET = struct.Struct(">Q")


def load(here: str, names: dict[str, Any]) -> tuple[Any, list[tuple[Any, Any]]]:
    """Return the function and its calls, and add what they use of the client's main script to `names`."""
    with open(f"{here}/offsets", "rb") as offsets, open(f"{here}/calls", "rb") as calls:
        function = pickle.load(calls)
        name_definitions(names)
        offsets.seek(OFFSET.size * int(os.environ["GPULAYER_INDEX"]))
        calls.seek(OFFSET.unpack(offsets.read(OFFSET.size))[0])
        arguments = pickle.load(calls)
        name_definitions(names)
        return function, arguments


def name_definitions(names: dict[str, Any]) -> None:
    """Add the main script's functions and classes. They arrive by value, but pickle looks them up in __main__."""
    known = set(map(id, names.values()))
    found = [each for each in gc.get_objects() if is_of_main_script(each) and id(each) not in known]
    # The order must be the same in a worker that loads them again.
    for each in sorted(found, key=lambda each: each.__code__.co_firstlineno if type(each) is FunctionType else 0):
        # A decorator's wrapper has the name of its function, and the arguments may have a second copy of one.
        while each.__qualname__ in names:
            each.__qualname__ += "_"
        names[each.__qualname__] = each


def is_of_main_script(value: Any) -> bool:
    if type(value) is FunctionType:
        module = None if value.__globals__ is globals() else value.__module__
    elif issubclass(type(value), type):  # isinstance would run the code of a proxy
        module = vars(value).get("__module__")
    else:
        return False
    return isinstance(module, str) and module == "__main__" and bool(value.__qualname__.isidentifier())


def import_pickler(here: str) -> Any:
    """Import the client's cloudpickle, which is beside this file. Only the same version can read its pickles."""
    sys.path.insert(0, here)
    module = __import__("cloudpickle")
    sys.path[:] = [each for each in sys.path if os.path.realpath(each) != os.path.realpath(here)]
    return module


def definitions_for_worker(here: str) -> dict[str, Any]:
    names: dict[str, Any] = {}
    import_pickler(here)
    load(here, names)
    return names


def outcome(here: str, version: str, workdir: str | None) -> tuple[str, bytes, str]:
    """Return the kind of outcome, the pickled values or exception, and a text."""
    own = f"{sys.version_info[0]}.{sys.version_info[1]}"
    if own != version:
        return "version", b"", f"Python {own} ({sys.executable})"
    dumps = import_pickler(here).dumps
    # A module of its own keeps the script's names apart from those of this file.
    script = sys.modules["__main__"] = ModuleType("__main__")
    script.__file__ = f"{here}/call.py"
    stage = "load"
    values = []
    try:
        os.chdir(workdir or ".")
        sys.path.insert(0, os.getcwd())
        function, calls = load(here, vars(script))
        stage = "raised"
        for arguments, keywords in calls:
            values.append(function(*arguments, **keywords))
        stage = "dump"
        return "returned", dumps(values), ""
    except BaseException as error:  # noqa: BLE001
        text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
        print(text, end="", file=sys.stderr)
        if stage != "raised" and getattr(error, "__notes__", None):
            # The client reports the last line, which would be a note. From Python 3.14 on, pickle adds some.
            text += f"{type(error).__name__}: {error}\n"
        try:
            return stage, dumps((values, error)) if stage == "raised" else b"", text
        except Exception as problem:  # noqa: BLE001
            return "dump", b"", f"{text}It cannot be pickled: {problem!r}\n"


def main(version: str, workdir: str | None = None) -> int:
    here = os.path.dirname(os.path.abspath(__file__))
    pid = os.getpid()
    result = outcome(here, version, workdir)
    if os.getpid() == pid:  # not a child that the function forked
        with open(f"{here}/result.partial", "wb") as file:
            pickle.dump(result, file, protocol=4)
        os.rename(f"{here}/result.partial", f"{here}/result")
    return 0 if result[0] == "returned" else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:3]))
elif __name__ == "__mp_main__":  # a worker that multiprocessing has spawned imports the main script under this name
    globals().update(definitions_for_worker(os.path.dirname(__file__)))
