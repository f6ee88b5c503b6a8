"""What a person has lent to a coding agent, with a token of the role `agent`.

    working ── its GPU-hours are spent ──────────> ending ── no job is left to cancel ──> ended
            ── its time is up ───────────────────>
            ── it or its creator's login is revoked >

The agent acts under the person's name. `Job.agent` marks its jobs, and it can change no others. A token whose
GPU-hours are spent can still read until its time is up, so that the agent can write its report. Unless the token was
revoked, its person can raise the limit that it has reached, and it is then working again.
"""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import TokenId
from gpulayer.model.scheduling.gpu_time import GpuTime

SECONDS_MAX = 7 * 86400.0
PER_OWNER_MAX = 32
AGENTS_MAX = 2000
# For this long, an expired token is reported as expired rather than unknown, and is listed with what it has used.
KEPT_SECONDS = 86400.0

EndCause: TypeAlias = Literal["budget", "time", "revoked"]
END_TEXTS: dict[EndCause, str] = {
    "budget": "has spent its GPU-hours",
    "time": "has expired",
    "revoked": "was revoked",
}


class Agent(Struct, frozen=True, kw_only=True):
    """It is apart from the token, because it changes with every placement, and must outlast a revocation."""

    role: Literal["user", "submit"]
    """Selects the Unix account of its jobs, as the creator's own role does."""
    login: TokenId | None = None
    """The token with which the person has created it. None at a unix socket, and after a sign-in."""
    secret_names: tuple[str, ...] = ()
    gpu_hours_max: float | None = None
    gpu_time: GpuTime = GpuTime()
    end: EndCause | None = None
    has_ended: bool = False
    """All its jobs are cancelled."""
