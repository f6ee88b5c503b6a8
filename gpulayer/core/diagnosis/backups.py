"""Decide whether `doctor` asks for a backup of a host that has none. Pure."""

from gpulayer.model.state.cluster import ClusterState

# A newcomer is still trying things out.
TRIAL_SECONDS = 86400.0


def needs_backup(state: ClusterState, now_utc: float) -> bool:
    """Return whether one disk has the only copy of something that was set up to last."""
    if len(state.nodes) != 1:
        return False
    (node,) = state.nodes.values()
    if now_utc - node.admitted_at_utc < TRIAL_SECONDS:
        return False
    has_services = any(job.spec.kind == "service" for job in state.live_jobs())
    return any((has_services, state.schedules, state.routes, state.people, *state.secrets.values()))
