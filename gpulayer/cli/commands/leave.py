"""gpulayer leave."""

import os
import select
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from gpulayer.cli.commands.systemd import disable_unit, scope_of_daemon
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.left_files import note_staying_files
from gpulayer.cli.render import note
from gpulayer.client.connecting.address import Address, UnixSocket
from gpulayer.client.connecting.discovery import find_address
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.locations import LEFT_NAME
from gpulayer.model.units import counted
lazy from gpulayer.runtime.storage.removal import make_removable
lazy from gpulayer.shim import linux

# The daemon has responded by then, and only has to close its files and release the directories of its weights.
GONE_SECONDS_MAX = 60.0
# The most jobs that are listed by name.
JOBS_NAMED_MAX = 50


@Help(
    examples={
        "Leave, after the node has been drained.": "gpulayer leave",
        "Cancel its jobs first.": "gpulayer leave --stop-all",
        "Give up the files of its stateful services.": "gpulayer leave --abandon-files",
    }
)
def leave(*, stop_all: bool = False, abandon_files: bool = False, connection: Connection = LOCAL) -> None:
    """Take this node out of the cluster, and wait for its daemon to exit.

    This is refused while replicas run here. To rejoin, the host needs a new join token; without --join it starts a new
    cluster. The daemon's systemd unit is disabled.

    Parameters
    ----------
    stop_all
        First cancel every job that has a replica here, including its replicas on other nodes.
    abandon_files
        Leave although stateful replicas have their files here. The files stay in the data directory, and those
        replicas start on other nodes without them. To keep the files, first use gpulayer job move.
    """
    client = connection.client()
    address = find_address(connection.url, connection.data_dir, os.environ)
    endings = list(_what_ends(client)) if stop_all else []
    is_retired = _has_other_nodes(client)
    _leave_and_wait(client, endings, stop_all=stop_all, abandon_files=abandon_files)
    if is_retired:
        _note_sandboxes(address)
    _check_nothing_is_kept(address)
    _make_data_removable(address)
    note("left the cluster; the daemon has exited")


def _has_other_nodes(client: Client) -> bool:
    try:
        return len(client.nodes()) > 1
    except GpulayerError:
        return False  # the leave request will report the error


def _note_sandboxes(address: Address) -> None:
    """The daemon names only the files that something needs, and its list must not pass for a complete one."""
    place = "its data directory"
    if isinstance(address, UnixSocket):
        sandboxes = Path(address.path).with_name("sandboxes")
        if not any(sandboxes.glob("j-*")):
            return
        place = str(sandboxes)
    note(f"note: the logs and results of all jobs that ran here stay in {place}; copy what you need before you wipe it")


def _check_nothing_is_kept(address: Address) -> None:
    """Check that the daemon has removed its log, which it does after its last response."""
    if isinstance(address, UnixSocket) and os.path.isfile(noted := Path(address.path).with_name(LEFT_NAME)):
        raise GpulayerError(
            "the daemon has left, but could not remove all of the cluster's keys and log",
            hint=f"see its log, and remove {noted.parent} manually before giving this host to others",
        )


def _make_data_removable(address: Address) -> None:
    """Let `rm -rf` remove the data directory. Jobs leave read-only directories there, such as Go's cache."""
    if sys.platform == "linux" and isinstance(address, UnixSocket):
        directory = Path(address.path).parent.resolve()
        if os.path.isfile(directory / "node.json"):  # a forwarded socket can be anywhere
            make_removable(directory)


def _what_ends(client: Client) -> Iterator[str]:
    """List the jobs that will be cancelled, with their replicas on other nodes."""
    try:
        nodes, jobs = client.nodes(), client.jobs("live")
        own = next(node for node in nodes if node["is_self"])
        here = Counter(replica["job"] for replica in client.node(own["id"])["replicas"])
    except GpulayerError, StopIteration:
        return  # the leave request will report the error
    ending = [job for job in jobs if here[job["id"]] or len(nodes) == 1]
    for job in ending[:JOBS_NAMED_MAX]:
        elsewhere = job["replicas"] - here[job["id"]] if len(nodes) > 1 else 0
        more = (
            f", including {elsewhere} of its {counted(job['replicas'], 'replica')} not on {own['name']}"
            if elsewhere
            else ""
        )
        yield f"cancelling job {job['name']}{more}"
    if len(ending) > JOBS_NAMED_MAX:
        yield f"cancelling {counted(len(ending) - JOBS_NAMED_MAX, 'more job')}"


def _leave_and_wait(client: Client, endings: list[str], *, stop_all: bool, abandon_files: bool) -> None:
    """Ask the daemon to leave, report its progress, and return once it has exited."""
    reported: int | None = None
    has_left = False
    warning = ""
    pid = client.daemon_pid()
    daemon = _daemon_process(pid)
    unit_scope = None if pid is None else scope_of_daemon(pid)
    try:
        for progress in client.leave(stop_all=stop_all, abandon_files=abandon_files):
            while endings:  # only now is it certain that the request was not refused
                note(endings.pop(0))
            has_left, warning = progress["state"] == "left", progress.get("warning", "")
            left = progress.get("left")
            if left and left != reported:
                note(f"stopping: {left} {'replica' if left == 1 else 'replicas'} left")
                reported = left
            if copying := progress.get("copying"):
                note(f"waiting until another node has {copying}")
            note_staying_files(progress.get("files", []), "the host")
    except Unreachable:
        # The daemon may exit before it has finished its response.
        if not has_left:
            raise
    if not has_left:
        raise GpulayerError("the daemon did not confirm that it has left", hint="see its log")
    if unit_scope is not None:
        disable_unit(unit_scope)  # at boot, the daemon would try to join without a token, again and again
    if not _has_ended(client, daemon):
        raise GpulayerError("the daemon has left, but has not exited", hint="see its log")
    if warning:
        raise GpulayerError(f"the daemon has left, but {warning}", hint="check its disk and dmesg")


def _daemon_process(pid: int | None) -> int | None:
    """Return a pidfd for the daemon, or None if it is remote."""
    if pid is None:
        return None
    try:
        return linux.pidfd_open(pid)
    except OSError:
        return None


def _has_ended(client: Client, daemon: int | None) -> bool:
    """Wait for the daemon's process, which holds its data directory's lock, and return whether it exited in time."""
    if daemon is not None:
        try:
            return bool(select.select([daemon], [], [], GONE_SECONDS_MAX)[0])
        finally:
            os.close(daemon)
    deadline = time.monotonic() + GONE_SECONDS_MAX
    while client.ready():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True
