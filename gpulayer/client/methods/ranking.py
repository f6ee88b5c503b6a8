"""Request the results that batch jobs have reported, and rank them by one of their values. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gpulayer.client.methods.calls import Call, array, path_of
from gpulayer.model.errors import NotFound
lazy from gpulayer.wire.api.responses.reported_results import ResultRowJson

_KEYS_NAMED_MAX = 20


def results_page(query: Mapping[str, object], cursor: str | None) -> Call[tuple[list[ResultRowJson], str | None]]:
    path = path_of("/v1/reported-results", **query, cursor=cursor)
    return Call(path=path, read=lambda page: (array(page["rows"]), page["next"]))


def flattened(result: Mapping[str, Any] | None) -> dict[str, Any]:
    """Turn {"val": {"loss": 1}} into {"val.loss": 1}."""
    flat: dict[str, Any] = {}
    for key, value in (result or {}).items():
        if isinstance(value, dict):
            flat |= {f"{key}.{inner}": each for inner, each in flattened(value).items()}
        else:
            flat[key] = value
    return flat


def score_of(row: ResultRowJson, key: str) -> float | None:
    """Return the number by which a row is ranked. Any other value, such as the text "0.3", has no rank."""
    if row["state"] == "succeeded" and not row["final"]:
        return None  # the value is from an attempt that has failed or was interrupted
    value = flattened(row["result"]).get(key)
    return value if type(value) in (int, float) else None


def ranked(rows: Sequence[ResultRowJson], key: str | None, *, descending: bool) -> list[ResultRowJson]:
    """Rows without a number come last, in either direction. Raises NotFound if no row has one."""
    if key is None:
        return list(rows)
    scored = [(score_of(row, key), row) for row in rows]
    if all(score is None for score, _ in scored):
        raise _nothing_to_rank(rows, key)
    sign = -1 if descending else 1
    scored.sort(key=lambda pair: (pair[0] is None, sign * (pair[0] or 0)))
    return [row for _, row in scored]


def _nothing_to_rank(rows: Iterable[ResultRowJson], key: str) -> NotFound:
    values = [pair for row in rows for pair in flattened(row["result"]).items()]
    keys = list(dict.fromkeys(name for name, value in values if type(value) in (int, float)))
    if any(name == key and isinstance(value, str) for name, value in values):
        hint = "the jobs have written it as text; write a number, without quotes"
    elif keys:
        hint = f"they have reported: {', '.join(f'{name!r:.80}' for name in keys[:_KEYS_NAMED_MAX])}"
    else:
        hint = "a job reports by writing a JSON object to the file $GPULAYER_RESULT"
    return NotFound(
        f"no job whose output you can read here has reported a number for {key!r:.80}", hint=hint, field="sort"
    )
