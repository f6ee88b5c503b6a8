"""Record which objects belong to a set of files. description.py computes the changes."""

from __future__ import annotations

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, rejected
from gpulayer.core.cluster.commands import RecordSet
from gpulayer.model.applied_set import MEMBERS_MAX, SETS_MAX
from gpulayer.model.cluster import ClusterState

# A user's sets are named USER/NAME.
USER_SETS_MAX = 10
USER_MEMBERS_MAX = 500


def record_set(state: ClusterState, command: RecordSet) -> Applied:
    sets = {name: members for name, members in {**state.sets, command.name: command.members}.items() if members}
    user, is_of_user, _ = command.name.partition("/")
    own = [members for name, members in sets.items() if name.startswith(f"{user}/")] if is_of_user else []
    others = [members for name, members in sets.items() if ("/" in name) == bool(is_of_user)]
    for whose, found, most_sets, most in (
        (user, own, USER_SETS_MAX, USER_MEMBERS_MAX),
        ("the cluster", others, SETS_MAX, MEMBERS_MAX),
    ):
        if len(found) > most_sets or sum(map(len, found)) > most:
            message = f"{whose} can have {most_sets} sets of files, with {most} objects in all"
            return rejected(
                state, "refused", message, "end a set by applying a file that has only its name, with --prune"
            )
    return Applied(state=replace(state, sets=sets), result=Accepted())
