"""The result of `Job.exec`."""

from msgspec import Struct


class ExecResult(Struct, frozen=True):
    """The outcome of a command that `Job.exec` ran in a replica."""

    exit_code: int
    """128 + N if signal N ended the command."""
    stdout: bytes
    stderr: bytes
