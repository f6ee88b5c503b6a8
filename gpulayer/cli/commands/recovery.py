"""gpulayer cluster recover, backup, restore: for the day on which most of the voters are gone, or all."""

from __future__ import annotations

import json as json_format
import logging
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.render import clean, counted, note, say_json, utc
from gpulayer.model.errors import InvalidRequest, StorageFailed, Unreachable


def cluster_recover(*, yes: bool = False, json: bool = False, connection: Connection = LOCAL) -> None:
    """Go on with this node's copy of the log, when most of the voters are gone for good.

    Says first what is lost with it, and asks. Refused while anybody leads, or a node that answers has more of the log.
    Voters that come back later give up their own copies. Works on a stopped daemon's data directory too, also on a copy
    of one that is gone for good.

    Parameters
    ----------
    yes
        Do not ask.
    json
        One JSON document.
    """
    try:
        client = connection.client()
        plan = client.recover()
    except Unreachable as error:
        _recover_stopped(_stopped(connection, error), is_confirmed=yes, as_json=json)
        return
    if not yes:
        _say_plan(plan)
        ask_first("it goes on alone, and what only the missing ones have is lost")
    found = client.recover(confirmed=True)
    if json:
        say_json(found)
    else:
        note(f"{found['node']} leads the cluster, in generation {found['generation']}; others get its log as they come")


def _say_plan(plan: Mapping[str, Any]) -> None:
    note(
        f"{plan['node']} has the log up to entry {plan['last_index']}; the last change in it is of "
        f"{utc(plan['last_change_utc'])}"
    )
    for name, why in plan["missing"].items():
        note(f"missing: {name}: {clean(why)}")
    if plan["giving_up"]:
        note(f"give up their own copy: {', '.join(plan['giving_up'])}")


def ask_first(what: str) -> None:
    """Of a person who is there; `what` will be so afterwards."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise InvalidRequest(f"nobody can be asked here: {what}", hint="add --yes to do it")
    print(f"{what[0].upper()}{what[1:]}. Type yes to go on: ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("yes", "y"):
        raise InvalidRequest("not confirmed: nothing was done", hint="type yes, or add --yes")


def _stopped(connection: Connection, error: Unreachable) -> Path:
    """The data directory of the daemon that would have answered, where it does not run."""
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
    from gpulayer.node.raft.offline_recovery import look_at_stopped, recover_stopped
    from gpulayer.runtime.observe.logging_setup import configure_logs

    configure_logs("auto", least=logging.ERROR)  # what a daemon would log is told here in other words
    if not is_confirmed:
        found = look_at_stopped(path)
        note(
            f"the daemon of {path} does not run, so no other node can be asked how much of the log it has; this one "
            f"ends at entry {found.state.index}, of {utc(found.state.time_utc)}"
        )
        ask_first("its next start leads alone, and what only others have is lost")
    found = recover_stopped(path)
    if as_json:
        say_json({"node": found.name, "index": found.state.index, "generation": found.state.generation})
    else:
        note(f"done: gpulayer up with this data directory leads the cluster, in generation {found.state.generation}")


def cluster_backup(
    file: Annotated[str, Parameter(allow_leading_hyphen=True)], /, *, connection: Connection = LOCAL
) -> None:
    """Write all that is agreed into a file: jobs, nodes, tokens, keys. Not what runs, and not what it has written.

    It has the secrets of the cluster and of its jobs: keep it like a private key.

    Parameters
    ----------
    file
        To be made, readable by you alone; - writes to stdout.
    """
    if file.startswith("-") and file != "-":
        raise InvalidRequest(f"unknown option {file}", hint=f"a file of that name is ./{file}; - is stdout")
    found = connection.client().backup()
    content = json_format.dumps(found).encode() + b"\n"
    if file == "-":
        sys.stdout.buffer.write(content)
        sys.stdout.buffer.flush()
        return
    from gpulayer.runtime.storage.data_dir import atomic_write

    if os.path.lexists(file):
        raise InvalidRequest(f"{file} exists already", hint="name another file: a backup is never written over")
    try:
        atomic_write(file, content)
    except OSError as error:
        raise StorageFailed(f"cannot write {file}: {error.strerror}", hint="choose another place for it") from error
    note(f"{counted(found['jobs'], 'job')} and {counted(found['nodes'], 'node')} in {file}, and the cluster's secrets")


def cluster_restore(
    file: str, /, *, data_dir: str | None = None, config: str | None = None, name: str | None = None
) -> None:
    """Begin a cluster from a backup, on this host, when no node that has the log is left.

    It takes the place of the lost node of its name, and is started with gpulayer up, at that one's address: then the
    nodes that are still there find it. While a node has the log, gpulayer cluster recover on that one loses less.

    Parameters
    ----------
    file
        As gpulayer cluster backup has written it.
    data_dir
        Of the daemon that is to be started; it must not be of a cluster yet ($GPULAYER_DATA_DIR).
    config
        Configuration file of that daemon ($GPULAYER_CONFIG).
    name
        Of the node (default: the host's).
    """
    from gpulayer.node.config import UpOptions, load_config
    from gpulayer.node.raft.offline_recovery import restore
    from gpulayer.wire.backup import read_backup

    given = load_config(UpOptions(config=config, data_dir=data_dir, name=name), os.environ, uid=os.getuid())
    try:
        content = Path(file).read_bytes()
    except OSError as error:
        raise InvalidRequest(f"cannot read {file}: {error.strerror}", hint="check the path") from error
    found = read_backup(content, file)
    os.umask(0o077)
    restore(given.data_dir, found, given.name)
    words = [f"--data-dir {data_dir}"] * bool(data_dir) + [f"--name {name}"] * bool(name)
    note(
        f"{counted(len(found.state.jobs), 'job')} of {utc(found.made_at_utc)} restored; start it with: "
        + " ".join(["gpulayer up", *words])
    )
    if len(found.state.nodes) > 1:
        note(
            "nodes that follow it end what was submitted since; if one of them still has the log, "
            "gpulayer cluster recover there keeps that"
        )
