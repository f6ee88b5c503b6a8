"""The process in which job_account.py calls a function under a job's account.

child_server.py calls `serve`. A daemon of 0.8.0 whose package has been upgraded still runs this module as a program,
with the call on standard input, and the result or an OSError's arguments on standard output, both as JSON.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from gpulayer.runtime.process.sandbox.sandbox_account import enter_sandbox


def serve(call: dict[str, Any]) -> dict[str, Any]:
    function = getattr(importlib.import_module(call["module"]), call["function"])
    request_type = next(iter(get_type_hints(function).values()))
    request = msgspec.convert(call["request"], request_type)
    try:
        enter_sandbox(Path(call["sandbox"]))
        return {"result": msgspec.to_builtins(function(request))}
    except OSError as error:
        return {"error": [error.errno, error.strerror or str(error), error.filename]}


def main() -> None:
    call = json.load(sys.stdin)
    response = serve(call)
    if call["function"] == "fill" and "result" in response:
        response["result"] = response["result"][:6]  # the fields that Taken had in 0.8.0
    print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main()
