"""gpulayer apply and export."""

from __future__ import annotations

import json as jsonlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.description.files import Entry, read_entries
from gpulayer.cli.description.to_json import Converter
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.upload_progress import UploadPrinter
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.units import counted

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.administration import AppliedJson, ChangeJson

_SIGNS = {"create": "+", "update": "~", "remove": "-"}


def apply(
    path: str | None = None,
    /,
    *,
    dry_run: bool = False,
    prune: bool = False,
    schema: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Make the cluster match TOML files of services, models, routes, schedules, quotas, policies and notifications.

    Everything is checked before anything is changed. The command returns when the changes are committed; updates then
    roll out as usual.

    Parameters
    ----------
    path
        A file, or a directory of .toml files.
    dry_run
        Show the differences, and which of them restart replicas, without changing anything.
    prune
        Also remove what an earlier apply of this set has created, if the files no longer have it.
    schema
        Print the JSON Schema of the files, for editors.
    """
    if schema:
        from gpulayer.cli.description.schema import schema as json_schema

        print_json(json_schema())
        return
    if path is None:
        raise InvalidRequest("no file was given", hint="name a file or a directory; gpulayer export prints a start")
    name, entries = read_entries(path, prune=prune)
    client = connection.client()
    client.on_upload, converter = UploadPrinter(), Converter(client)
    for entry in entries.values():
        converter.add(entry)

    def send(*, dry_run: bool) -> AppliedJson:
        try:
            return client.apply(converter.description, name, dry_run=dry_run, prune=prune)
        except GpulayerError as error:
            raise _located(error, entries) from None

    for change in send(dry_run=True)["changes"] if converter.with_files and not dry_run else ():
        if change["path"] in converter.with_files and change["action"] != "remove":
            converter.upload(entries[change["path"]])
    found = send(dry_run=dry_run)
    for _ in range(found["remaining"]):  # each request makes at least one change
        if found["remaining"]:
            more = send(dry_run=False)
            found["changes"], found["remaining"] = found["changes"] + more["changes"], more["remaining"]
    if json:
        print_json(found)
    else:
        _print(found, entries, dry_run=dry_run)


def _located(error: GpulayerError, entries: Mapping[str, Entry]) -> GpulayerError:
    field = error.field or ""
    if paths := [each for each in entries if f"{field}.".startswith(f"{each}.")]:
        path = max(paths, key=len)
        return entries[path].located(error, field[len(path) + 1 :])
    error.message = f"{field}: {error.message}" if "." in field else error.message
    return error


def _print(found: AppliedJson, entries: Mapping[str, Entry], *, dry_run: bool) -> None:
    for change in found["changes"]:
        path = ".".join(entries[change["path"]].keys) if change["path"] in entries else change["path"]
        print_line(f"{_SIGNS[change['action']]} {path}{_effect(change)}")
        for each in change["differences"] if dry_run or change["action"] == "update" else ():
            before, after = (
                "(default)" if value is None else jsonlib.dumps(value, ensure_ascii=False)
                for value in (each["before"], each["after"])
            )
            print_line(f"    {each['key']}: " + (after if change["action"] == "create" else f"{before} -> {after}"))
        if change["warning"]:
            note(f"warning: {path}: {change['warning']}")
    if leftovers := found["leftovers"]:
        more = f" and {len(leftovers) - 5} more" if len(leftovers) > 5 else ""
        note(f"note: the files no longer have {', '.join(leftovers[:5])}{more}; --prune removes that")
    count = counted(len(found["changes"]), "change") + (" to make" if dry_run else " made")
    note(f"set {found['set']}: {count if found['changes'] else 'no changes'}, {found['unchanged']} unchanged")


def _effect(change: ChangeJson) -> str:
    if not change["path"].startswith("services.") or change["action"] == "create":
        return ""
    is_stop = change["action"] == "remove" or [each["key"] for each in change["differences"]] == ["replicas"]
    what = counted(change["restarts"], "replica") if change["restarts"] else "nothing"
    return f"  ({'stops' if is_stop else 'restarts'} {what})"


def export(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Print the cluster as a file for `gpulayer apply`. It has the values of --env, and only the names of secrets."""
    from gpulayer.cli.description.to_toml import toml_of

    found = connection.client().export()
    if json:
        print_json(found)
        return
    for line in toml_of(found).splitlines():
        print_line(line)
