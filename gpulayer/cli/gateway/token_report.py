"""Print the report of `gpulayer usage --tokens`."""

import sys

from gpulayer.cli.render import Row, note, print_line, print_table, print_wrapped, utc
from gpulayer.cli.spreadsheet import csv_line
from gpulayer.model.access.token_counts import COUNTS
from gpulayer.model.units import counted
lazy from gpulayer.wire.api.responses.inference import TokenCounts, TokenRow, TokenUsageJson

_NUMBERS = (*COUNTS, "gpu_hours", "gpu_hours_per_million_tokens")
_HEADERS = ("REQUESTS", "INPUT", "CACHED", "OUTPUT", "GPU-HOURS", "PER MILLION")


def print_token_csv(report: TokenUsageJson) -> None:
    columns = _columns(report)
    sys.stdout.write(csv_line([*columns, *_NUMBERS]))
    for row in report["rows"]:
        numbers = (value if isinstance(value, int | float) else "" for value in map(dict(row).get, _NUMBERS))
        sys.stdout.write(csv_line([*(_text(row, column) for column in columns), *numbers]))


def print_token_table(report: TokenUsageJson) -> None:
    columns = _columns(report)
    rows = report["rows"]
    total = report["total"]
    window = f"from {utc(report['since_utc'])} to {utc(report['until_utc'])}"
    if not rows:
        print_wrapped(f"No tokens are recorded {window}.")
        return
    rows = sorted(rows, key=lambda row: row["since_utc"] or 0)
    numbers = [_HEADERS, *map(_numbers, rows)]
    widths = [max(map(len, column)) for column in zip(*numbers, strict=True)]
    headers, *aligned = ([cell.rjust(width) for cell, width in zip(each, widths, strict=True)] for each in numbers)
    print_table(
        [*(column.removesuffix("_utc").upper() for column in columns), *headers],
        [
            Row([*(_text(row, column) or "-" for column in columns), *cells])
            for row, cells in zip(rows, aligned, strict=True)
        ],
        names=("OWNER", "MODEL", "LABEL"),
        is_whole_elsewhere=True,
    )
    print_line()
    print_wrapped(f"{total['input_tokens']:,} input and {total['output_tokens']:,} output tokens {window}")
    if total["estimated_requests"]:
        note(f"note: the tokens of {counted(total['estimated_requests'], 'request')} are estimates")


def _columns(report: TokenUsageJson) -> list[str]:
    return [each for column in report["columns"] for each in ((column, "label") if column == "key" else (column,))]


def _text(row: TokenRow, column: str) -> str:
    return utc(row["since_utc"] or 0) if column == "since_utc" else str(dict(row)[column] or "")


def _numbers(row: TokenCounts) -> tuple[str, ...]:
    counts = row["requests"], row["input_tokens"], row["cached_tokens"], row["output_tokens"]
    hours = row["gpu_hours"], row["gpu_hours_per_million_tokens"]
    return *(f"{each:,}" for each in counts), *("-" if each is None else f"{each:.3f}" for each in hours)
