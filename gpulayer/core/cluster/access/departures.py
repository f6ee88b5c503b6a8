"""Park a person's notebook when their end date passes or they are removed, because they can no longer stop it.

Only the entry that ends the access parks anything. An end from before the feature level therefore has no effect, and
an admin can resume the notebook, for example to fetch its results. A suspension or an expired token parks nothing.
"""

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Applied, Rejected
from gpulayer.core.cluster.services.scaling import park_with_reason
from gpulayer.model.access.standing import record_of
from gpulayer.model.reasons.services import PARKED
from gpulayer.model.serving.notebooks import notebook_to_park
from gpulayer.model.state.cluster import ClusterState


def followed(before: ClusterState, command: cmd.Command, applied: Applied) -> Applied:
    if isinstance(applied.result, Rejected):
        return applied
    match command:
        case cmd.RemovePerson(name=name):
            return _with_parked(applied, name, f"{name} was removed")
        # A link gives an owner the end date of the linked person.
        case cmd.NoteEndDate(name=name) | cmd.SetEndDate(name=name) | cmd.LinkPerson(owner=name):
            if record_of(applied.state, name).has_ended and not record_of(before, name).has_ended:
                return _with_parked(applied, name, f"the access of {name} has ended")
    return applied


def _with_parked(applied: Applied, owner: str, why: str) -> Applied:
    if (job := notebook_to_park(applied.state, owner)) is None:
        return applied
    parked = park_with_reason(applied.state, job, PARKED.reason(why))
    return replace(applied, state=parked.state, events=(*applied.events, *parked.events))
