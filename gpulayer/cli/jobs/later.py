"""Submit a job with --begin, or a schedule with --cron. Neither is followed."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
lazy from zoneinfo import ZoneInfo

from gpulayer.cli.connection import Connection
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.cli.jobs.preflight import warn_before_submit
from gpulayer.cli.jobs.project_defaults import with_project_defaults
from gpulayer.cli.jobs.team_hosts import other_teams_hosts
from gpulayer.cli.render import note, note_hint, print_json, print_line
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client
from gpulayer.client.times import utc_of
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.reasons.queue import NEVER_FITS
lazy from gpulayer.runtime.cron import first_after


def shown_time(at_utc: float, timezone: str | None) -> str:
    """Format a time in a time zone, or in this machine's."""
    return (
        f"{datetime.fromtimestamp(at_utc, UTC).astimezone(ZoneInfo(timezone) if timezone else None):%Y-%m-%d %H:%M %Z}"
    )


def submit_later(
    keys: Mapping[str, Any], connection: Connection, submit_request: Callable[..., int], *, dry_run: bool, json: bool
) -> int:
    """`submit_request` is that of submission.py."""
    cron = keys.get("cron")
    begin = keys.get("begin")
    zone = keys.get("timezone")
    if cron is None and begin is None:
        raise InvalidRequest("timezone has no effect by itself", hint="add --cron or --begin", field="timezone")
    request = with_project_defaults(request_from_keys(keys))
    client = connection.client()
    if cron is None:
        at = datetime.fromtimestamp(utc_of(keys["begin"], zone), UTC)
        code = submit_request(request, connection, client, None, detach=True, dry_run=dry_run, json=json, begin=at)
        note(
            f"it {'would join' if dry_run else 'joins'} the queue "
            + (f"at {shown_time(at.timestamp(), zone)}" if at > datetime.now(UTC) else "now")
        )
        return code
    zone = zone or "UTC"
    if dry_run:
        first_utc = first_after(cron, zone, max(datetime.now(UTC).timestamp(), utc_of(begin, zone) - 1 if begin else 0))
        note(f"the first run would be at {shown_time(first_utc, zone)}" if first_utc else "it would never run")
        return submit_request(request, connection, client, None, detach=True, dry_run=True, json=json)
    client.on_upload = UploadPrinter()
    warn_before_submit(request, client)
    made = client.schedule(request, cron, timezone=zone, begin=begin)
    if json:
        print_json(made)
    else:
        print_line(made["name"])
        note(f"the first run is at {shown_time(made['next_utc'] or 0, zone)}; see gpulayer schedule list")
    _warn_without_a_host(client, request)
    return 0


def _warn_without_a_host(client: Client, request: JobRequest) -> None:
    """Otherwise the user would learn only from the first run that other teams own every host that suits it."""
    with suppress(GpulayerError):  # the schedule has been created
        warning = client.dry_run(request).get("warning") if other_teams_hosts(client) else None
        if warning and warning["code"] == NEVER_FITS.code:
            note(f"warning: {warning['text']}")
            note_hint(warning["hint"])
