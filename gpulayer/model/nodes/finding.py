"""One result of `gpulayer doctor`."""

from collections.abc import Sequence
from typing import Literal, TypeAlias

from msgspec import Struct

NAMES_MAX = 5

Status: TypeAlias = Literal["ok", "skipped", "warning", "error"]


class Finding(Struct, frozen=True):
    check: str
    status: Status
    text: str
    hint: str | None = None


def some_names(names: Sequence[str]) -> str:
    more = len(names) - NAMES_MAX
    return ", ".join(names[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
