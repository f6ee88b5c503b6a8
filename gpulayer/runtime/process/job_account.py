"""Call a function on a user's files, under the account of the user's job.

A project's links lead anywhere, so a root daemon must not open its files. For a job with an account, the function runs
in account_child.py. A job without one runs as the daemon, so a thread does the same for less.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar, cast, get_type_hints

import msgspec
import trio

from gpulayer.runtime.process.child_env import without_users_modules

_Request = TypeVar("_Request")
_Result = TypeVar("_Result")
_CHILD = "gpulayer.runtime.process.account_child"
_INHERITED = ("PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH", "LANG", "LC_ALL", "LC_CTYPE")
# The most threads that a dead file system may hold.
_threads = trio.CapacityLimiter(16)


async def call_as_job(
    function: Callable[[_Request], _Result], request: _Request, sandbox: Path, *, has_account: bool
) -> _Result:
    """Return the function's result. Raises OSError. The caller sets the time limit.

    The function is defined at the top of its module, with annotations that msgspec can convert. That module must import
    all it needs at its top, because the account may be unable to read the package.
    """
    if not has_account:
        try:
            return await trio.to_thread.run_sync(function, request, limiter=_threads, abandon_on_cancel=True)
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            # A job can write anything into its snapshot's manifest. That ends a child, and must not end the daemon.
            raise OSError(0, "one of gpulayer's files is damaged") from error
    call = {
        "module": function.__module__,
        "function": function.__name__,
        "sandbox": str(sandbox),
        "request": msgspec.to_builtins(request),
    }
    output = await _ask_child(json.dumps(call).encode())  # unlike msgspec, json keeps names that are not UTF-8
    try:
        response = json.loads(output)
        if "error" in response:
            raise OSError(*response["error"])
        return cast(_Result, msgspec.convert(response["result"], get_type_hints(function)["return"]))
    except (ValueError, LookupError, TypeError):
        raise OSError(0, "a helper process has failed") from None


async def _ask_child(call: bytes) -> bytes:
    """Unlike trio.run_process, do not wait for a killed child: one that waits for a hanging FUSE mount cannot die."""
    child = await trio.lowlevel.open_process(
        [sys.executable, "-P", "-m", _CHILD],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env=without_users_modules({name: os.environ[name] for name in _INHERITED if name in os.environ}),
        start_new_session=True,
    )
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        async with child.stdout, child.stdin:
            with suppress(trio.BrokenResourceError):  # it has failed at its start
                await child.stdin.send_all(call)
            await child.stdin.aclose()
            output = b"".join([piece async for piece in child.stdout])
        await child.wait()
    except BaseException:
        child.kill()
        trio.lowlevel.spawn_system_task(child.wait)
        raise
    return output
