"""An entry in the list of current problems (core/views/problems.py). It is derived, and never stored."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.state.cluster import Job

Severity: TypeAlias = Literal["error", "warning"]
OWNER_LOCKED_OUT = "owner_locked_out"


class Problem(Struct, frozen=True, kw_only=True):
    code: str
    text: str
    hint: str
    severity: Severity = "warning"
    """An error means that a fault of the cluster stops work."""
    node: str = ""
    job: Job | None = None
