"""Build one plan: place each job of the queue in its turn, and let making_room.py serve those that do not fit.

plan.py enters a `Draft`, calls `place_claimed`, and then calls `add` for each *turn* that turns.py yields. The result
is in `placements`, `refusals` and `rooms`. The package's docstring defines *room*, *claim*, *reservation* and *need*. A
*gang* is the ranks of one job with `--nodes`, which are placed together. A service is *woken* if a request has raised
it from zero replicas. A node is *closed* if it takes no new replica, and `closed_nodes` has the leader's reasons.

For example, a has three waiting replicas, and two GPUs are free. Its turn places two, each on the best node
(choosing.py), and deducts their resources from the index. The third does not fit, so `RoomMaker` may preempt other work
or reserve a place for it.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from heapq import heappop, heappush, nsmallest
from itertools import takewhile
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.lending import Lending
from gpulayer.core.placement.cluster.owners import Owners
from gpulayer.core.placement.cluster.queue import SIZES, Size
from gpulayer.core.placement.cluster.site import Site
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.explaining.refusal import Refusal
from gpulayer.core.placement.explaining.unplaced import Refusals
from gpulayer.core.placement.fitting import gangs
from gpulayer.core.placement.fitting.choosing import NEXT_BEST, NodeChoice, own_replicas
from gpulayer.core.placement.fitting.fit import Choice, Free, fit, without_weights
from gpulayer.core.placement.fitting.score import Score
from gpulayer.core.placement.room.claims import Claims, Room, lender_of
from gpulayer.core.placement.room.entitlement import FETCH_SECONDS, Standing
from gpulayer.core.placement.room.making_room import RoomMaker
from gpulayer.core.placement.room.model_rooms import ModelRooms
from gpulayer.core.placement.room.needs import Need, need_of, ranks_needed, starting_together
from gpulayer.core.placement.room.reservations import Reservations
from gpulayer.model.access.closed_services import closing_of
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.limits import TOGETHER_MAX
from gpulayer.model.jobs.replicas.replica import Assignment, Closing, DeviceShare
from gpulayer.model.scheduling.canaries import as_queued
from gpulayer.model.scheduling.guests import Tenure, as_placed, may_borrow
from gpulayer.model.scheduling.pool import first_instance, has_weights, yields_between_runs
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.hosts import required_node
from gpulayer.model.state.stored_job import Claim, without_claims

# A plan is one log entry, which is limited to 1 MiB and 1,000 events (one per placement).
PLACEMENTS_MAX = TOGETHER_MAX

ReplicaKey: TypeAlias = tuple[JobId, int]


class Placed(Struct, frozen=True, kw_only=True):
    """One placement with its score. The log records it as cluster.commands.Placement."""

    job: JobId
    revision: int
    replica: int
    attempt: int
    node: NodeId
    devices: tuple[DeviceShare, ...]
    score: Score
    next_best: tuple[tuple[NodeId, int], ...]
    """The runner-up nodes, best first, each with its `loss_milli`."""
    borrowed_from: JobId | None = None
    planned_save_seconds: float = 0.0
    displaces: tuple[JobId, ...] = ()
    closing: Closing = ""


class Result(Enum):
    """What a job's latest turn has given it."""

    PAUSED = auto()
    """The turn ended while the job had more replicas to try."""
    SERVED = auto()
    """It has placements, claims or a reservation."""
    NOTHING = auto()


class _Stop(Enum):
    """Why a turn has placed no further replica."""

    DONE = auto()
    """None is left, or the plan is full."""
    TURN_OVER = auto()
    """Other jobs come first. The job continues in its next turn."""
    NO_ROOM = auto()
    """No node can take the next one."""
    OVER_LIMIT = auto()
    """The next one would exceed its owner's limits."""


class _Progress(Struct, kw_only=True):
    """How far one turn has got with a job's waiting replicas."""

    admitted: list[int]
    """The replicas within the owner's limits, in the order in which they are tried."""
    over_limit: list[int]
    together: frozenset[int]
    """The admitted replicas that are placed all or nothing."""
    own: Counter[NodeId]
    """How many of the job's replicas each node has."""
    first_placement: int
    """Where this turn's placements begin in the plan."""
    placed: int
    given_back: int = 0
    stop: _Stop

    @property
    def rest(self) -> list[int]:
        return self.admitted[self.placed :] + self.over_limit

    @property
    def is_refused(self) -> bool:
        return self.stop in (_Stop.NO_ROOM, _Stop.OVER_LIMIT)

    @property
    def refused_count(self) -> int:
        """How many replicas wait for the reason that stopped the turn."""
        return len(self.admitted) - self.placed if self.stop is _Stop.NO_ROOM else len(self.over_limit)


class Draft:
    """A plan under construction. Inside a `with` block it modifies the index, and restores it at the end.

    Closed nodes, reserved nodes and the nodes of the job being placed are hidden in the index.
    """

    def __init__(
        self,
        index: Index,
        closed_nodes: Mapping[NodeId, str],
        view: View | None = None,
        *,
        why_of: Collection[JobId] | None = (),
        placements_max: int = PLACEMENTS_MAX,
    ) -> None:
        """Without a view, the draft only tests what fits: it neither makes room nor knows of reservations.

        `why_of` are the jobs whose refusals are wanted. None means all.
        """
        self.placements: list[Placed] = []
        self.refusals: dict[ReplicaKey, tuple[Refusal, ...]] = {}
        self.together: list[JobId] = []
        self.closed = {
            **dict.fromkeys(index.lost, "declared lost"),
            **{node: why for node, why in closed_nodes.items() if why},
            **{
                node: index.state.nodes[node].why_closed(is_empty=not index.free[node].replicas)
                for node in index.marked
            },
        }
        self._index = index
        self._state = index.state
        self._makes_room = view is not None
        self._why_of = why_of
        self.placements_max = placements_max
        self._results: dict[JobId, Result] = {}
        self._paused: dict[JobId, tuple[list[int], list[NodeId]]] = {}
        """The replicas that each paused job has left, and the nodes that its others got, unless it is an array."""
        self._taken: list[tuple[NodeId, Free]] = []
        """For each placement, its node and what was free there before."""
        self._instances: dict[NodeId, list[Assignment]] = {}
        self._changed: list[NodeId] = []
        """The node of each placement that was made or undone."""
        self._free_before: dict[NodeId, Free] = {}
        self._free_after: dict[NodeId, Free] | None = None
        """What the plan has left free on the nodes that it changed, once it has been put aside."""
        self.reservations = Reservations(index, ModelRooms(index, self.closed, None if view is None else view.at_utc))
        self.owners = Owners(index, self.reservations)
        self.lending = Lending(index, self._instances, is_open=view is None)
        self.claims = Claims(index, self.closed, self.owners, self.lending, self._put)
        self.choice = NodeChoice(index, self.closed, self.reservations, self.lending, self._changed)
        self.why = Refusals(index, self.choice, self.owners, self.claims, self.reservations)
        view = view or View(index.state.time_utc)
        self.site = Site(
            index, view, self.closed, self.claims, self.reservations, self.owners, self.lending, self._instances, {}
        )
        self.rooms = RoomMaker(self.site, self._room_to_move)

    def __enter__(self) -> Draft:
        """A draft may be entered again, to ask about what it has left."""
        self._index.follow(self._state)
        for node in (*self.closed, *self.reservations.by_node):
            self._index.hide(node)
        if self._free_after is None:
            self.claims.hold_all()
        for node, free in (self._free_after or {}).items():
            self._index.put(node, free)
        return self

    def __exit__(self, *_: object) -> None:
        self._free_after = {node: self._index.free[node] for node in self._free_before}
        for node in {*self.closed, *self.reservations.by_node}:
            self._index.show(node)
        for node, free in self._free_before.items():
            self._index.put(node, free)

    # --- claimed room ---------------------------------------------------------------------------------------------

    def place_claimed(self) -> None:
        """Place the replicas whose claimed room has become free. This precedes every job's turn."""
        for job in self.claims.claimants():
            rooms = self.claims.of(job)
            if rooms and job.id in self._index.queue.jobs and not self._awaits_lending(job):
                self._place_claimant(job, rooms)
        for placed in self.placements:
            self.rooms.note_placement(self._state.jobs[placed.job])
        self._place_woken_instead_of_failing()

    def _place_claimant(self, job: Job, rooms: Sequence[Room]) -> None:
        is_gang = job.spec.nodes is not None
        free_rooms = [room for room in rooms if not room.awaited]
        if not free_rooms and not is_gang:
            return
        claims = self.claims.release(job)
        waiting = self.owners.admitted_on_claims(job, starting_together(job))
        if is_gang:
            # Even without free room, this drops the claims that are not enough to start.
            self._place_gangs_on_claims(job, waiting if free_rooms else [], claims)
        elif job.starts_together:
            self.claims.hold(job, claims)
            is_all_free = len(free_rooms) == len(rooms)
            has_room_for_all = len(waiting) <= len(rooms)
            fits_in_plan = len(self.placements) + len(waiting) <= self.placements_max
            if is_all_free and has_room_for_all and fits_in_plan:
                self.add(job)
        else:
            self._place_on_claims(job, waiting, claims)

    def _place_woken_instead_of_failing(self) -> None:
        failing = [job for job in self.claims.claimants() if yields_between_runs(job)]
        if not failing:
            return
        woken = [job for job in self._index.queue.services.values() if job.scaling.is_waking]
        woken.sort(key=lambda job: (-job.spec.priority, job.submitted_at_utc, job.id))
        for job in woken:
            if self.claims.of(job) or self._placed_of(job):
                continue
            yielding = [each for each in failing if each.spec.priority <= job.spec.priority]
            self._place_instead_of(job, yielding)

    def _place_instead_of(self, job: Job, failing: list[Job]) -> None:
        """Place a woken service in the room of groups that are between two runs, and so have no instance to yield."""
        released = [(each, self.claims.release(each)) for each in failing]
        nodes = {claim.node for _, claims in released for claim in claims}
        first = len(self.placements)
        waiting = self.owners.admitted(job, job.queueing.waiting_replicas(), ())
        own = own_replicas(job, self._state)
        if nodes and waiting and first + len(waiting) <= self.placements_max:
            hidden = [node for node in own if self._index.hide(node)]
            if job.spec.has_groups:
                placed = self._place_gangs(job, waiting, own, [each for _, claims in released for each in claims])
            else:
                placed = self._place(job, waiting, own, hidden)
            self._show(hidden)
            if any(each.node in nodes for each in self.placements[first:]):
                self._results[job.id] = Result.SERVED
                self.rooms.note_placement(job)
            else:  # other free room is given out in the order of the queue
                self._give_back(job, placed)
        for each, claims in released:
            self.claims.hold(each, claims)

    def _place_gangs_on_claims(self, job: Job, admitted: list[int], claims: list[Claim]) -> None:
        """A gang may complete its claims with free room. Otherwise it keeps only claims that are enough to start."""
        first = len(self.placements)
        size = job.at_once
        most = min(len(claims) + size - 1, self.placements_max - first) // size * size
        nodes = [node for node in self._state.nodes if self._has_room_on(job, node)] if most else []
        self._place_gangs(job, admitted[:most], own_replicas(job, self._state), claims, nodes)
        placed = {each.replica: each.node for each in self.placements[first:]}
        self.claims.hold(job, gangs.whole_claims(self._state, job, without_claims(claims, placed.values())))
        if placed:
            self._paused[job.id] = (
                [each for each in job.queueing.waiting_replicas() if each not in placed],
                [*placed.values()],
            )

    def _place_on_claims(self, job: Job, admitted: list[int], claims: list[Claim]) -> None:
        own = own_replicas(job, self._state)
        placed = dict[int, NodeId]()
        for claim in claims:
            left = [index for index in admitted if index not in placed]
            left = [index for index in left if self._host_of(job, index) in (None, claim.node)]
            verdict = self.choice.verdict(job, self._state.nodes[claim.node], own)
            has_room = self._has_room_on(job, claim.node)
            if left and isinstance(verdict, Score) and has_room and len(self.placements) < self.placements_max:
                replica = left[0] if job.tasks else min(left, key=partial(_distance_to, job, claim.node))
                self._take(job, replica, verdict, claim.node, ())
                placed[replica] = claim.node
                own.update([claim.node] if job.tasks is None else [])
        self.claims.hold(job, without_claims(claims, placed.values()))
        waiting = [index for index in job.queueing.waiting_replicas() if index not in placed]
        self._paused[job.id] = waiting, list(placed.values()) if job.tasks is None else []

    def _has_room_on(self, job: Job, node: NodeId) -> bool:
        """Return whether a job with claims can be placed on a node now. Its claims must have been released."""
        if (access := self.choice.access(job, node)) is None:
            return False
        free = self.claims.unreserved(job, node, access[1])
        return self._index.devices(job.spec.requirements, node, free) is not None

    # --- turns ----------------------------------------------------------------------------------------------------

    def reach(self, priority: int) -> None:
        """Prepare for the turns of a priority. Priorities are reached in descending order."""
        self.rooms.restore(priority, self.need_of)
        self.why.forget()

    def begin_lending(self) -> None:
        """Begin the second round (lending.py), in which a preemptible job may have another turn."""
        if self.lending.is_open or not self._state.team_hosts:
            return
        # A claim that this plan has made could not be held again after a turn. The next plan follows at once.
        clearing = {each.need.job.id for each in self.rooms.clearings}
        placed = {(each.job, each.replica): each.node for each in self.placements}
        for job in [as_queued(self._state.jobs[id]) for id in self._results if id not in clearing]:
            if may_borrow(job):
                self._allow_another_turn(job, placed)
        self.lending.is_open = True
        self.claims.hold_deferred()
        self.why.forget()

    def _allow_another_turn(self, job: Job, placed: Mapping[ReplicaKey, NodeId]) -> None:
        """Its replicas for which room is being freed do not borrow, or that would have been for nothing."""
        waiting = job.queueing.waiting_replicas()
        unplaced = [index for index in waiting if (job.id, index) not in placed]
        if not (rest := unplaced[len(self.claims.of(job)) :]):
            return
        taken = [placed[job.id, index] for index in waiting if (job.id, index) in placed] if job.tasks is None else []
        self._paused[job.id] = rest, taken
        del self._results[job.id]
        for index in rest:
            self.refusals.pop((job.id, index), None)

    def _awaits_lending(self, job: Job) -> bool:
        """Return whether ranks that start together have claimed borrowed hosts and others, and so keep both."""
        is_a_set = job.spec.nodes is not None or job.starts_together
        return is_a_set and bool(self.claims.of(job)) and any(each.id == job.id for each, _ in self.claims.deferred)

    def result_of(self, job: Job) -> Result | None:
        return self._results.get(job.id)

    def need_of(self, job: Job) -> Need:
        return need_of(self._state, self.site.view, job, ranks_needed(job), self._own_nodes(job))

    def add(self, job: Job, *, most: int | None = None, is_ahead: bool = False) -> None:
        """Give a job a turn: place as many of its replicas as fit, and make room for the rest.

        Replicas that start together are placed all or nothing. Replicas that are moving go first, individually.
        After about `most` placements the job pauses, and another call continues with it.
        """
        if self.result_of(job) in (Result.SERVED, Result.NOTHING) or self._awaits_lending(job):
            return
        if self._is_losing_a_model(job):
            self._results[job.id] = Result.SERVED  # unlike NOTHING, this says nothing about similar jobs
            return
        if self._awaits_second_node(job):
            job = replace(job, spec=replace(job.spec, spread="node"))
            self.rooms.look_again_at(job.submitted_at_utc + FETCH_SECONDS)
        own = self._own_nodes(job)
        together = starting_together(job)
        waiting, earlier_nodes = (
            self._paused.pop(job.id) if job.id in self._paused else (job.queueing.waiting_replicas(), [])
        )
        own.update(earlier_nodes)
        waiting.sort(key=together.__contains__)
        if job.spec.stateful:
            if self._should_start_at_home(job, waiting):
                self.lending.staying_home.add(job.id)
            waiting.sort(key=partial(self._turn_of_stateful, job, own))

        # The job's own claims are free for its replicas.
        claims = self.claims.release(job)
        progress = self._place_within_limits(job, waiting, together, own, claims, most)
        self._undo_incomplete_set(job, progress)
        if progress.placed:
            self.rooms.note_placement(job)
        if progress.is_refused and self.is_explained(job):
            self._record_refusals(job, progress)
        self._keep_unused(job, claims, self.placements[progress.first_placement :])

        if progress.stop is _Stop.TURN_OVER:
            self._pause(job, progress, earlier_nodes)
            return
        self._results[job.id] = Result.SERVED
        if progress.is_refused and self._makes_room:
            standing = Standing(is_ahead, has_started=job.id in self.rooms.promises.placed)
            self._make_room(job, progress.rest, progress.refused_count, progress.own, standing)
        elif progress.together and progress.stop is not _Stop.NO_ROOM:
            self.together.append(job.id)

    def place_canaries(self) -> None:
        """Give the room that is left to the canaries of the services that were queued with their proven revision."""
        for queued in self._index.queue.services.values():
            job = self._state.jobs[queued.id]
            if job.revision != queued.revision:
                own = self._own_nodes(job)
                own.update(each.node for each in self.placements if each.job == job.id)
                waiting = [index for index in job.queueing.waiting_replicas() if not job.revisions.is_held_back(index)]
                self._place_within_limits(job, waiting, frozenset(), own, [], None)

    def _should_start_at_home(self, job: Job, waiting: list[int]) -> bool:
        """A new stateful replica stays where it starts, so it stops its team's guests although a common GPU is free."""
        home = self.lending.home_of(job)
        if not (home and self._makes_room) or any(self._host_of(job, replica) for replica in waiting):
            return False
        if any(room.node in home for room in self.claims.of(job)):
            return True
        need = self.need_of(job)._replace(only_on=Tenure.OWN)
        return bool(self.rooms.finder(need).instead_of_guests(1))

    def _turn_of_stateful(self, job: Job, own: Mapping[NodeId, int], replica: int) -> int:
        """Order the replicas so that none takes another's host, and none waits behind one whose host is away."""
        if self._host_of(job, replica) is None:
            return 1
        return 0 if self.choice.for_replica(job, replica, own) else 2

    def _host_of(self, job: Job, replica: int) -> NodeId | None:
        return required_node(self._state, job, job.replica(replica)) if job.spec.stateful else None

    def _is_losing_a_model(self, job: Job) -> bool:
        """Return whether a model that the job uses has just been stopped. The job is about to leave the queue."""
        if not job.use_stage:
            return False
        models = filter(None, (self._state.jobs.get(each.job) for each in job.spec.used_models))
        return any(head is None or head.id in self.site.stopped for head in map(first_instance, models))

    def _awaits_second_node(self, job: Job) -> bool:
        """Return whether a new service's replicas would all share one node, only because it got the weights first."""
        spec = job.spec
        is_new = self.site.view.at_utc < job.submitted_at_utc + FETCH_SECONDS
        is_redundant = spec.kind == "service" and (spec.min_replicas if spec.is_autoscaled else job.size) not in (0, 1)
        if not (is_new and is_redundant and spec.spread == "any" and spec.requirements.weights):
            return False
        lacking = [id for id, node in self._state.nodes.items() if not has_weights(node, spec)]
        if len(self._state.nodes) - len(lacking) > 1:
            return False
        return bool(self.choice.ranked(replace(job, spec=without_weights(spec)), {}, lacking))

    def _place_within_limits(
        self,
        job: Job,
        waiting: list[int],
        together: frozenset[int],
        own: Counter[NodeId],
        claims: list[Claim],
        most: int | None,
    ) -> _Progress:
        """Place those of the waiting replicas that their owner's limits admit."""
        first_placement = len(self.placements)
        admitted = self.owners.admitted(job, waiting, together)
        over_limit = [] if admitted is waiting else sorted({*waiting}.difference(admitted))
        if over_limit:
            together = frozenset()  # the limit has left the whole set out
        if admitted and not claims:  # a claim has already settled what it borrows
            self.choice.limits_lenders[job.id] = self.owners.lender(job, len(admitted), starts_now=True)
        placed, stop = self._place_turn(job, admitted, own, claims, most)
        if stop is _Stop.DONE and over_limit and placed == len(admitted):
            stop = _Stop.OVER_LIMIT
        return _Progress(
            admitted=admitted,
            over_limit=over_limit,
            together=together,
            own=own,
            first_placement=first_placement,
            placed=placed,
            stop=stop,
        )

    def _undo_incomplete_set(self, job: Job, progress: _Progress) -> None:
        """Give back the placements of replicas that start together, if one of them has found no room."""
        if progress.stop is not _Stop.NO_ROOM:
            return
        progress.given_back = len(progress.together.intersection(progress.admitted[: progress.placed]))
        if progress.given_back:
            self._give_back(job, progress.given_back)
            progress.placed -= progress.given_back
            progress.own = own_replicas(job, self._state)
            progress.own.update(moving.node for moving in self.placements[progress.first_placement :])

    def _record_refusals(self, job: Job, progress: _Progress) -> None:
        if progress.stop is _Stop.NO_ROOM:
            refusals = self.why.by_nodes(job, progress.own, progress.given_back)
        else:
            refusals = self.why.by_limits(job)
        self.refusals |= {(job.id, replica): refusals for replica in progress.rest}

    def _pause(self, job: Job, progress: _Progress, earlier_nodes: list[NodeId]) -> None:
        """Keep what the job's next turn needs: its remaining replicas, and the nodes that this plan has given it."""
        self._results[job.id] = Result.PAUSED
        # An array's tasks need not avoid each other's nodes.
        taken = [each.node for each in self.placements[progress.first_placement :]] if job.tasks is None else []
        self._paused[job.id] = progress.rest, earlier_nodes + taken

    def _place_turn(
        self, job: Job, replicas: list[int], own: Counter[NodeId], claims: list[Claim], most: int | None
    ) -> tuple[int, _Stop]:
        """Place the first of these replicas, and return how many and why no more. Updates `own`."""
        in_plan = replicas[: max(0, self.placements_max - len(self.placements))]
        if job.spec.nodes is not None:
            whole_gangs = in_plan[: len(in_plan) // job.at_once * job.at_once]
            placed = self._place_gangs(job, whole_gangs, own, claims)
            return placed, _Stop.NO_ROOM if placed < len(whole_gangs) else _Stop.DONE
        in_turn = in_plan if most is None or job.starts_together else in_plan[: _turn_length(most, own.total())]
        # Its own nodes are tried last, if at all.
        hidden = [node for node in own if self._index.hide(node)] if in_turn else []
        placed = self._place(job, in_turn, own, hidden)
        self._show(hidden)
        if placed < len(in_turn):
            return placed, _Stop.NO_ROOM
        return placed, _Stop.TURN_OVER if len(in_turn) < len(in_plan) else _Stop.DONE

    def _keep_unused(self, job: Job, claims: list[Claim], placements: Iterable[Placed]) -> None:
        if claims:
            unused = without_claims(claims, (each.node for each in placements))
            unused = unused[max(0, len(unused) - job.queueing.claims_max + self._placed_of(job)) :]
            self.claims.hold(job, gangs.whole_claims(self._state, job, unused) if job.spec.nodes else unused)

    def _make_room(
        self, job: Job, replicas: list[int], count: int, own: Collection[NodeId], standing: Standing
    ) -> None:
        """Make room for `count` of these replicas, less those that have a claim."""
        claimed = len(self.claims.of(job))
        count -= claimed
        need = need_of(self._state, self.site.view, job, ranks_needed(job), own)
        if self.lending.is_open:
            is_served = count >= need.ranks and self.rooms.make_room_as_guest(need, count)
        elif count > 0:
            is_served = self.rooms.make_room(need._replace(ranks=min(need.ranks, count)), count, standing)
        else:
            is_served = self.rooms.hasten(need)
        if is_served:
            self.why.forget()
        elif not claimed and not standing.has_started:
            self._results[job.id] = Result.NOTHING
        if self.is_explained(job):
            refusals = self.why.by_claims(job)
            self.refusals |= {(job.id, index): (each,) for index, each in zip(replicas, refusals, strict=False)}

    def could_start(self, job: Job, size: Size) -> bool:
        """Return whether a job like this one, of this size and without a time limit, could be placed now."""
        like = _resized(job, size)
        if self.owners.room(like, like.at_once) < like.at_once:
            return False
        if like.spec.nodes is None:
            return bool(self.choice.best(like, {}))
        return len(self.choice.ranked(like, {}, self._state.nodes)) >= like.spec.nodes

    def could_borrow(self, job: Job, size: Size) -> bool:
        """Return whether anything is reserved and idle that a job like this one, of this size, could use."""
        reservations = self.reservations.by_job.values()
        if any(each.job.owner == job.owner for each in reservations) and self.owners.has_limits(job.owner):
            return True
        nodes = [node for node in self.reservations.by_node if self._index.idle_milli[node] >= _gpus_milli(job)]
        needs = _resized(job, size).spec.requirements if nodes else job.spec.requirements
        return any(self._index.offer(needs, node) for node in nodes)

    def _room_to_move(self, job: Job, excluded: Collection[NodeId]) -> Room | None:
        own = own_replicas(job, self._state)
        own.update(room.node for room in self.claims.of(job) if job.tasks is None)
        excluded = {*excluded, *(() if job.spec.shares_nodes else own)}
        with_room = (node for node, milli in self._index.idle_milli.items() if milli >= _gpus_milli(job))
        for _, node in self.choice.ranked(job, own, (node for node in with_room if node not in excluded)):
            access = self.choice.access(job, node)
            if access is not None and not access[0].is_loan:
                found = fit(job.spec.requirements, self._state.nodes[node], access[1])
                assert isinstance(found, Choice)
                return Room(node, found.devices, ())
        return None

    # --- placements -----------------------------------------------------------------------------------------------

    def _place(self, job: Job, replicas: list[int], own: Counter[NodeId], hidden: list[NodeId]) -> int:
        """Place replicas until one does not fit, and return how many were placed. Updates `own` and `hidden`."""
        placed = 0
        for replica in replicas:
            if not (found := self.choice.for_replica(job, replica, own)):
                break
            node = found[0][1]
            self._take(job, replica, found[0][0], node, found[1:])
            placed += 1
            if job.tasks is None:
                own[node] += 1
                hidden += [node] if self._index.hide(node) else []
        if placed < len(replicas) and job.spec.spread == "any" and job.tasks is None:
            unbound = takewhile(lambda replica: self._host_of(job, replica) is None, replicas[placed:])
            placed += self._place_beside(job, list(unbound), own)
        return placed

    def _place_gangs(
        self,
        job: Job,
        replicas: list[int],
        own: Counter[NodeId],
        claims: Sequence[Claim],
        nodes: Collection[NodeId] | None = None,
    ) -> int:
        """Place whole gangs until one does not fit, and return how many replicas were placed. Updates `own`."""
        size = job.at_once
        for first in range(0, len(replicas), size):
            ranks = [job.replica(index) for index in replicas[first : first + size]]
            chosen, places = self.choice.for_gang(
                job, ranks, own, claims, self._state.nodes if nodes is None else nodes
            )
            if not chosen:
                return first
            scores = {node: score for score, node in places}
            others = [place for place in places if place[1] not in chosen][:NEXT_BEST]
            for rank, node in zip(ranks, chosen, strict=True):
                self._take(job, rank.index, scores[node], node, others)
                own[node] += 1
        return len(replicas)

    def _place_beside(self, job: Job, waiting: list[int], own: Mapping[NodeId, int]) -> int:
        """Place replicas on nodes that already have one of the same job (spread=any). Return how many were placed."""
        needs = job.spec.requirements
        places: list[tuple[Score, str, NodeId, int]] = []

        def offer(node: NodeId, there: int) -> None:
            answer = self._index.answer(needs, node)
            if isinstance(answer, Score) and self.choice.access(job, node) is not None:
                heappush(places, (answer._replace(own_replicas=there), self._state.nodes[node].name, node, there))

        for node, there in own.items():
            if node not in self.closed and self.choice.may_use(job, node):
                offer(node, there)
        for number, replica in enumerate(waiting):
            if not places:
                return number
            score, _, node, there = heappop(places)
            # A heap's NEXT_BEST smallest items are among its first 2^NEXT_BEST.
            others = [(place[0], place[2]) for place in nsmallest(NEXT_BEST, places[: 2**NEXT_BEST])]
            self._take(job, replica, score, node, others)
            offer(node, there + 1)
        return len(waiting)

    def _take(self, job: Job, replica: int, score: Score, node: NodeId, others: Sequence[tuple[Score, NodeId]]) -> None:
        access = self.choice.access(job, node)
        assert access is not None, f"{node} is reserved"
        free = access[1]
        unreserved = self.claims.unreserved(job, node, free) if job.claims else free
        if unreserved is not free and self._index.devices(job.spec.requirements, node, unreserved):
            free = unreserved
        found = fit(job.spec.requirements, self._state.nodes[node], free)
        assert isinstance(found, Choice), f"the index says that {job.id} fits {node}, but it does not"
        lender = access[0].lender or lender_of(self._state, job, node)
        placed = Placed(
            job=job.id,
            revision=job.revision,
            replica=replica,
            attempt=job.next_attempt(job.replica(replica)),
            node=node,
            devices=found.devices,
            score=score,
            next_best=tuple((other, found.loss_milli) for found, other in others),
            borrowed_from=lender or self.owners.lender(job, 1, starts_now=True),
            closing=closing_of(self._state, job),
        )
        if job.save_seconds_max:
            seconds = self.reservations.save_seconds(job, node, access[0], placed.borrowed_from)
            placed = replace(placed, planned_save_seconds=seconds)
        instance = replace(
            job.assignment_on(node, found.devices),
            replica=ReplicaId(job.id, replica),
            attempt=placed.attempt,
            placed_at_utc=self.site.view.at_utc,
            borrowed_from=placed.borrowed_from,
            planned_save_seconds=placed.planned_save_seconds,
        )
        self._instances.setdefault(node, []).append(as_placed(self._state, job, instance))
        displaced = self.reservations.model_rooms.displaced(job, node, self._instances)
        self.placements.append(replace(placed, displaces=displaced))
        self.owners.take(job, 1)
        self._taken.append((node, self._index.free[node]))
        self._put(node, self._index.free[node].without(instance))

    def _give_back(self, job: Job, number: int) -> None:
        """Undo the last `number` placements, which are the job's."""
        self.owners.take(job, -number)
        for _ in range(number):
            self._instances[self.placements.pop().node].pop()
            self._put(*self._taken.pop())

    def _put(self, node: NodeId, free: Free) -> None:
        self._free_before.setdefault(node, self._index.free[node])
        self._changed.append(node)
        self._index.put(node, free)
        self.why.forget()

    def _show(self, hidden: list[NodeId]) -> None:
        """Show the nodes that were hidden for one job again."""
        while hidden:
            self._index.show(hidden.pop())

    def _own_nodes(self, job: Job) -> Counter[NodeId]:
        own = own_replicas(job, self._state)
        own.update(node for node in job.queueing.refusing_nodes if node in self._state.nodes)
        return own

    def _placed_of(self, job: Job) -> int:
        return sum(each.job == job.id for each in self.placements)

    # --- explanations ---------------------------------------------------------------------------------------------

    def is_explained(self, job: Job) -> bool:
        return self._why_of is None or job.id in self._why_of

    def refusals_of_skipped(self, job: Job) -> tuple[Refusal, ...]:
        """Return each node's refusal of a job that has had no turn, because a job like it had got nothing."""
        ranks = ranks_needed(job)
        if self.owners.room(job, ranks) < ranks:
            return self.why.by_limits(job)
        return self.why.by_nodes(job, self._own_nodes(job), 0)

    def verdicts(self, job: Job) -> dict[NodeId, Score | Refusal]:
        """Return each node's verdict, sorted by name and including this draft's placements."""
        there = {node: free.replicas.get(job.id, ()) for node, free in self._index.free.items()}
        own = Counter({node: len(indexes) for node, indexes in there.items() if indexes and job.tasks is None})
        return {node.id: self.choice.verdict(job, node, own) for node in self.choice.by_name}

    def verdict_without(self, job: Job, assignment: Assignment, own: Counter[NodeId]) -> Score | Refusal:
        """Return the verdict of the assignment's node, as if the assignment were released. `own` still counts it."""
        node = self._state.nodes[assignment.node]
        free = self._index.free[node.id]
        self._index.put(node.id, free.given_back(assignment))
        try:
            instances = job.replica(assignment.replica.index).instances
            released = Counter(each.node for each in instances if each.node == node.id and not each.leaving)
            return self.choice.verdict(job, node, own - released)
        finally:
            self._index.put(node.id, free)


def _turn_length(most: int, instances: int) -> int:
    """Round a turn up by at most a sixteenth of the job's instances, because every turn hides all their nodes."""
    step = 1 << max(0, (instances + most).bit_length() - 5) if instances else 1
    return most + -(instances + most) % step


def _distance_to(job: Job, node: NodeId, index: int) -> int:
    """Rank the replica first that was stopped on the node, and then one that moves for another job."""
    replica = job.replicas[index]
    if replica.assignment is None:
        return 0 if replica.last_node == node else 2
    return 1 if replica.assignment.makes_room_for else 3


def _resized(job: Job, size: Size) -> Job:
    requirements = replace(job.spec.requirements, **dict(zip(SIZES, size, strict=True)))
    return replace(job, spec=replace(job.spec, requirements=requirements, timeout_seconds=None))


def _gpus_milli(job: Job) -> int:
    return job.spec.requirements.gpus_milli
