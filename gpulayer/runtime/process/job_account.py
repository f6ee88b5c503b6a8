"""Call a function on a user's files, under the account of the user's job.

A project's links lead anywhere, so a root daemon must not open its files. For a job with an account, the function runs
in account_child.py. A job without one runs as the daemon, so a thread does the same for less.
"""

from collections.abc import Callable
from pathlib import Path
from typing import cast, get_type_hints

import msgspec
import trio

from gpulayer.runtime.process.children import ask_child

# The most threads that a dead file system may hold.
_threads = trio.CapacityLimiter(16)


async def call_as_job[Request, Result](
    function: Callable[[Request], Result], request: Request, sandbox: Path, *, has_account: bool
) -> Result:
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
    try:
        response = await ask_child("function", call)
        if "error" in response:
            raise OSError(*response["error"])
        return cast(Result, msgspec.convert(response["result"], get_type_hints(function)["return"]))
    except ValueError, LookupError, TypeError:
        raise OSError(0, "a helper process has failed") from None
