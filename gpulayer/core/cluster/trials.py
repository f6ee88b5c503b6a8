"""Try commands on a state, without committing them."""

from collections.abc import Sequence

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected
from gpulayer.core.cluster.apply import apply
from gpulayer.model.state.cluster import ClusterState


def tried_on(state: ClusterState, commands: Sequence[cmd.Command]) -> ClusterState | Rejected:
    for command in commands:
        entry = cmd.LogEntry(index=state.index + 1, term=state.term, at_utc=state.time_utc, command=command)
        if isinstance((applied := apply(state, entry)).result, Rejected):
            return applied.result
        state = applied.state
    return state
