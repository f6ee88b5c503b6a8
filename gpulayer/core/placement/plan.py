"""Assign waiting replicas to nodes, and record why the others cannot be placed.

A plan is a pure function of the state, the given node restrictions and a view (view.py). Two leaders with the same
inputs make the same plan, so proposing it twice after an election is harmless.

    turns.py        the order of the waiting jobs
    draft.py        places each in its turn: on a node (choosing.py), within its owner's limits (owners.py)
    making_room.py  for a job that does not fit: stops what is in its way, or reserves a place if entitlement.py agrees
    finder.py       asks search.py for those places, from what releases.py allows
    claims.py       keeps the room that is being freed, and reservations.py the room that is waited for
    model_rooms.py  keeps room for the models in use
    lending.py      lets guests use the teams' hosts, after every other turn
    promises.py     writes the reservations and their expected starts, and forecast.py explains them

explainer.py uses the same steps to tell users why a job waits, and what_if.py to tell the leader what would fit.

The docstring of this package defines the terms: need, place, claim, reservation and others.
"""

from collections.abc import Callable, Collection, Mapping

from msgspec import Struct

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.draft import PLACEMENTS_MAX, Draft, Placed, ReplicaKey
from gpulayer.core.placement.explaining.obstacles import Obstacles, notes_on_spread
from gpulayer.core.placement.explaining.refusal import Refusal
from gpulayer.core.placement.room.making_room import Clearing
from gpulayer.core.placement.room.promises import Change
from gpulayer.core.placement.room.releases import UNKNOWN
from gpulayer.core.placement.turns import turns
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.stored_job import Claim

# The planner's version. Increase it whenever the same state can yield another plan or digest: versions may be mixed.
RULES = 24


class Plan(Struct, frozen=True, kw_only=True):
    """The result of one planning pass over the state at index `based_on`."""

    based_on: int
    placements: tuple[Placed, ...]
    refusals: Mapping[ReplicaKey, tuple[Refusal, ...]]
    """For each replica that was not placed, one refusal per node, sorted by node name."""
    together: tuple[JobId, ...] = ()
    """Jobs whose placements must commit all or nothing."""
    is_complete: bool = True
    """False if PLACEMENTS_MAX was reached, so that the rest of the queue was not considered."""
    clearings: tuple[Clearing, ...] = ()
    reservations: tuple[Change, ...] = ()
    """Those that change."""
    lapsed_claims: tuple[tuple[JobId, Claim], ...] = ()
    has_used_view: bool = False
    again_at_utc: float = UNKNOWN
    """When a plan over the same state and traffic may differ."""

    @property
    def preemptions(self) -> dict[AttemptId, JobId]:
        """Each instance that is stopped or moved, with the job that it makes room for."""
        releases = ((each.need.job.id, release) for each in self.clearings for release in each.releases)
        return {instance.id: job for job, release in releases for instance in release.instances}


def plan(state: ClusterState, closed_nodes: Mapping[NodeId, str]) -> Plan:
    """Return a plan. `closed_nodes` maps closed nodes to their reason; all other nodes are open."""
    return Planner().plan(state, closed_nodes)


class Planner:
    """Makes plans. Its state is only a cache: a new Planner gives the same results."""

    def __init__(self) -> None:
        self.index = Index()
        self.view_of: Callable[[ClusterState], View] = lambda state: View(state.time_utc)
        """Returns the view for a plan that is given none. On the leader, it knows the traffic."""
        self._obstacles = Obstacles()

    def plan(
        self,
        state: ClusterState,
        closed_nodes: Mapping[NodeId, str],
        *,
        view: View | None = None,
        why_of: Collection[JobId] | None = None,
        placements_max: int = PLACEMENTS_MAX,
    ) -> Plan:
        """Return a plan. A lower `placements_max` yields a prefix of the same plan.

        Refusals cost more than the plan itself, so `why_of` can limit them to some jobs (None: all).
        """
        with self.draft(state, closed_nodes, view, why_of=why_of, placements_max=placements_max) as draft:
            is_complete = self.give_turns(draft, placements_max)
            queued = self.index.queue.jobs
            explained = queued if why_of is None else (id for id in why_of if id in queued)
            for job in (queued[id] for id in explained if is_complete and draft.result_of(queued[id]) is None):
                refusals = draft.refusals_of_skipped(job)
                draft.refusals |= {(job.id, index): refusals for index in job.queueing.waiting_replicas()}
        return Plan(
            based_on=state.index,
            placements=tuple(draft.placements),
            refusals=draft.refusals,
            together=tuple(draft.together),
            is_complete=is_complete,
            clearings=tuple(draft.rooms.clearings),
            reservations=tuple(draft.rooms.promises.changes()),
            lapsed_claims=tuple(draft.claims.lapsed),
            has_used_view=draft.rooms.has_used_view,
            again_at_utc=draft.rooms.again_at_utc,
        )

    def draft(
        self,
        state: ClusterState,
        closed_nodes: Mapping[NodeId, str],
        view: View | None = None,
        *,
        why_of: Collection[JobId] | None = (),
        placements_max: int = PLACEMENTS_MAX,
    ) -> Draft:
        """Return an empty draft over the state, to be used in a `with` block."""
        self.index.follow(state)
        return Draft(
            self.index, closed_nodes, view or self.view_of(state), why_of=why_of, placements_max=placements_max
        )

    def give_turns(self, draft: Draft, placements_max: int) -> bool:
        """Give every job its turn. Return False if the plan became too large for that."""
        draft.place_claimed()
        for job, most, is_ahead in turns(self.index, draft):
            at_once = len(job.queueing.waiting_replicas()) if job.starts_together else job.at_once
            if len(draft.placements) + at_once > placements_max:
                return False
            draft.add(job, most=most, is_ahead=is_ahead)
        draft.reach(0)  # drops the reservations of jobs that no longer wait
        draft.place_canaries()
        return len(draft.placements) < placements_max

    def obstacle(self, state: ClusterState, spec: JobSpec, owner: str = "") -> Reason | None:
        """Return why a new job of `owner` could never start, or None if it could."""
        self.index.follow(state)
        return self._obstacles.of(self.index, spec, owner)

    def notes_on_spread(self, state: ClusterState, spec: JobSpec, owner: str) -> list[str]:
        self.index.follow(state)
        return notes_on_spread(self.index, spec, owner)


def obstacle(state: ClusterState, spec: JobSpec, owner: str = "") -> Reason | None:
    return Planner().obstacle(state, spec, owner)
