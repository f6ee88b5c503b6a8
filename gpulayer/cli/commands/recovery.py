"""gpulayer cluster recover, backup and restore."""

from __future__ import annotations

import json as json_format
import logging
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, utc
from gpulayer.model.errors import InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.units import counted

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.cluster import RecoveredJson


def cluster_recover(*, yes: bool = False, json: Json = False, connection: Connection = LOCAL) -> None:
    """Continue from this node's log after quorum is permanently lost.

    The command shows what would be lost and asks for confirmation. It is refused while there is a leader, or while a
    reachable node has a longer log. Voters that return later discard their own logs. It also works on a stopped
    daemon's data directory, or on a copy of one.

    Parameters
    ----------
    yes
        Do not ask for confirmation.
    """
    try:
        client = connection.client()
        plan = client.recover()
    except Unreachable as error:
        _recover_stopped(_stopped(connection, error), is_confirmed=yes, as_json=json)
        return
    if not yes:
        _print_plan(plan)
        confirm("this node becomes the only voter, and entries that only the missing nodes have are lost")
    found = client.recover(confirmed=True)
    if json:
        print_json(found)
    else:
        note(
            f"{found['node']} is the leader, in generation {found['generation']}; other nodes get its log as they "
            "return"
        )


def _print_plan(plan: RecoveredJson) -> None:
    note(f"the log of {plan['node']} ends at entry {plan['last_index']}, written at {utc(plan['last_change_utc'])}")
    for name, why in plan["missing"].items():
        note(f"missing: {name}: {why}")
    if plan["giving_up"]:
        note(f"will discard their logs: {', '.join(plan['giving_up'])}")


def confirm(what: str) -> None:
    """Ask for confirmation on the terminal. `what` states the consequence."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise InvalidRequest(f"cannot ask for confirmation without a terminal: {what}", hint="add --yes to confirm")
    print(f"{what[0].upper()}{what[1:]}. Type yes to continue: ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("yes", "y"):
        raise InvalidRequest("not confirmed; nothing was changed", hint="type yes, or add --yes")


def _stopped(connection: Connection, error: Unreachable) -> Path:
    """Return the data directory of the local daemon if it is stopped. Otherwise raise `error`."""
    from gpulayer.client.address import UnixSocket
    from gpulayer.client.discovery import find_address

    address = find_address(connection.url, connection.data_dir, os.environ)
    if error.code not in ("unreachable", "no_daemon") or not isinstance(address, UnixSocket) or connection.url:
        raise error
    path = Path(address.path).parent
    if not (path / "log.db").exists():
        raise error
    return path


def _recover_stopped(path: Path, *, is_confirmed: bool, as_json: bool) -> None:
    from gpulayer.node.raft.offline_recovery import inspect_stopped, recover_stopped
    from gpulayer.runtime.observe.logging_setup import configure_logs

    configure_logs("auto", least=logging.ERROR)  # this command reports the progress itself
    if not is_confirmed:
        found = inspect_stopped(path)
        note(
            f"the daemon of {path} is not running, so its log cannot be compared with those of other nodes; it "
            f"ends at entry {found.state.index}, written at {utc(found.state.time_utc)}"
        )
        confirm("this node will start as the only voter, and entries that only other nodes have are lost")
    found = recover_stopped(path)
    if as_json:
        print_json({"node": found.name, "index": found.state.index, "generation": found.state.generation})
    else:
        note(
            "recovered: gpulayer up on this data directory will lead the cluster, in generation "
            f"{found.state.generation}"
        )


def cluster_backup(
    file: Annotated[str, Parameter(allow_leading_hyphen=True)], /, *, connection: Connection = LOCAL
) -> None:
    """Back up the cluster state to a file: jobs, nodes, tokens and keys.

    Sandboxes and logs are not included. The file contains the secrets of the cluster and its jobs, so protect it like a
    private key.

    Parameters
    ----------
    file
        The file to create, readable only by you; or - for stdout.
    """
    if file.startswith("-") and file != "-":
        raise InvalidRequest(f"unknown option {file}", hint=f"use ./{file} for a file of that name, or - for stdout")
    found = connection.client().backup()
    content = json_format.dumps(found).encode() + b"\n"
    if file == "-":
        sys.stdout.buffer.write(content)
        sys.stdout.buffer.flush()
        return
    from gpulayer.files.atomic import atomic_write

    file = os.path.expanduser(file)
    if os.path.lexists(file):
        raise InvalidRequest(f"{file} already exists", hint="choose another name; backups are never overwritten")
    try:
        atomic_write(file, content)
    except OSError as error:
        raise StorageFailed(f"cannot write {file}: {error.strerror}", hint="choose another location") from error
    note(
        f"wrote {counted(found['jobs'], 'job')}, {counted(found['nodes'], 'node')} and the cluster's secrets to {file}"
    )


def cluster_restore(
    file: str, /, *, data_dir: str | None = None, config: str | None = None, name: str | None = None
) -> None:
    """Restore a cluster from a backup on this host, when no node with a log replica is left.

    This host replaces the lost node of the same name. Start it with gpulayer up at that node's address, so that the
    surviving nodes find it. If any node still has the log, gpulayer cluster recover there loses less.

    Parameters
    ----------
    file
        A file from gpulayer cluster backup.
    data_dir
        The new daemon's data directory, which must not belong to a cluster ($GPULAYER_DATA_DIR).
    config
        That daemon's configuration file ($GPULAYER_CONFIG).
    name
        The node's name. Default: the host name.
    """
    from gpulayer.files.text import read_bytes
    from gpulayer.node.config import UpOptions, load_config
    from gpulayer.node.raft.offline_recovery import restore
    from gpulayer.wire.backup import STATE_BYTES_MAX, read_backup

    given = load_config(UpOptions(config=config, data_dir=data_dir, name=name), os.environ, uid=os.getuid())
    # base64 adds a third to the state. The JSON parser detects a byte order mark and UTF-16 by itself.
    found = read_backup(read_bytes(file, "backup", 2 * STATE_BYTES_MAX), file)
    os.umask(0o077)
    restore(given.data_dir, found, given.name)
    arguments = [f"--data-dir {data_dir}"] * bool(data_dir) + [f"--name {name}"] * bool(name)
    note(
        f"restored {counted(len(found.state.jobs), 'job')} as of {utc(found.made_at_utc)}; start the daemon with: "
        + " ".join(["gpulayer up", *arguments])
    )
    if batches := [job.name for job in found.state.jobs.values() if job.is_live and job.spec.kind == "batch"]:
        named = ", ".join(sorted(batches)[:5]) + (" and others" if len(batches) > 5 else "")
        note(f"warning: batch jobs that had not ended at the backup may repeat work that they did since: {named}")
    if len(found.state.nodes) > 1:
        note(
            "nodes that rejoin will stop the jobs that were submitted after the backup; if one of them still "
            "has the log, gpulayer cluster recover there keeps those jobs"
        )
