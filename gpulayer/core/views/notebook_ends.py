"""Say what the end of a person's access does to their notebook. core/cluster/access/departures.py has the rule."""

from gpulayer.model.access.logins import NOTICE_SECONDS
from gpulayer.model.access.standing import record_of
from gpulayer.model.serving.notebooks import kept_milli, live_notebook, notebook_to_park, parking_hint
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_time

_EFFECT = "its kernels end, and its files stay"


def notes_on_end_date(state: ClusterState, owner: str, now_utc: float) -> list[str]:
    """Announce the parking, during the last week before an end date."""
    end_utc = record_of(state, owner).end_date_utc
    if end_utc is None or not now_utc < end_utc <= now_utc + NOTICE_SECONDS:
        return []
    if (job := notebook_to_park(state, owner)) is None:
        return []
    when = format_time(end_utc, seen_from_utc=0)
    return [f"{job.name} is parked when the access of {owner} ends at {when}; {_EFFECT}"]


def notes_on_new_end_date(state: ClusterState, owner: str, now_utc: float) -> list[str]:
    """State the rule to the admin who sets an end date, unless `notes_on_end_date` already names the notebook."""
    end_utc = record_of(state, owner).end_date_utc
    if end_utc is None or notes_on_end_date(state, owner, now_utc):
        return []
    return [f"if {owner} has a notebook with GPUs then, it is parked; {_EFFECT}"]


def notes_on_departed(state: ClusterState, owner: str) -> list[str]:
    """Name the command that frees the GPUs of a notebook whose owner has no access."""
    job = live_notebook(state, owner)
    if job is None or not kept_milli(job):
        return []
    return [f"{job.name} keeps its GPUs, and {owner} cannot stop it; {parking_hint(job)}"]
