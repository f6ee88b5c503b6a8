"""gpulayer secret set, list and remove."""

import getpass
import os
import re
import sys

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import value_as_argument
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, ago, note, print_json, print_table
from gpulayer.files.text import TEXT_BYTES_MAX, decode_text, read_bytes
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.secret import checked_secret_name, checked_value
lazy from gpulayer.wire.api.responses.access import SecretJson

_JOBS_SHOWN_MAX = 5


@Help(
    examples={
        "Enter the value at a hidden prompt.": "gpulayer secret set HF_TOKEN",
        "Read it from a file.": "gpulayer secret set HF_TOKEN --file token.txt",
    }
)
def secret_set(name: str, /, *, file: str | None = None, json: Json = False, connection: Connection = LOCAL) -> None:
    """Create a secret or change its value, from standard input or a file. A terminal gets a hidden prompt.

    Jobs use it with gpulayer submit --secret NAME. Existing jobs keep their value until gpulayer job update --renew.

    Parameters
    ----------
    name
        The secret's name, such as HF_TOKEN. The value is never an argument.
    file
        Read the value from this file. A value of one line loses its line break.
    """
    if "=" in name:
        raise value_as_argument()
    checked_secret_name(name)
    client = connection.client()
    value = checked_value(_read_value(name, file))
    stored = client.set_secret(name, value)
    if remark := _remark(name, value):
        note(f"note: {remark}; it was stored like that")
    if json:
        print_json(stored)
        return
    note(f"set secret {name} of {stored['owner']} to version {stored['version']}")
    if stored["jobs"]:
        note(f"still on an earlier version: {_jobs_of(stored)}; for a service, run gpulayer job update JOB --renew")


def _read_value(name: str, file: str | None) -> str:
    if file not in (None, "-"):
        try:
            text = decode_text(read_bytes(file or "", "file"), f"file: {file}")
        except InvalidRequest as error:
            if isinstance(cause := error.__cause__, OSError):  # the path may be the value, as in --file $(cat token)
                raise InvalidRequest(f"file: cannot read it: {cause.strerror}", hint="check the path") from None
            raise
    elif os.isatty(0):
        try:
            text = getpass.getpass(f"Value of {name} (one line, not shown): ")
        except EOFError:
            text = ""
    else:
        text = "" if sys.stdin is None else decode_text(sys.stdin.buffer.read(TEXT_BYTES_MAX), "standard input")
    # Some formats of several lines, such as OpenSSH's private keys, need their last line break.
    lines = [line for line in text.split("\n") if line.strip()]
    return text if len(lines) > 1 else "".join(lines)


def _remark(name: str, value: str) -> str:
    """Describe what is probably not meant to be part of the value, without quoting it."""
    # Base64 also has "=", but only at its end.
    if re.search(rf"(?m)^[ \t]*(?:export\s+)?(?:{re.escape(name)}\s*=|[A-Za-z_]\w*[ \t]*=[ \t]*[^=\s])", value):
        return 'the value looks like an env file (NAME=VALUE), but a job should probably get only the part after "="'
    if "\n" in value:
        return f"the value has {len(value.splitlines())} lines"
    if value != value.strip():
        return "the value starts or ends with whitespace"
    return "the value is in quotes" if re.fullmatch("[\"'“‘].*[\"'”’]", value) else ""


@Help(
    examples={
        "List your secrets.": "gpulayer secret list",
        "List those of every owner.": "gpulayer secret list --all",
        "List those of one.": "gpulayer secret list --owner alice",
    }
)
def secret_list(
    *, all: bool = False, owner: str | None = None, json: Json = False, connection: Connection = LOCAL
) -> None:
    """List your secrets and the live jobs that use them. Values are never shown.

    Parameters
    ----------
    all
        List the secrets of all owners. Needs the role admin.
    owner
        List this owner's secrets. Needs the role admin.
    """
    found = connection.client().secrets(all=all, owner=owner)
    if json:
        print_json(found)
        return
    rows = [
        Row((each["name"], each["owner"], str(each["version"]), ago(each["set_at_utc"]), each["key"], _jobs_of(each)))
        for each in found
    ]
    print_table(("NAME", "OWNER", "VERSION", "AGE", "KEY", "JOBS"), rows, is_whole_elsewhere=True)


def _jobs_of(secret: SecretJson) -> str:
    names = [
        job["name"] + ("" if job["version"] == secret["version"] else f" (version {job['version']})")
        for job in secret["jobs"]
    ]
    more = f" and {len(names) - _JOBS_SHOWN_MAX} more" if len(names) > _JOBS_SHOWN_MAX else ""
    return ", ".join(names[:_JOBS_SHOWN_MAX]) + more or "-"


@Help(examples={"Remove a secret.": "gpulayer secret remove HF_TOKEN"})
def secret_remove(
    name: str, /, *, owner: str | None = None, json: Json = False, connection: Connection = LOCAL
) -> None:
    """Remove a secret that no live job uses.

    Parameters
    ----------
    name
        The name from gpulayer secret list.
    owner
        Remove this owner's secret. Needs the role admin.
    """
    connection.client().remove_secret(name, owner=owner)
    print_json({"name": name, "removed": True}) if json else note(f"removed secret {name}")
