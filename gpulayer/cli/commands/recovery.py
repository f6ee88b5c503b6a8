"""gpulayer cluster recover, backup and restore."""

import json as json_format
import logging
import os
import shlex
import sys
from base64 import b64decode
from functools import partial
from pathlib import Path
from typing import Annotated, BinaryIO

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import make_stdout_private, note, print_json, utc
from gpulayer.model import history
from gpulayer.model.errors import InvalidRequest, StorageFailed, Unreachable
from gpulayer.model.units import counted, format_exact_duration
from gpulayer.system.host import needs_linux
lazy from gpulayer.client.connecting.address import UnixSocket
lazy from gpulayer.client.connecting.discovery import find_address
lazy from gpulayer.client.sync import Client
lazy from gpulayer.files.atomic import NewFile
lazy from gpulayer.node.config import UpOptions
lazy from gpulayer.node.config_loader import load_config
lazy from gpulayer.node.raft.offline_recovery import inspect_stopped, recover_stopped, restore
lazy from gpulayer.runtime.observe.logging_setup import configure_logs
lazy from gpulayer.runtime.storage.backup_file import read_file
lazy from gpulayer.wire.api.responses.cluster import RecoveredJson


@Help(examples={"Continue from this node, after a confirmation.": "gpulayer cluster recover"})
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
    address = find_address(connection.url, connection.data_dir, os.environ)
    if error.code not in ("unreachable", "no_daemon") or not isinstance(address, UnixSocket) or connection.url:
        raise error
    path = Path(address.path).parent
    if not (path / "log.db").exists():
        raise error
    return path


def _recover_stopped(path: Path, *, is_confirmed: bool, as_json: bool) -> None:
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


@Help(
    examples={
        "Back up the state, the bundles and the usage records.": "gpulayer cluster backup backup.tar --whole",
        "Back up only the state, without the jobs' code.": "gpulayer cluster backup backup.json",
    }
)
def cluster_backup(
    file: Annotated[str, Parameter(allow_leading_hyphen=True)],
    /,
    *,
    whole: bool = False,
    connection: Connection = LOCAL,
) -> None:
    """Back up the cluster state to a file: jobs, nodes, tokens and keys.

    Sandboxes, logs and weights are not included. The file contains the secrets of the cluster and its jobs, so protect
    it like a private key.

    Parameters
    ----------
    file
        The file to create, readable only by you; or - for stdout.
    whole
        Also include the bundles and the usage records. The file is then a tar archive.
    """
    if file.startswith("-") and file != "-":
        raise InvalidRequest(f"unknown option {file}", hint=f"use ./{file} for a file of that name, or - for stdout")
    write = partial(_write_whole if whole else _write_state, connection.client())
    if file == "-":
        make_stdout_private()
        write(sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    file = os.path.expanduser(file)
    if os.path.lexists(file):
        raise InvalidRequest(f"{file} already exists", hint="choose another name; backups are never overwritten")
    try:
        with NewFile(Path(file)) as new:
            what = write(new.file)
            new.commit()
    except OSError as error:
        raise StorageFailed(f"cannot write {file}: {error.strerror}", hint="choose another location") from error
    note(f"wrote {what} and the cluster's secrets to {file}")


def _write_state(client: Client, file: BinaryIO) -> str:
    found = client.backup()
    file.write(json_format.dumps(found).encode() + b"\n")
    return f"{counted(found['jobs'], 'job')}, {counted(found['nodes'], 'node')}"


def _write_whole(client: Client, file: BinaryIO) -> str:
    for piece in client.whole_backup():
        if (found := piece.get("summary")) is None:
            file.write(b64decode(piece["data"]))
            continue
        if missing := found["missing"]:
            note(f"warning: no reachable node has the bundle of {', '.join(missing[:10])}, so the backup lacks it")
        counts = (counted(found["jobs"], "job"), counted(found["nodes"], "node"), counted(found["bundles"], "bundle"))
        return f"{', '.join(counts)}, the usage records"
    raise Unreachable("the backup was interrupted", hint="run it again")


@Help(
    examples={
        "Restore on a host with the lost node's name.": "gpulayer cluster restore backup.json",
        "Restore on a host with another name.": "gpulayer cluster restore backup.json --name gpu1",
        "Restore into another directory.": "gpulayer cluster restore backup.tar --data-dir /srv/gpulayer",
    }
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
    if sys.platform != "linux":
        raise needs_linux("gpulayer cluster restore")
    given = load_config(UpOptions(config=config, data_dir=data_dir, name=name), os.environ, uid=os.getuid())
    found, is_whole = read_file(file)
    os.umask(0o077)
    restore(given.data_dir, found, given.name, file if is_whole else "")
    up = ["gpulayer", "up"]
    for option, value in (("--data-dir", data_dir), ("--config", config), ("--name", name)):
        if value:
            up += [option, value]
    jobs = counted(len(found.state.jobs), "job")
    note(f"restored {jobs} as of {utc(found.made_at_utc)}; start the daemon with: {shlex.join(up)}")
    if len(found.state.nodes) > 1 and given.bind == "127.0.0.1":
        note("add --bind 0.0.0.0 to that command, so that other hosts can reach this one")
    if not is_whole and (bundled := sorted(job.name for job in found.state.live_jobs() if job.spec.bundle)):
        named = ", ".join(bundled[:5]) + (" and others" if len(bundled) > 5 else "")
        note(f"warning: only a backup with --whole has bundles; unless another node has them, upload those of {named}")
    if batches := [job.name for job in found.state.jobs.values() if job.is_live and job.spec.kind == "batch"]:
        named = ", ".join(sorted(batches)[:5]) + (" and others" if len(batches) > 5 else "")
        note(f"warning: batch jobs that had not ended at the backup may repeat work that they did since: {named}")
    if any(job.spec.stateful for job in found.state.live_jobs()):
        _note_stateful_services(is_searched=history.searches_after_restores(found.state))
    if period := found.state.policy.retention_seconds:
        command = f"gpulayer policy set --retention {format_exact_duration(period)}"
        note(f"warning: the retention period is now off; repeat every later job keep, and then run: {command}")
    note("warning: access is as it was at the backup; repeat every later revocation, suspension and removal")
    if len(found.state.nodes) > 1:
        note(
            "nodes that rejoin will stop the jobs that were submitted after the backup; if one of them still "
            "has the log, gpulayer cluster recover there keeps those jobs"
        )


def _note_stateful_services(*, is_searched: bool) -> None:
    if is_searched:
        note("stateful services first wait for the backup's nodes, which may have newer files; see gpulayer status")
    else:
        note(
            "warning: this backup records no directories, so a stateful service that has moved since starts "
            "with the files that it had left; check each with gpulayer job files NAME"
        )
