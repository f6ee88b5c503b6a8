"""gpulayer job attach."""

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.terminal_job import TerminalJob
from gpulayer.cli.options import JobOrReplica, job_and_replica
from gpulayer.model.errors import Refused
from gpulayer.system.host import IS_LINUX, needs_linux
lazy from gpulayer.cli.run.follow import attach


@Help(examples={"Return to a terminal.": "gpulayer job attach dev"})
def job_attach(job: JobOrReplica, /, *, connection: Connection = LOCAL) -> int:
    """Return to a command from gpulayer run, or to the terminal of a job that was submitted with -it.

    It shows the recent output, and replaces any other client. With -it, Ctrl-] followed by d detaches. The exit code is
    the job's, 0 after detaching, or 125 if gpulayer has failed.
    """
    name, replica = job_and_replica(job, connection)
    client = connection.client()
    found = client.job(name)
    origin = found.status().get("origin")
    if origin and origin["streams"]:
        if "pipe" in (origin["streams"]["stdout"], origin["streams"]["stderr"]):
            message = f"the output of {found.name} goes to a file or a pipe, and attaching would take it away"
            raise Refused(message, hint=f"follow it with gpulayer job logs -f {job}")
        if not IS_LINUX:
            raise needs_linux("attaching to a command from gpulayer run")
        return attach(client, found, origin["streams"])
    if not found.spec().get("interactive"):
        hint = f"use gpulayer job shell {job}, or follow its output with gpulayer job logs -f {job}"
        raise Refused(f"job {found.name} has no terminal, because it was not submitted with -it", hint=hint)
    return TerminalJob(client, found, replica or 0).follow()
