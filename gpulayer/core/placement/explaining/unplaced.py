"""Say why a replica that a plan does not place has to wait: one refusal for each node."""

from collections.abc import Hashable, Mapping
from functools import partial

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import detailed, restriction_of
from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.owners import Owners
from gpulayer.core.placement.explaining.refusal import NotAllAtOnce, OwnedByTeam, Preempting, Refusal, is_permanent
from gpulayer.core.placement.fitting import gangs
from gpulayer.core.placement.fitting.choosing import NodeChoice
from gpulayer.core.placement.fitting.fit import idle_milli_of, without_weights
from gpulayer.core.placement.fitting.score import Score
from gpulayer.core.placement.room.claims import Claims, Room
from gpulayer.core.placement.room.needs import ranks_needed
from gpulayer.core.placement.room.reservations import Reservations
from gpulayer.model.ids import NodeId
from gpulayer.model.reasons.queue import PREEMPTED
from gpulayer.model.scheduling.pool import leaves_room_for_models
from gpulayer.model.state.cluster import Job


class Refusals:
    def __init__(
        self, index: Index, choice: NodeChoice, owners: Owners, claims: Claims, reservations: Reservations
    ) -> None:
        self._index = index
        self._choice = choice
        self._owners = owners
        self._claims = claims
        self._reservations = reservations
        self._known: dict[Hashable, tuple[Refusal, ...]] = {}

    def forget(self) -> None:
        """Drop the cached refusals, after a placement or a reservation."""
        self._known = {}

    def by_nodes(self, job: Job, own: Mapping[NodeId, int], given_back: int) -> tuple[Refusal, ...]:
        """`given_back` counts the placements that were undone because the rest did not fit."""
        spec = job.spec
        # Ordinary jobs with the same requirements get the same refusals, and a queue may have thousands of them.
        is_ordinary = not own and not given_back and self._is_ordinary(job)
        key = self._index.general(spec.requirements), spec.priority, leaves_room_for_models(job)
        if is_ordinary and key in self._known:
            return self._known[key]
        verdicts = [(node, self._choice.verdict(job, node, own)) for node in self._choice.by_name]
        fitting = [node.id for node, found in verdicts if isinstance(found, Score)]
        if spec.nodes is not None:
            given_back = max(map(len, gangs.domains(self._index.state, spec, fitting)), default=0)
        not_all = partial(
            NotAllAtOnce, needed=ranks_needed(job), found=given_back or len(fitting), same=spec.same or ""
        )
        refusals: list[Refusal] = []
        for node, found in verdicts:
            if not isinstance(found, Score):
                refusals.append(detailed(found, spec, node))
            elif given_back or job.starts_together:  # one replica fits here, but it cannot start alone
                refusals.append(not_all(node=node.name))
        if is_ordinary and not fitting:
            self._known[key] = tuple(refusals)
            return self._known[key]
        return self._with_idle_gpus(job, own, refusals)

    def _with_idle_gpus(self, job: Job, own: Mapping[NodeId, int], refusals: list[Refusal]) -> tuple[Refusal, ...]:
        """Mark the teams' hosts on which the job would start at once if it were preemptible."""
        index = self._index
        if not any(isinstance(each, OwnedByTeam) and each.may_borrow for each in refusals):
            return tuple(refusals)
        guest = replace(job, spec=replace(without_weights(job.spec), preemptible=True))
        nodes = self._choice.by_name
        fitting = [node.id for node in nodes if isinstance(self._choice.verdict_in_any_round(guest, node, own), Score)]
        idle: dict[str, int] = {}
        for domain in gangs.domains(index.state, job.spec, fitting):
            for node in (index.state.nodes[id] for id in domain if len(domain) >= ranks_needed(job)):
                idle_milli = sum(idle_milli_of(node, index.free[node.id]).values())
                idle[node.name] = idle_milli if job.spec.requirements.gpus_milli else 0
        return tuple(
            replace(each, idle_milli=idle.get(each.node)) if isinstance(each, OwnedByTeam) else each
            for each in refusals
        )

    def _is_ordinary(self, job: Job) -> bool:
        """Return whether the job is no gang, holds no room, and may use every node."""
        holds_room = job.claims or job.id in self._reservations.by_job
        return not (holds_room or job.spec.nodes or restriction_of(self._index.state, job.spec, job.owner))

    def by_limits(self, job: Job) -> tuple[Refusal, ...]:
        """Refuse a job that is above its owner's limits. A permanent refusal has precedence."""
        over = self._owners.refusal(job, ranks_needed(job))
        restriction = restriction_of(self._index.state, job.spec, job.owner)
        key = self._index.general(job.spec.requirements), restriction, job.spec.same, over
        if key not in self._known:
            verdicts = ((node, self._choice.verdict(job, node, {})) for node in self._choice.by_name)
            self._known[key] = tuple(
                found if not isinstance(found, Score) and is_permanent(found) else replace(over, node=node.name)
                for node, found in verdicts
            )
        return self._known[key]

    def by_claims(self, job: Job) -> list[Preempting]:
        """Say what each replica with a claim waits for, unless that is only its predecessor or work that has ended."""
        rooms = self._claims.of(job)
        jobs = self._index.state.jobs
        others = (instance for room in rooms for instance in room.awaited if instance.replica.job != job.id)
        is_made = any(
            job.claims or each.withdrawn is None or each.withdrawn.code == PREEMPTED.code
            for each in others
            if each.withdrawn or jobs[each.replica.job].replica(each.replica.index).outcome is None
        )
        return [self._preempting(job, room) for room in rooms] if is_made else []

    def _preempting(self, job: Job, room: Room) -> Preempting:
        state = self._index.state
        node = state.nodes[room.node].name
        names = tuple(
            f"{state.jobs[each.replica.job].name}.{each.replica.index}"
            for each in sorted(room.awaited, key=lambda each: each.id)
        )
        if any(each.makes_room_for == job.id for each in room.awaited):
            return Preempting(node=node, stopping=names, how="move")
        has_yielded = any(each.has_yielded for each in room.awaited)
        return Preempting(node=node, stopping=names, how="yield" if has_yielded else "stop")
