"""Hand secrets to containers in files on a memory file system, because engines store variables on disk.

Each container has a private directory. The random end of its name keeps other accounts from creating it first.
"""

import os
import shlex
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from gpulayer.model.errors import Refused

MEMORY_DIRECTORY = "/dev/shm"


class SecretFiles:
    """`owner` tells this node's files from those of other nodes on the host."""

    def __init__(self, owner: str) -> None:
        self._prefix = f"gpulayer-secrets.{owner}."

    def write(self, container: str, variables: Mapping[str, str]) -> str:
        """Write a shell script that exports the variables, and return its path. Raises Refused."""
        hint = f"a container with secrets needs a writable tmpfs at {MEMORY_DIRECTORY} on its node"
        script = "".join(f"export {shlex.quote(f'{name}={value}')}\n" for name, value in variables.items())
        try:
            if not _is_in_memory(MEMORY_DIRECTORY):
                raise Refused(f"{MEMORY_DIRECTORY} is not a memory file system", hint=hint)
            path = Path(tempfile.mkdtemp(prefix=f"{self._prefix}{container}.", dir=MEMORY_DIRECTORY), "secrets")
            path.write_bytes(script.encode())
            path.chmod(0o444)  # for any user of the container; the directory keeps the host's users out
        except OSError as error:
            raise Refused(f"cannot write the secrets to {MEMORY_DIRECTORY}: {error.strerror}", hint=hint) from None
        return str(path)

    def remove_unused(self, is_in_use: Callable[[str], bool]) -> None:
        """Remove the files of the containers whose names are not in use."""
        with suppress(OSError), os.scandir(MEMORY_DIRECTORY) as entries:
            for entry in entries:
                container = entry.name.removeprefix(self._prefix).rpartition(".")[0]
                if entry.name.startswith(self._prefix) and not is_in_use(container):
                    with suppress(OSError):
                        if entry.stat(follow_symlinks=False).st_uid == os.geteuid():
                            shutil.rmtree(entry.path)


def _is_in_memory(directory: str) -> bool:
    device = os.stat(directory).st_dev
    number = b"%d:%d" % (os.major(device), os.minor(device))
    mounts = Path("/proc/self/mountinfo").read_bytes().splitlines()
    return any(line.split()[2] == number and (b" - tmpfs " in line or b" - ramfs " in line) for line in mounts)
