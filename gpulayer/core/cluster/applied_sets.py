"""Record which objects belong to a set of files. set_members.py computes the record."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected
from gpulayer.core.cluster.commands import RecordSet
from gpulayer.model.state.applied_set import MEMBERS_MAX, SETS_MAX
from gpulayer.model.state.cluster import ClusterState

# A user's sets are named USER/NAME.
USER_SETS_MAX = 10
USER_MEMBERS_MAX = 500


def record_set(state: ClusterState, command: RecordSet) -> Applied:
    if (obstacle := obstacle_to_record(state, command.name, len(command.members))) is not None:
        return Applied(state=state, result=obstacle)
    sets = {name: members for name, members in {**state.sets, command.name: command.members}.items() if members}
    return Applied(state=replace(state, sets=sets), result=Accepted())


def obstacle_to_record(state: ClusterState, set_name: str, count: int) -> Rejected | None:
    """Return why the cluster cannot remember a set with this many members."""
    sizes = {name: len(members) for name, members in state.sets.items()} | {set_name: count}
    sizes = {name: size for name, size in sizes.items() if size}
    user, is_of_user, _ = set_name.partition("/")
    own = [size for name, size in sizes.items() if name.startswith(f"{user}/")] if is_of_user else []
    others = [size for name, size in sizes.items() if ("/" in name) == bool(is_of_user)]
    for whose, found, most_sets, most in (
        (user, own, USER_SETS_MAX, USER_MEMBERS_MAX),
        ("the cluster", others, SETS_MAX, MEMBERS_MAX),
    ):
        if len(found) > most_sets or sum(found) > most:
            message = f"{whose} can have {most_sets} sets of files, with {most} objects in all"
            hint = "end a set by applying a file that has only its name, with --prune"
            return Rejected(code="refused", message=message, hint=hint)
    return None
