"""Run Git for a snapshot. Blocks."""

import errno
import os
import subprocess
from collections.abc import Iterable, Mapping

from gpulayer.files.transfers.git_tree import GIT_SECONDS_MAX

# In a Git hook, the first ones name the hook's repository. The last one would change the form of a patch.
_NOT_INHERITED = (
    *("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR", "GIT_OBJECT_DIRECTORY"),
    "GIT_DIFF_OPTS",
)
# safecrlf guards the user's commits, and none is made here.
_SETTINGS = ("-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}", "-c", "core.safecrlf=false")


class GitFailed(OSError):
    """Git is missing, is too slow, or has reported an error. `strerror` says which."""

    def __init__(self, text: str) -> None:
        super().__init__(errno.EIO, text)


def run_git(directory: str, *arguments: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
    """Return the standard output. Raises GitFailed."""
    env = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED} | dict(variables or {})
    command = ["git", "--no-optional-locks", *_SETTINGS, "-C", directory, *arguments]
    try:
        done = subprocess.run(command, env=env, input=stdin, capture_output=True, timeout=GIT_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        raise GitFailed(f"git {arguments[0]} takes over {GIT_SECONDS_MAX:g}s") from None
    except OSError as error:
        raise GitFailed(f"git cannot be started: {error.strerror}") from None
    has_found_nothing = arguments[0] == "check-ignore" and done.returncode == 1
    if done.returncode != 0 and not has_found_nothing:
        last_line = os.fsdecode(done.stderr).strip().rpartition("\n")[2]
        raise GitFailed(f"git {arguments[0]} has failed: {last_line:.200}")
    return done.stdout


def joined(lines: Iterable[str]) -> bytes:
    """Return the input of a command with the option -z."""
    return b"".join(os.fsencode(line) + b"\0" for line in lines)


def split(output: bytes) -> list[str]:
    """Return the fields that a command with the option -z has printed."""
    return os.fsdecode(output).split("\0")[:-1]


def ignored_among(directory: str, paths: Iterable[str], variables: Mapping[str, str] | None = None) -> set[str]:
    """Return the paths that Git would ignore if they were untracked. Raises GitFailed."""
    # Without the prefix, Git would take a colon at the start of a name for an instruction.
    if not (asked := joined(f"./{path}" for path in paths)):
        return set()
    output = run_git(directory, "check-ignore", "--no-index", "-z", "--stdin", stdin=asked, variables=variables)
    return {path.removeprefix("./") for path in split(output)}
