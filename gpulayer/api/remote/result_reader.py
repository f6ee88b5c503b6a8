"""The process that reads one path from many sandboxes, and writes the frames of files/transfers/collection.py.

Standard input is the request in JSON. The sandbox of a job with an account is read by a child with that account, which
sees no other sandbox. The daemon keeps the sandboxes in place (result_streams.py).
"""

import json
import os
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from gpulayer.files.jobs.authors import with_authors
from gpulayer.files.jobs.changed_results import checked
from gpulayer.files.jobs.result_paths import find_result
from gpulayer.files.snapshots.task_frames import whole_frames
from gpulayer.files.transfers.resume_frames import packed
from gpulayer.files.transfers.tree_copy import Alias, frames_of, name_of
from gpulayer.model.errors import GpulayerError, NotFound
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind, task_frame
from gpulayer.model.jobs.run.job_end import JobEnd
from gpulayer.runtime.checkpoints.work_path import alias_of
from gpulayer.runtime.process.local_end import local_end
from gpulayer.runtime.process.sandbox.sandbox_account import account_in, enter_sandbox, is_of_another

_output = open(1, "wb", buffering=PAYLOAD_BYTES_MAX, closefd=False)  # noqa: SIM115


def main(request: dict[str, Any]) -> None:
    ends = msgspec.convert(request["ends"], dict[str, JobEnd])
    for name in request["sandboxes"]:
        sandbox = Path(request["root"], name)
        job, index, _ = name.split(".")
        workdir = request["workdirs"].get(name) or request["workdirs"].get(job)
        try:
            has_account = account_in(sandbox) is not None
            os.stat(sandbox / "work")
        except OSError, ValueError:
            problem = "the directory has expired, was deleted, or --reuse has passed it on"
            _write(task_frame(index, problem=problem, code="expired"))
            continue
        if request.get("user") is not None and is_of_another(sandbox, request["user"]):
            _write(task_frame(index, problem="it belongs to a former owner; ask an admin to repeat gpulayer job give"))
            continue
        end = local_end(ends[job], sandbox) if job in ends else None
        arguments = index, name, workdir or str(sandbox / "work"), alias_of(sandbox), end, request
        if not has_account:
            _send(*arguments)
            continue
        _output.flush()
        if not (child := os.fork()):
            _send_as(sandbox, *arguments)
        if os.waitpid(child, 0)[1]:
            sys.exit(1)  # it may have written half of a frame
    _output.flush()


def _send_as(
    sandbox: Path, index: str, attempt: str, root: str, alias: Alias | None, end: JobEnd | None, request: dict[str, Any]
) -> None:
    code = 1
    try:
        try:
            enter_sandbox(sandbox)
        except (OSError, ValueError) as error:
            _write(task_frame(index, problem=f"cannot switch to the job's account: {error}"))
        else:
            _send(index, attempt, root, alias, end, request)
        _output.flush()
        code = 0
    finally:
        os._exit(code)


def _send(
    index: str, attempt: str, root: str, alias: Alias | None, end: JobEnd | None, request: dict[str, Any]
) -> None:
    path = request["path"]
    job = attempt.partition(".")[0]
    held = request["held"].get(attempt) or request["held"].get(f"{job}.{index}")
    _write(task_frame(index, job=job, attempt=attempt))
    try:
        source = find_result(root, path, alias, None if end is None else end.snapshot)
        send = partial(
            frames_of,
            may_grow=True,
            exclude=request["exclude"],
            alias=alias,
            is_for_its_job=request["is_for_its_job"],
            held=held,
            pass_file=_pass_file if request["passes_files"] else None,
        )
        frames = checked(whole_frames(send, source.real_path, name_of(path), request["exclude"]), end, source)
        frames = with_authors(frames, end, source)
        for frame in packed(frames) if held and not request["passes_files"] else frames:
            _write(frame)
    except NotFound:
        _write(task_frame(index, problem=f"{path!r} does not exist", code="no_path"))
    except GpulayerError as error:
        _write(task_frame(index, problem=error.message.replace(os.path.realpath(root), ".")))


def _pass_file(fd: int) -> None:
    """A descriptor travels only together with some bytes, so it goes with an empty frame."""
    _output.flush()
    with socket.socket(fileno=os.dup(_output.fileno())) as output:
        socket.send_fds(output, [Frame(Kind.ACK).encoded()], [fd])


def _write(frame: Frame) -> None:
    _output.write(frame.encoded())


if __name__ == "__main__":
    main(json.load(sys.stdin))
