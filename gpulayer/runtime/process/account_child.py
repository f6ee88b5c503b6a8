"""The process in which job_account.py calls a function under a job's account. child_server.py calls `serve`."""

import importlib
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
