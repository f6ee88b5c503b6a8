"""Limits that only new requests meet.

The leader checks them before the log, against the state that the request would lead to. So no replay, restore or
restart meets them, and neither does a request that adds nothing, such as a cancel.
"""

from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.commands import Command, EndRollout, SubmitJob, UpdateJob
from gpulayer.model.jobs.spec_bytes import LIVE_BYTES_MAX, OWNER_BYTES_MAX
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_bytes

_FEWER_BYTES = "put large values into a file, or submit many tasks as one array"


def obstacle_to_request(before: ClusterState, command: Command, after: ClusterState) -> Rejected | None:
    if isinstance(command, EndRollout) or (isinstance(command, UpdateJob) and command.back_to):
        return None  # a rollback must work on a full cluster, and a service retains only a few revisions
    is_rerun = isinstance(command, SubmitJob) and command.rerun_of is not None
    return _over_budget(before, after) or (None if is_rerun else _looks_like_option(before, after))


def _over_budget(before: ClusterState, after: ClusterState) -> Rejected | None:
    were, are = before.job_table.live_bytes, after.job_table.live_bytes
    if were is are or sum(are.values()) <= sum(were.values()):
        return None
    if over := [name for name, size in are.items() if size > max(OWNER_BYTES_MAX, were.get(name, 0))]:
        owner = over[0]
        whose, most = f"the live jobs of {owner}", OWNER_BYTES_MAX
    elif sum(are.values()) > LIVE_BYTES_MAX:
        owner = max(are, key=are.__getitem__)
        whose, most = f"all live jobs, above all those of {owner},", LIVE_BYTES_MAX
    else:
        return None
    message = f"the commands and variables of {whose} have reached their limit of {format_bytes(most)}"
    hint = f"wait until some have ended, or cancel some of gpulayer job list --owner {owner}; {_FEWER_BYTES}"
    return Rejected(code="refused", message=message, hint=hint)


def _looks_like_option(before: ClusterState, after: ClusterState) -> Rejected | None:
    """A printed command such as `gpulayer job logs --all` would take the name for an option."""
    changes = differences(before.job_table.live_names, after.job_table.live_names)
    names = [after.jobs[ids[0]].name for old, ids in changes if old is None and ids]
    if after.schedules is not before.schedules:
        names += [after.schedules[key].name for key in after.schedules.keys() - before.schedules.keys()]
    for were, are in ((before.teams, after.teams), (before.destinations, after.destinations)):
        names += are.keys() - were.keys()
    if (name := next((each for each in names if each.startswith("-")), None)) is None:
        return None
    hint = "begin it with a letter or a digit"
    return Rejected(code="invalid_request", message=f"name: {name!r} begins with a dash", hint=hint, field="name")
