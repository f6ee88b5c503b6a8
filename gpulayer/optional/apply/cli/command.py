"""gpulayer apply and export."""

import sys

from gpulayer.cli.argv import APPLY_WAIT
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import DIFFERS
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import parse_duration
from gpulayer.optional.apply.cli.files import Files, descriptions_below, read_entries
from gpulayer.optional.apply.cli.report import listed, print_changes, print_summary, sharing_hint, strangers_changes
from gpulayer.optional.apply.cli.sender import Sender, combined
from gpulayer.optional.apply.cli.waiting import Waiter
lazy from gpulayer.cli.commands.recovery import confirm
lazy from gpulayer.optional.apply.cli.schema import schema as json_schema
lazy from gpulayer.optional.apply.cli.to_toml import toml_of
lazy from gpulayer.wire.api.responses.administration import AppliedJson


@Help(
    examples={
        "Show what would change.": "gpulayer apply cluster.toml --dry-run",
        "Apply a directory of files, and wait for the effect.": "gpulayer apply cluster/ --wait",
        "Also remove what the files no longer describe.": "gpulayer apply cluster/ --prune",
    },
    arguments="[PATH]",
)
def apply(
    path: str | None = None,
    /,
    *,
    dry_run: bool = False,
    exit_code: bool = False,
    prune: bool = False,
    adopt: bool = False,
    yes: bool = False,
    wait: str | None = None,
    schema: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> int:
    """Make the cluster match TOML files of services, models, routes, schedules, quotas, policies and notifications.

    Everything is checked before anything is changed. The command returns when the changes are committed; updates then
    roll out as usual.

    Parameters
    ----------
    path
        A file, or a directory of .toml files.
    dry_run
        Show the differences, and which of them restart replicas, without changing anything.
    exit_code
        With --dry-run: exit with 6 if the cluster differs from the files.
    prune
        Also remove what this set has created, if the files no longer have it. A service keeps running until the one
        that takes over its model name or route is ready.
    adopt
        Take over the described objects that already exist, also from another set. A later --prune can remove them.
    yes
        Do not ask on a terminal before a service is cancelled.
    wait
        Wait until every change has taken effect, for up to 1h or the given time. Exits with 1 if a service fails or is
        rolled back, and with 124 on a timeout.
    schema
        Print the JSON Schema of the files, for editors.
    """
    if schema:
        print_json(json_schema())
        return 0
    wait_seconds = parse_duration(wait or APPLY_WAIT, "wait")
    if path is None:
        raise InvalidRequest("no file was given", hint="name a file or a directory; gpulayer export prints a start")
    if exit_code and not dry_run:
        raise InvalidRequest("--exit-code needs --dry-run", hint="add --dry-run; --wait reports a change that fails")
    if wait is not None and dry_run:
        raise InvalidRequest("--wait and --dry-run cannot be combined", hint="remove one of them")
    files = read_entries(path, prune=prune)
    client = connection.client()
    client.on_upload = UploadPrinter()
    if prune and (unread := descriptions_below(path, files.set_name)):
        _refuse_removals(Sender(client, files, prune=prune, adopt=adopt).preview(), files, unread[0])
    if dry_run:
        found = Sender(client, files, prune=prune, adopt=adopt).preview()
        if json:
            print_json(found)
        else:
            print_changes(found, files, dry_run=True)
            print_summary(found, files, dry_run=True, prune=prune)
        return DIFFERS if exit_code and found["changes"] else 0

    asks = not yes and sys.stdin.isatty() and sys.stderr.isatty() and (prune or not files.is_named)

    def first_commit() -> tuple[Sender, AppliedJson]:
        sender = Sender(client, files, prune=prune, adopt=adopt)
        if asks or sender.has_local_files:
            preview = sender.preview()
            if asks:
                _confirm(preview, files)
            sender.upload(preview)
        return sender, sender.commit()

    waiter = Waiter(client, wait_seconds)
    sender, found = waiter.until_names_are_free(first_commit)
    found = _with_handovers(found, sender, files, waiter, json=json)
    if not json:
        print_summary(found, files, dry_run=False, prune=prune)
    if wait is not None:
        waiter.until_in_effect(found, files)
    return 0


def _refuse_removals(preview: AppliedJson, files: Files, unread: str) -> None:
    """A file that was moved into a subdirectory looks as if it had been deleted."""
    if removed := [each["path"] for each in preview["changes"] if each["action"] == "remove"]:
        raise InvalidRequest(
            f"--prune would remove {listed(removed, files)}, and {unread} is not read, because it is in a subdirectory",
            hint='move that file up, or delete it; if it belongs to another set, give it set = "NAME"',
        )


def _confirm(preview: AppliedJson, files: Files) -> None:
    removed = [each["path"] for each in preview["changes"] if each["action"] == "remove" and each["job_id"]]
    consequences = [f"cancels {listed(removed, files)}"] if removed else []
    # A set without a chosen name may be somebody else's directory of the same name.
    for owner, paths in strangers_changes(preview).items() if not files.is_named else ():
        note(f"hint: {sharing_hint(owner)}")
        consequences.append(f"changes {listed(paths, files)} of {owner}'s set {files.set_name}")
    if consequences:
        confirm(f"this {', and '.join(consequences)}")


def _with_handovers(first: AppliedJson, sender: Sender, files: Files, waiter: Waiter, *, json: bool) -> AppliedJson:
    """Print the changes, and make and print those that wait for a new service to be ready."""
    found = latest = first
    try:
        while True:
            if not json:
                print_changes(latest, files, dry_run=False)
            if all(each["is_due"] for each in latest["handovers"]):
                return found
            waiter.until_handover(sender, files, latest)
            latest = sender.commit()
            found = combined(found, latest)
    finally:
        if json:  # also after a failed handover, because its first step has been made
            print_json(found)


@Help(examples={"Start a file from the running cluster.": "gpulayer export > cluster.toml"})
def export(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Print the cluster as a file for `gpulayer apply`. It has the values of --env, and only the names of secrets."""
    found = connection.client().export()
    if json:
        print_json(found)
        return
    for line in toml_of(found).splitlines():
        print_line(line)
