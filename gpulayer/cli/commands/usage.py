"""gpulayer usage."""

import sys
import time
from collections.abc import Sequence
from typing import Annotated, cast

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.gateway.request_report import print_requests
from gpulayer.cli.gateway.token_report import print_token_csv, print_token_table
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json, parse_time
from gpulayer.cli.render import Row, note, print_json, print_line, print_table, print_wrapped
from gpulayer.cli.spreadsheet import csv_line
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import counted, format_duration
lazy from gpulayer.wire.api.responses.usage import UsageJson, UsageRow

_EMPTY_CELLS = {"job": "(merged jobs)", "team": "(no team)"}
_HEADERS = {"gpu_hours": "GPU-HOURS", "lent_gpu_hours": "LENT", "borrowed_gpu_hours": "BORROWED"}
# The year 3000. The API refuses much later times, and ends every window at the present.
_LATEST_UTC = 32_503_680_000.0
_GAP_REASONS = {"expired": "have expired", "not_recorded": "are missing"}


@Help(
    examples={
        "Show the GPU-hours of the last 7 days.": "gpulayer usage",
        "Export a month of each team's use and loans.": "gpulayer usage --since 30d --by team --csv",
        "Show the tokens of each key.": "gpulayer usage --tokens --by key",
    }
)
def usage(
    *,
    since: str | None = None,
    until: str | None = None,
    by: Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)] = (),
    tokens: bool = False,
    requests: bool = False,
    match: str | None = None,
    csv: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> int:
    """Report the GPU-hours that jobs held, for each GPU model, or the tokens of served models.

    Exits with 1 if the report is incomplete, and names the missing periods on stderr.

    Parameters
    ----------
    since
        An age such as 30d, or a UTC time such as 2026-01-01. Default: 7 days before the end.
    until
        An age or a UTC time, which is excluded. Default: now.
    by
        Group by job, name, owner, team, node or model, or several with commas. Default: job,node. With --tokens:
        key, owner, model, hour or day, and the default is owner,model.
    tokens
        Report input, cached and output tokens, and the GPU-hours per million tokens.
    requests
        List the gateways' last 100 requests, and why each has failed or moved. Only an admin sees those of others.
    match
        List only the requests with this id, owner, key id, address, model or target, or an outcome such as failed.
    csv
        Print CSV for a spreadsheet.
    """
    if csv and json:
        raise InvalidRequest("--csv cannot be combined with --json", hint="remove one of them")
    since_utc, until_utc = _period(since, until)
    if requests or match is not None:
        if tokens or by or csv:
            raise InvalidRequest("a list of requests takes no --tokens, --by or --csv", hint="remove that option")
        found = connection.client().recent_requests(match=match, since_utc=since_utc, until_utc=until_utc)
        print_requests(found, json=json)
        return 1 if found["missing"] else 0
    if tokens:
        counts = connection.client().token_usage(since_utc=since_utc, until_utc=until_utc, by=by or ("owner", "model"))
        if json:
            print_json(counts)
        elif csv:
            print_token_csv(counts)
        else:
            print_token_table(counts)
        return 0
    report = connection.client().usage(since_utc=since_utc, until_utc=until_utc, by=by or ("job", "node"))
    if json:
        print_json(report)
    elif csv:
        _print_csv(report)
    else:
        _print_table(report)
    _warn(report)
    return 0 if report["is_complete"] else 1


def _period(since: str | None, until: str | None) -> tuple[float | None, float | None]:
    since_utc = _moment("since", since)
    until_utc = _moment("until", until)
    if since_utc is not None and since_utc > time.time():
        raise InvalidRequest(f"--since {since} is in the future", hint="give an age such as 30d, or an earlier time")
    if since_utc is not None and until_utc is not None and since_utc > until_utc:
        raise InvalidRequest(f"--since {since} is after --until {until}", hint="give a start before the end")
    return since_utc, until_utc


def _moment(option: str, text: str | None) -> float | None:
    if text is not None and text.endswith("M"):  # other durations read this as minutes
        raise InvalidRequest(f"--{option} {text} could mean months or minutes", hint="use days, as in 30d, or a date")
    return None if text is None else min(max(0.0, parse_time(option, text)), _LATEST_UTC)


def _print_csv(report: UsageJson) -> None:
    columns = report["columns"]
    figures = _figures_of(report)
    sys.stdout.write(csv_line([*columns, *figures]))
    for row in report["rows"]:
        sys.stdout.write(csv_line([*_group_of(row, columns).values(), *(_figure(row, key) for key in figures)]))


def _figures_of(report: UsageJson) -> list[str]:
    """Return the keys of the rows' numbers."""
    return list(_HEADERS) if "team" in report["columns"] else ["gpu_hours"]


def _figure(row: UsageRow, key: str) -> float:
    return cast(float, row.get(key))


def _group_of(row: UsageRow, columns: Sequence[str]) -> dict[str, str]:
    """Return a row's value in each of the columns by which the report is grouped."""
    values = dict(row)
    return {column: str(values[column] or "") for column in columns}


def _print_table(report: UsageJson) -> None:
    columns = report["columns"]
    rows = report["rows"]
    window = f"from {_time(report['since_utc'])} to {_time(report['until_utc'])}"
    if not rows:
        print_wrapped(f"No GPU usage is recorded {window}.")
        return
    largest = {key: max(_figure(row, key) for row in rows) for key in _figures_of(report)}
    widths = {key: max(len(_HEADERS[key]), len(_hours(hours))) for key, hours in largest.items()}
    headers = ["ID" if column == "job_id" else column.upper() for column in columns]
    cells = (
        [
            *(_hours(_figure(row, key)).rjust(width) for key, width in widths.items()),
            *(value or _EMPTY_CELLS.get(key, "-") for key, value in _group_of(row, columns).items()),
        ]
        for row in rows
    )
    print_table(
        [*(_HEADERS[key].rjust(width) for key, width in widths.items()), *headers],
        [*map(Row, cells)],
        names=("JOB", "OWNER", "TEAM", "NODE"),
        is_whole_elsewhere=True,
    )
    print_line()
    print_wrapped(f"{_hours(report['gpu_hours'])} GPU-hours {window}")
    by_model: dict[str, float] = {}
    for row in rows:
        by_model[row["model"]] = by_model.get(row["model"], 0.0) + row["gpu_hours"]
    if 1 < len(by_model) < len(rows):
        for model, hours in sorted(by_model.items(), key=lambda item: -item[1]):
            print_line(f"{_hours(hours).rjust(widths['gpu_hours'])}  {model}")


def _warn(report: UsageJson) -> None:
    for text in report.get("notes", ()):
        note(f"note: {text}")
    for gap in report["gaps"]:
        note(
            f"warning: incomplete: the records from {_time(gap['since_utc'])} to {_time(gap['until_utc'])} "
            f"({format_duration(gap['until_utc'] - gap['since_utc'])}) {_GAP_REASONS.get(gap['reason'], 'are missing')}"
        )
    if any(gap["reason"] == "not_recorded" for gap in report["gaps"]):
        note("hint: start any voter that is down; a restore also leaves such a gap")
    if report["omitted_rows"]:
        note(f"warning: incomplete: the report omits its {counted(report['omitted_rows'], 'smallest row')}")
        note("hint: use a shorter window, or --by name")
    if not report["is_exact"]:
        note("warning: the window cuts through merged records, which count in proportion")
        note("hint: for exact figures, begin and end the window at midnight UTC")


def _hours(hours: float) -> str:
    return f"{hours:.3f}" if hours >= 0.0005 or not hours else "<0.001"


def _time(at_utc: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at_utc))
