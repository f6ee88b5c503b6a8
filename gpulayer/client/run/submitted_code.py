"""Record what holds a plain `run`, and keep its uncommitted sources for `job release --as-submitted`. Blocks.

They are in $XDG_CONFIG_HOME/gpulayer/runs/sources/, which only the user can read. A file is named after its Git id, so
equal files are stored once. The list of a job's files is named after the job's `guard`.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls
from gpulayer.client.run import recorded_variables
from gpulayer.files.jobs.code_guard import SMALL_BYTES, guarded, with_outside_programs
from gpulayer.files.jobs.code_record import INPUT, Record, Unknown, blob_id, id_in
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.files.inputs import job_and_task
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.start_hold import is_code
from gpulayer.system.files import PRIVATE_DIRECTORY_MODE
lazy from gpulayer.client.run.run_code import Prepared

KEPT_DAYS = 30
STORED_BYTES_MAX = 256 * 2**20
_SWEEP_SECONDS = 3600.0


def with_guard(transport: Transport, prepared: Prepared, *, current_code: bool) -> Prepared:
    spec = prepared.spec
    record = prepared.record
    if record.code.basis == "unknown":
        return prepared
    is_guarded = not current_code and not spec.interactive  # the person at its terminal works with today's files
    if record.code.snapshot is not None:
        return prepared._replace(record=with_outside_programs(record)) if is_guarded else prepared
    directory = os.path.realpath(spec.workdir or "")
    try:
        record = guarded(record, spec.argv, directory, _awaited_commands(transport, spec), prepared.variables)
    except Unknown as error:
        return prepared._replace(notes=[*prepared.notes, f"note: an edit will not hold this job: {error}"])
    code = replace(record.code, holds_on_overwrite=spec.completions is not None)
    if not is_guarded:
        code = replace(code, guard=None)
    else:
        with suppress(OSError):  # the job is still held, and `--as-submitted` says what it lacks
            _store(record)
    return prepared._replace(record=record._replace(code=code))


def read(name: str) -> bytes | None:
    with suppress(OSError), open(_path(name), "rb") as file:
        return file.read()
    return None


def _awaited_commands(transport: Transport, spec: JobSpec) -> Iterator[list[str]]:
    for text in spec.dependencies:
        with suppress(GpulayerError):  # the submit reports that
            yield transport.call(calls.find_job(job_and_task(text.partition(":")[0])[0]))["command"]


def _store(record: Record) -> None:
    code = record.code
    assert code.guard is not None
    recorded_variables.make_directory()
    os.makedirs(_path(""), PRIVATE_DIRECTORY_MODE, exist_ok=True)
    _write(code.guard, json.dumps(record.fingerprints).encode())
    for path, fingerprint in record.fingerprints.items():
        id = id_in(fingerprint)
        source = os.path.join(code.project, path)
        if id and (is_code(path) or fingerprint.startswith(INPUT)) and not _renew(id) and os.path.isfile(source):
            with suppress(OSError), open(source, "rb") as file:
                if blob_id(content := file.read(SMALL_BYTES), code.commit) == id:
                    _write(id, content)
    _sweep()


def _renew(name: str) -> bool:
    """Return whether the file exists."""
    try:
        os.utime(_path(name))
    except FileNotFoundError:
        return False
    return True


def _write(name: str, content: bytes) -> None:
    temporary = _path(f".{os.urandom(8).hex()}")
    with open(temporary, "wb") as file:
        file.write(content)
    os.replace(temporary, _path(name))


def _sweep() -> None:
    """Once an hour, remove the files that no submit has needed for the longest time."""
    now = time.time()
    with suppress(FileNotFoundError):
        if abs(now - os.path.getmtime(_path(".swept"))) < _SWEEP_SECONDS:
            return
    _write(".swept", b"")
    with os.scandir(_path("")) as listing:
        files = sorted(((each.stat().st_mtime, each.stat().st_size, each.path) for each in listing), reverse=True)
    left_bytes = STORED_BYTES_MAX
    for used_at, size, path in files:
        left_bytes -= size
        if left_bytes < 0 or now - used_at > KEPT_DAYS * 86400:
            os.unlink(path)


def _path(name: str) -> str:
    return f"{recorded_variables.directory()}/sources/{os.path.basename(name)}"
