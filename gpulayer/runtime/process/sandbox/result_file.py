"""Provide and read the file $GPULAYER_RESULT of a batch job (model/jobs/replicas/reported.py).

It has a directory to itself, so that a job can replace it by a rename, also in a container or under an account. It is
outside the working directory, which a retry, a checkpoint or --reuse may pass on: no attempt finds another's result.
"""

import os
import stat
from pathlib import Path

from gpulayer.model.jobs.replicas.reported import BYTES_MAX, ResultFile, parse_result
from gpulayer.shim.account import Account
from gpulayer.shim.linux import O_PATH
from gpulayer.shim.results import RESULT_DIRECTORY


def result_directory(sandbox: str | Path) -> str:
    return f"{sandbox}/{RESULT_DIRECTORY}"


def result_path(sandbox: str | Path) -> str:
    return f"{result_directory(sandbox)}/result.json"


def make_result_directory(sandbox: Path, account: Account | None, *, has_image: bool) -> None:
    directory = result_directory(sandbox)
    os.makedirs(directory, 0o700, exist_ok=True)
    if has_image:
        # The job may run as any user of its image. The host's other users stay locked out by the sandbox above.
        os.chmod(directory, 0o777)
    elif account is not None:
        os.chown(directory, account.uid, account.gid)


def read_result(sandbox: Path) -> ResultFile | None:
    """Return None if the job has written no result. The daemon may be root, so it opens only a regular file."""
    try:
        fd = os.open(result_path(sandbox), O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                return ResultFile(problem="is not a regular file")
            with open(os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                return parse_result(file.read(BYTES_MAX + 1))
        finally:
            os.close(fd)
    except FileNotFoundError:
        return None
    except OSError as error:
        return ResultFile(problem=f"cannot be read: {error.strerror}")
