"""Run a program that installs packages, with the node's proxy and CAs, for as long as it makes progress."""

import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack

import trio

from gpulayer.shim.tree import printable
from gpulayer.system.outbound import child_environment

# An installation fails when it has written nothing for one to two of these periods.
STALL_SECONDS = 600.0


class InstallerFailed(Exception):
    def __init__(self, output: str) -> None:
        self.output = output

    @property
    def summary(self) -> str:
        return printable(" ".join(self.output[:2000].split())[:400])


async def run_installer(
    command: Sequence[str],
    env: Mapping[str, str],
    written_bytes: Callable[[], int],
    *,
    urls: Iterable[str],
    stdin: bytes = b"",
) -> str:
    """Return its output. Raises InstallerFailed. `urls` are its mirrors, which may be exempt from the proxy."""
    problem = f"it has made no progress for {STALL_SECONDS:g}s"
    # Jobs of any account must be able to read the files.
    command = ["sh", "-c", 'umask 022; exec "$@"', "sh", *command]
    done = None
    with ExitStack() as cleanup:
        env = await trio.to_thread.run_sync(child_environment, env, urls, cleanup)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_at_stall, nursery.cancel_scope, written_bytes)
                done = await trio.run_process(
                    command, stdin=stdin, env=env, cwd="/", capture_stdout=True, stderr=subprocess.STDOUT, check=False
                )
                nursery.cancel_scope.cancel()
        except* OSError as errors:
            problem = str(errors.exceptions[0])
    if done is None:
        raise InstallerFailed(problem)
    output = done.stdout.decode(errors="replace")
    if done.returncode:
        raise InstallerFailed(output or f"it has ended with code {done.returncode}")
    return output


async def _cancel_at_stall(scope: trio.CancelScope, written_bytes: Callable[[], int]) -> None:
    before = None
    while (written := await trio.to_thread.run_sync(written_bytes)) != before:
        before = written
        await trio.sleep(STALL_SECONDS)
    scope.cancel()
