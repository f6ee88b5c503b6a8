"""What the leader knows beyond the replicated state when it plans: the time, and a summary of the traffic."""

from typing import ClassVar, Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import AttemptId, JobId

Usage: TypeAlias = Literal["unused", "idle", "busy"]
"""`idle` is between two requests, and `unused` has had none for some seconds."""


class YieldOffer(Struct, frozen=True, kw_only=True):
    """The terms on which an instance of a service could give up its room."""

    WIRE_NAME: ClassVar[str] = "Offer"

    attempt: AttemptId
    usage: Usage = "busy"
    protected_until_utc: float = 0.0
    """While it is busy, it is not stopped before this time: it is starting, or has not served for one start time."""
    loss_seconds: float = 0.0
    """How long requests are expected to wait if it stops."""
    is_ready: bool = False


class Demand(Struct, frozen=True, kw_only=True):
    """Why a service without a replica needs one now."""

    job: JobId
    cause: Literal["requests", "first_start"]
    since_utc: float


class LateStart(Struct, frozen=True, kw_only=True):
    """An instance whose time limit began to count long after its placement, as after the pull of an image."""

    attempt: AttemptId
    at_utc: float


class RecordedView(Struct, frozen=True, kw_only=True):
    """The part of the leader's view that one plan has used."""

    at_utc: float
    knows_traffic: bool = False
    demands: tuple[Demand, ...] = ()
    offers: tuple[YieldOffer, ...] = ()
    late_starts: tuple[LateStart, ...] = ()
