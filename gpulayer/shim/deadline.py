"""Tell a run when its attempt times out: in a variable, and in a file that follows later changes of the timeout.

The file has a directory of its own, which the job cannot write to if it has an account or a container. Those see the
directory through a mount, so the file can be replaced atomically.
"""

import os
import time

from gpulayer.shim import launch, linux

DIRECTORY = "info"
# Stands for a timeout that was removed. It is a number, so that a job's comparisons keep working.
NEVER = 9_999_999_999


def make_directory(sandbox: str) -> str:
    """Create the file's directory, and return its path. Raises OSError."""
    path = f"{sandbox}/{DIRECTORY}"
    os.makedirs(path, exist_ok=True)
    os.chmod(path, 0o755)
    return path


def publish(sandbox: str, deadline_boottime: float | None) -> int:
    """Write the deadline in Unix seconds, and return it. Raises OSError."""
    at = NEVER if deadline_boottime is None else int(time.time() + deadline_boottime - linux.boot_time())
    path = f"{make_directory(sandbox)}/deadline"
    with open(f"{path}.new", "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(b"%d\n" % at)
    os.rename(f"{path}.new", path)
    return at


def announce(command: launch.Command, sandbox: str, deadline_boottime: float) -> launch.Command:
    """Write the file, and return the command with the variables. Raises OSError."""
    at = publish(sandbox, deadline_boottime)
    directory = f"{sandbox}/{DIRECTORY}"
    variables = {"GPULAYER_DEADLINE": str(at), "GPULAYER_DEADLINE_FILE": f"{directory}/deadline"}
    if command.env_file is not None:
        return command._replace(env_file=command.env_file + "".join(f"{k}={v}\n" for k, v in variables.items()))
    return command._replace(env=command.env | variables, shared=(*command.shared, directory))
