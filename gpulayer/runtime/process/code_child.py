"""Examine a job's code, or fill its snapshot, in a process of the job's account.

Git runs the filters that a repository names, and a project's links lead anywhere, so a root daemon must do neither
itself. child_server.py calls `serve`.
"""

import os
from pathlib import Path
from typing import Any

import msgspec

from gpulayer.files.jobs.code_check import check_code
from gpulayer.files.jobs.code_record import Record
from gpulayer.files.snapshots.outputs import take_outputs
from gpulayer.model.jobs.run.code import Code
from gpulayer.runtime.process.sandbox.sandbox_account import enter_account, enter_sandbox
from gpulayer.shim.account import parse_account


def serve(request: dict[str, Any]) -> dict[str, Any]:
    code = msgspec.convert(request["code"], Code)
    try:
        if (account := parse_account(request.get("account"))) is not None:  # the job is still waiting
            enter_account(account, request["sandbox"])
        elif request["sandbox"] is not None:
            enter_sandbox(Path(request["sandbox"]))
        os.umask(request["umask"])
        if request["action"] == "outputs":
            assert code.snapshot is not None
            taken = take_outputs(
                code.project,
                code.snapshot,
                request["awaited_end_utc"],
                has_inputs=request["has_inputs"],
                workdir=request.get("workdir", ""),
            )
            return taken._asdict()
    except OSError as error:
        return {"problem": f"{error.filename}: {error.strerror}" if error.filename else str(error)}
    except ValueError as error:
        return {"problem": str(error)}
    recorded = Record(code, request["fingerprints"], request.get("writing_utc"))
    verdict = check_code(recorded, request["name"], request["variables"])
    response: dict[str, Any] = msgspec.to_builtins(verdict)
    return response
