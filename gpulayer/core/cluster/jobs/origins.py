"""Decide for how long the nodes keep the variables of a job from `gpulayer run`. Pure."""

from collections.abc import Collection, Iterable
from typing import Literal, TypeAlias

from gpulayer.model.state.cluster import ClusterState, Job

OriginUse: TypeAlias = Literal["live", "ended", "unknown"]
# The variables are stored before their job is submitted, and a submit is retried through an election.
UNKNOWN_SECONDS_MAX = 300.0


def uses_of(state: ClusterState, ids: Collection[str]) -> dict[str, OriginUse]:
    uses: dict[str, OriginUse] = dict.fromkeys(ids, "unknown")
    live = _ids_of(state.live_jobs()).intersection(ids)
    if len(live) < len(uses):  # otherwise, the thousands of ended jobs need no visit
        for id in _ids_of(state.jobs.values()).intersection(ids):
            uses[id] = "ended"
    for id in live:
        uses[id] = "live"
    return uses


def is_needless(use: OriginUse, held_seconds: float) -> bool:
    return use == "ended" or (use == "unknown" and held_seconds > UNKNOWN_SECONDS_MAX)


def _ids_of(jobs: Iterable[Job]) -> set[str]:
    return {job.spec.origin.id for job in jobs if job.spec.origin is not None}
