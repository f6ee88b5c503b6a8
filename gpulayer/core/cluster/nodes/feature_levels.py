"""Raise the cluster's feature level, and refuse whatever needs a higher one.

    supported   a node reports the highest level that its version can apply (model/state/features.py)
    pinned      once every member supports a level, each marks its data directory, so that no older version starts on it
    committed   once every member reports the pin, the leader commits RaiseFeatureLevel

A report of support can be stale, because the node may have been downgraded since. A report of a pin cannot.

Invariants:

- Every member has pinned the committed level, so no member ever receives an entry that it cannot decode.
- The committed level never decreases.
- No command that needs more than the committed level enters the log (core/replicated_state.py calls `rejection`).

The caller must make a pin durable before it reports the pin.

Data from before the previous release opens too, but the cluster is *paused* until its level has risen: nodes supervise
what runs, and the log takes only what the raise may need.
"""

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.owner_changes import roles_for_jobs
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import RaiseFeatureLevel
from gpulayer.core.cluster.gateway.route_bindings import with_bound_routes
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.scheduling.teams import with_first_records
from gpulayer.model import history
from gpulayer.model.access.closed_services import needs_key
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.nodes.record import NodeFacts
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL, features_needed
from gpulayer.model.units import NEVER, Duration, Instant

REFUSAL_CODE = "feature_level_too_low"
RETRY_DELAY = Duration(1.0)
NODES_NAMED_MAX = 10
PAUSE_TEXT = "the cluster is paused until every node runs this release"
# A daemon needs the first two to start. After a restore, a node may have to join again.
_DURING_PAUSE = (cmd.FoundTrust, cmd.AdmitNode, cmd.CreateJoinToken, cmd.JoinNode, RaiseFeatureLevel)
_TO_REMOVE_NODE = (cmd.ReplicaEnded, cmd.MarkLost, cmd.RemoveNode)


def raise_level(state: ClusterState, command: RaiseFeatureLevel) -> Applied:
    """Apply a raise, unless a node has joined since the leader collected the pins."""
    if command.level <= state.feature_level:
        return Applied(state=state, result=Accepted(replayed=True))
    unpinned = members_of(state) - command.nodes
    if unpinned:
        return rejected(state, "refused", f"node {min(unpinned)} has not pinned feature level {command.level}")
    raised = replace(state, feature_level=command.level)
    if history.binds_routes(raised) and not history.binds_routes(state):
        raised = with_bound_routes(raised)
    if history.closes_every_port(raised) and not history.closes_every_port(state):
        raised = _with_open_revisions(raised)
    if history.keeps_schedules_off_root(raised) and not history.keeps_schedules_off_root(state):
        raised = _with_schedules_off_root(raised)
    if history.has_kept_sizes(raised) and not history.has_kept_sizes(state):
        raised = with_first_records(raised)
    text = f"feature level raised from {state.feature_level} to {command.level}; older versions can no longer join"
    return Applied(state=raised, result=Accepted(), events=(event_of(raised, "cluster.feature_level_raised", text),))


def _with_open_revisions(state: ClusterState) -> ClusterState:
    """Record the revisions that needed a key before every such port was closed. They may fail on loopback."""
    for job in list(state.live_jobs()):
        numbers = (*(past.number for past in job.past), job.revision)
        if found := tuple(number for number in numbers if needs_key(job.spec_of(number))):
            state = with_job(state, replace(job, open_revisions=found))
    return state


def _with_schedules_off_root(state: ClusterState) -> ClusterState:
    """A schedule submits new jobs, which are root only for an admin (core/root_jobs.py)."""
    schedules = dict(state.schedules)
    for key, schedule in state.schedules.items():
        needs = schedule.spec.requirements
        if needs.user is None and roles_for_jobs(state, schedule.owner, state.time_utc) == {"submit"}:
            spec = replace(schedule.spec, requirements=replace(needs, avoids_root=True))
            schedules[key] = replace(schedule, spec=spec)
    return replace(state, schedules=schedules)


def members_of(state: ClusterState) -> frozenset[NodeId]:
    """Return every node that receives assignments or log entries. A removed node may still be in the Raft config."""
    return frozenset(state.nodes) | state.voters | state.outgoing | state.standbys


class LevelRaiser:
    """The leader's part: collect the members' pins and propose the raise."""

    def __init__(self) -> None:
        self.deadline: Instant = NEVER
        """When to repeat a proposal that has not committed."""
        self._pinned: dict[NodeId, int] = {}

    def observe(self, node: NodeId, facts: NodeFacts | None) -> None:
        if facts is not None:
            self._pinned[node] = facts.pinned_level

    def due(self, state: ClusterState, now: Instant) -> list[RaiseFeatureLevel]:
        level = state.feature_level
        if level < SUPPORTED_LEVEL and all(self._pinned.get(node, 0) > level for node in state.nodes):
            members = members_of(state)
            level = min(SUPPORTED_LEVEL, min((self._pinned.get(node, 0) for node in members), default=0))
        if level <= state.feature_level:
            self.deadline = NEVER
            return []
        if now < self.deadline < NEVER:
            return []
        self.deadline = Instant(now + RETRY_DELAY)
        return [RaiseFeatureLevel(level=level, nodes=members_of(state))]


def level_to_pin(table: Table) -> int:
    """Return the highest level that every member is known to support; 0 until this node has the registry."""
    if not table.nodes[table.seen_by].is_member:
        return 0
    return min(_known_level(node) for node in table.nodes.values() if node.is_member)


def _known_level(node: NodeView) -> int:
    """Return the level that a node supports for certain. A node that is down may restart as an older version."""
    if node.facts is None:
        return 0
    return node.facts.supported_level if node.state == "alive" and not node.is_stale else node.facts.pinned_level


def is_paused(state: ClusterState) -> bool:
    return bool(state.cluster_id) and state.feature_level < history.OLDEST_LIVE_LEVEL


def waits_for_raise(state: ClusterState, command: cmd.Command, *, is_requested: bool) -> bool:
    """Return whether a pause keeps a command out of the log. Only a person may give a node up then."""
    if not is_paused(state) or (is_requested and isinstance(command, _TO_REMOVE_NODE)):
        return False
    is_report = isinstance(command, cmd.AdmitNode) and command.only_if_known
    return is_report or not isinstance(command, _DURING_PAUSE)


def pause_rejection(nodes: Iterable[NodeView] = ()) -> Rejected:
    """Return why a paused cluster does no work, naming the `nodes` that hold it back."""
    members = sorted((node for node in nodes if node.is_member), key=lambda node: node.name)
    missing = [node for node in members if _known_level(node) < history.OLDEST_LIVE_LEVEL]
    if not missing:
        return Rejected(code=REFUSAL_CODE, message=PAUSE_TEXT, hint="retry in a few seconds")
    remove = "gpulayer node remove NAME --abandon-replicas"  # nothing is declared lost during a pause
    hint = f"upgrade these nodes and start their daemons, or run {remove} for one that is gone"
    return Rejected(code=REFUSAL_CODE, message=f"{PAUSE_TEXT}; it waits for {_listed(missing)}", hint=hint)


def rejection(value: Struct, level: int, nodes: Iterable[NodeView] = ()) -> Rejected | None:
    """Return why a cluster at `level` cannot accept a command or job spec, naming the `nodes` that hold it back."""
    features = features_needed(value, above=level)
    if not features:
        return None
    needed = max(feature.level for feature in features)
    names = " and ".join(dict.fromkeys(feature.name for feature in features))
    message = f"feature level {needed} is required for {names}, but the cluster is at level {level}"
    members = sorted((node for node in nodes if node.is_member), key=lambda node: node.name)
    if behind := [node for node in members if _known_level(node) < needed]:
        message += f". Nodes to upgrade or remove: {_listed(behind)}"
        hint = f"install gpulayer {history.release_of(needed)} or later on these nodes and start their daemons, "
        hint += "or run gpulayer node remove NAME"
    elif unpinned := [node for node in members if node.facts is not None and node.facts.pinned_level < needed]:
        message += f". Every node supports level {needed}; waiting for confirmation from {_listed(unpinned)}"
        hint = "retry in a few seconds; if the level stays the same, check the daemon logs of these nodes"
    else:
        hint = "retry in a few seconds; gpulayer cluster status shows the feature level"
    return Rejected(code=REFUSAL_CODE, message=message, hint=hint)


def _listed(nodes: Sequence[NodeView]) -> str:
    """Format nodes as `gpu1 (VERSION), gpu2 (VERSION, silent)`."""
    listed = []
    for node in nodes[:NODES_NAMED_MAX]:
        version = node.facts.gpulayer_version if node.facts is not None else ""
        state = "" if node.state == "alive" else f", {node.state}"
        listed.append(f"{node.name} ({version or 'version unknown'}{state})")
    more = len(nodes) - len(listed)
    return ", ".join(listed) + (f" and {more} more" if more else "")
