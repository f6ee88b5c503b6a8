"""Print the table of `job list --sort`, or export it as CSV."""

import json
import sys
from collections import Counter
from collections.abc import Container, Sequence
from typing import Any

from gpulayer.cli.render import Row, note, print_table, utc
from gpulayer.cli.spreadsheet import csv_line
from gpulayer.client.methods.ranking import flattened, score_of
from gpulayer.model.errors import Unreachable, escaped
from gpulayer.model.units import counted
lazy from gpulayer.wire.api.responses.reported_results import EarlierJobJson, ResultRowJson

# Every job may report keys of its own, and each would become a column.
_CSV_KEYS_MAX = 1000


def print_ranking(rows: Sequence[ResultRowJson], key: str, *, rows_max: int | None) -> None:
    shown = rows[:rows_max]
    ambiguous = _ambiguous_names(rows)
    table = [
        {
            "RANK": "-" if score_of(row, key) is None else str(place),
            # In a command, grid.1 means the task of the newest grid, which may be another row.
            "NAME": row["name"] if row["name"] in ambiguous else _name(row),
            "ID": _id(row) if row["name"] in ambiguous else row["id"],
            "STATE": row["state"],
            "": _value_text(flattened(row["result"]).get(key)),
            "GPU-HOURS": "-" if row["gpu_hours"] is None else f"{row['gpu_hours']:.3f}",
            "CODE": _code(row),
            "AFTER": _after_cell(row, ambiguous),
            "OWNER": row["owner"] or "-",
            "AGENT": row["agent"] or "-",
            "COMMAND": row["command_line"],
        }
        for place, row in enumerate(shown, start=1)
    ]
    columns = list(table[0])
    if len({row["owner"] for row in shown}) == 1:
        columns.remove("OWNER")
    if not any(row["agent"] for row in shown):
        columns.remove("AGENT")
    for column in ("CODE", "AFTER"):
        if all(cells[column] == "-" for cells in table):
            columns.remove(column)
    has_namesakes = any(row["name"] in ambiguous for row in shown)
    print_table(
        [column or escaped(key) for column in columns],
        [Row([cells[each] for each in columns], _remarks(row)) for cells, row in zip(table, shown, strict=True)],
        names=("NAME",),
        optional=["RANK", "OWNER", "GPU-HOURS"] if has_namesakes else ["ID", "RANK", "OWNER", "AGENT"],
        is_whole_elsewhere=True,
    )
    if len(shown) < len(rows):
        note(f"these are the first {len(shown)} of {len(rows):,} rows; to see all, add: | less")


def note_mixed_projects(rows: Sequence[ResultRowJson], key: str) -> None:
    projects = {row["project"] for row in rows if score_of(row, key) is not None} - {None}
    if len(projects) > 1:
        note(f"note: this ranks the jobs of {len(projects)} projects; for the current one, add: --directory .")


def _name(row: ResultRowJson | EarlierJobJson) -> str:
    return row["name"] if row["task"] is None else f"{row['name']}.{row['task']}"


def _id(job: ResultRowJson | EarlierJobJson) -> str:
    return job["id"] if job["task"] is None else f"{job['id']}.{job['task']}"


def _earlier_jobs(row: ResultRowJson) -> list[EarlierJobJson]:
    return row["after"]


def _ambiguous_names(rows: Sequence[ResultRowJson]) -> set[str]:
    """Return the names that stand for several jobs in this table, as after a rerun."""
    names_by_id = {job["id"]: job["name"] for row in rows for job in (row, *_earlier_jobs(row))}
    return {name for name, count in Counter(names_by_id.values()).items() if count > 1}


def _after_cell(row: ResultRowJson, ambiguous: Container[str]) -> str:
    return ",".join(_id(job) if job["name"] in ambiguous else _name(job) for job in _earlier_jobs(row)) or "-"


def _code(row: ResultRowJson) -> str:
    """`3f9c2d1+a07be4` is a commit with uncommitted changes. A final ? means that other code may have run."""
    changes = f"+{row['changes'][:6]}" if row["changes"] else ""
    doubt = "?" if {"code_changed", "code_unknown"}.intersection(row["warning_codes"]) else ""
    return f"{(row['commit'] or '')[:7]}{changes}{doubt}" or "-"


def _value_text(value: Any) -> str:
    if value is None:
        return "-"
    return f"{value:.6g}" if isinstance(value, float) else json.dumps(value, ensure_ascii=False)[:24]


def _remarks(row: ResultRowJson) -> list[str]:
    warnings = [f"warning: {code.replace('_', ' ')}" for code in row["warning_codes"] if code != "bad_result"]
    return [*warnings, *filter(None, [row["note"]])]


def print_csv(rows: Sequence[ResultRowJson], key: str | None) -> None:
    """Every reported key gets a column. Its prefix keeps a key such as `name` apart from the job's own name."""
    results = [flattened(row["result"]) for row in rows]
    counts = Counter(name for result in results for name in result)
    keys = sorted(counts, key=lambda name: (name != key, -counts[name], name))[:_CSV_KEYS_MAX]
    own = (
        "name",
        "task",
        "id",
        "state",
        "owner",
        "agent",
        "gpu_hours",
        "commit",
        "changes",
        "command_line",
        "directory",
    )
    _write([*own, "submitted", "notes", *(f"result.{name}" for name in keys), "after", "after_ids"])
    for row, result in zip(rows, results, strict=True):
        described = [*map(row.get, own), utc(row["submitted_at_utc"]), "; ".join(_remarks(row))]
        # These come last, so that the released columns keep their positions.
        after = [" ".join(map(text_of, _earlier_jobs(row))) for text_of in (_name, _id)]
        _write([*described, *map(result.get, keys), *after])
    if len(keys) < len(counts):
        note(f"note: only the {len(keys)} most frequent of {len(counts)} keys have a column; --json has all")


def _write(values: Sequence[Any]) -> None:
    sys.stdout.buffer.write(csv_line(map(_cell, values), is_exact=True).encode())


def _cell(value: Any) -> str | float:
    if value is None:
        return ""
    return value if type(value) in (int, float, str) else json.dumps(value, ensure_ascii=False)


def require_complete(rows: Sequence[ResultRowJson]) -> None:
    """Raise Unreachable if the best result may be among those that could not be read."""
    # The GPU-hours are unknown for the same jobs whose results the cluster could not store yet.
    if early := [row for row in rows if row["gpu_hours"] is None and row["task"] is None and row["result"] is None]:
        jobs = f"{counted(len(early), 'job')}, such as {early[0]['name']},"
        note(f"warning: {jobs} ran before the cluster began to store results")
    if missing := [row for row in rows if row["missing"]]:
        message = f"the table lacks the results of {counted(len(missing), 'task')}, such as {_name(missing[0])}"
        hint = "a very large sweep has them only in its sandboxes, which are removed or on a node that is down"
        raise Unreachable(message, hint=hint)
