"""The small JSON object that a batch job writes to $GPULAYER_RESULT, such as {"val_loss": 0.31}.

Elsewhere in the code, a job's *results* are its files. This is its *reported* result.
"""

import json
import math
from bisect import bisect_left
from typing import Any

from msgspec import Struct

BYTES_MAX = 4096
DEPTH_MAX = 8
# What the replicated state keeps of one job. The further results of a sweep stay in their sandboxes.
STORED_BYTES_MAX = 256 * 1024
# The same for all jobs together. Beyond it, a job stores only ALWAYS_STORED_BYTES, which is room for any one result.
CLUSTER_BYTES_MAX = 64 * 1024 * 1024
ALWAYS_STORED_BYTES = 5 * 1024
_RECORD_BYTES = 64


class ResultFile(Struct, frozen=True, kw_only=True):
    text: str = ""
    """A valid JSON object. Empty if the file cannot be used."""
    problem: str = ""
    """What is wrong with the file. It never quotes the content."""


class StoredResult(Struct, frozen=True, kw_only=True):
    replica: int
    attempt: int
    reported: ResultFile
    gpu_hours: float = 0.0
    """Of that attempt, and of earlier ones that have reported too."""
    is_final: bool = True
    """That attempt has ended the replica. Otherwise it was preempted, or has failed and was retried."""

    @property
    def size(self) -> int:
        return _RECORD_BYTES + len(self.reported.text.encode()) + len(self.reported.problem)


class StoredResults(Struct, frozen=True, kw_only=True):
    records: tuple[StoredResult, ...] = ()
    """Sorted by replica."""
    size: int = 0
    is_incomplete: bool = False
    """Some results did not fit."""

    def position(self, replica: int) -> int:
        return bisect_left(self.records, replica, key=lambda record: record.replica)

    def find(self, replica: int) -> StoredResult | None:
        at = self.position(replica)
        return self.records[at] if at < len(self.records) and self.records[at].replica == replica else None


def parse_result(content: bytes) -> ResultFile:
    """Check a file's content. A loss of NaN becomes null, so that the other values stay usable."""
    if len(content) > BYTES_MAX:
        return ResultFile(problem=f"is larger than {BYTES_MAX // 1024} KiB")
    if not content.strip():
        return ResultFile(problem="is empty")
    try:
        document = json.loads(content)
        cleaned = _without_nan(document, DEPTH_MAX)
    except RecursionError:
        return ResultFile(problem=f"is nested more than {DEPTH_MAX} levels deep")
    except ValueError:
        return ResultFile(problem="is not valid JSON; write one object, and replace it instead of appending")
    if not isinstance(document, dict):
        return ResultFile(problem='is not a JSON object, such as {"loss": 0.3}')
    # JSON can spell half of a surrogate pair, which UTF-8 cannot.
    text = json.dumps(cleaned, ensure_ascii=False, separators=(",", ":")).encode(errors="replace").decode()
    return ResultFile(
        text=text, problem="" if cleaned == document else "has NaN or an infinity, which is shown as null"
    )


def _without_nan(value: Any, levels_left: int) -> Any:
    if isinstance(value, dict | list) and not levels_left:
        raise RecursionError
    if isinstance(value, dict):
        return {key: _without_nan(item, levels_left - 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_without_nan(item, levels_left - 1) for item in value]
    # By way of its text, an integer that no float can hold becomes an infinity.
    is_unusable = type(value) in (int, float) and not math.isfinite(float(str(value)))
    return None if is_unusable else value
