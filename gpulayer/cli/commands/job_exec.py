"""gpulayer job exec and job shell."""

from collections.abc import Sequence
from contextlib import closing, nullcontext
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobOrReplica, job_and_replica
from gpulayer.cli.terminal import raw_mode, relay, resizes, size
from gpulayer.client.sync_base import open_session
from gpulayer.model.errors import InvalidRequest
from gpulayer.system import console

# The daemon's user may have nologin as its shell.
_SHELL = ("sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi")


@Help(
    examples={
        "List the files of the first replica.": "gpulayer job exec web -- ls -l",
        "Watch the processes of another.": "gpulayer job exec -t web.1 -- top",
        "Show the GPUs of a job.": "gpulayer job exec train -- nvidia-smi",
    },
    arguments="-- CMD ARG…",
)
def job_exec(
    job: JobOrReplica,
    /,
    *command: str,
    terminal: Annotated[bool, Parameter(name=("--tty", "-t"))] = False,
    connection: Connection = LOCAL,
) -> int:
    """Run a command in a replica.

    It has the replica's directory, environment, GPUs and cgroup, and this command's standard input. It ends with the
    replica, or when this command is interrupted. The exit code is the command's, or 125 if gpulayer has failed.

    Parameters
    ----------
    command
        The program and its arguments. No shell interprets them.
    terminal
        Run it in a terminal, for programs such as top or vim.
    """
    if not command:
        raise InvalidRequest("no command was given", hint=f"put it after --, or use gpulayer job shell {job}")
    return _run(job, command, terminal, connection)


@Help(examples={"Open a shell in the second replica.": "gpulayer job shell web.1"})
def job_shell(job: JobOrReplica, /, *, connection: Connection = LOCAL) -> int:
    """Open a shell in a replica's directory, environment, GPUs and cgroup.

    It is bash if the node has it, and runs in a terminal if standard input is one. Its processes end when it exits.
    """
    return _run(job, _SHELL, console.is_terminal(0), connection)


def _run(job: str, command: Sequence[str], has_terminal: bool, connection: Connection) -> int:
    name, replica = job_and_replica(job, connection)
    body: dict[str, object] = {"command": command, "replica": replica}
    if has_terminal:
        body |= {"term": console.term() or "xterm", **size()}
    with (
        resizes() as resized,
        closing(open_session(connection.client(), name, "exec", body)) as session,
        raw_mode() if has_terminal else nullcontext(),
    ):
        return relay(session, resized)
