"""Turn a plan into the command that commits it."""

from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.fitting.score import written
from gpulayer.core.placement.plan import RULES, Plan
from gpulayer.core.placement.room.making_room import Clearing
from gpulayer.core.placement.room.needs import Urgency
from gpulayer.core.placement.room.places import is_borrower
from gpulayer.core.placement.room.releases import Release
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.scheduling.pool import is_settled, may_preempt
from gpulayer.model.state.stored_job import Claim

# A plan that has read more of the view records only what concerns its stops, and other nodes do not check it.
RECORDED_MAX = 64


def as_command(made: Plan, now_utc: float = 0.0) -> cmd.CommitPlan:
    """Return the CommitPlan for a plan, without what other nodes need to repeat it."""
    plain = [each for each in made.clearings if _is_plain(each)]
    return cmd.CommitPlan(
        based_on=made.based_on,
        placements=tuple(
            cmd.Placement(
                job=placed.job,
                revision=placed.revision,
                replica=placed.replica,
                attempt=placed.attempt,
                node=placed.node,
                devices=placed.devices,
                weighed=written(placed.score, placed.next_best),
                borrowed_from=placed.borrowed_from,
                displaces=placed.displaces,
                closing=placed.closing,
                planned_save_seconds=placed.planned_save_seconds,
            )
            for placed in made.placements
        ),
        together=made.together,
        preemptions=tuple(
            cmd.Preemption(victim=victim, job=each.need.job.id) for each in plain for victim in _victims(each)
        ),
        claims=tuple(cmd.Claimed(job=each.need.job.id, claim=claim) for each in plain for claim in _claims(each)),
        clearings=tuple(_as_clear(each, made, now_utc) for each in made.clearings if not _is_plain(each)),
        lapsed=tuple(cmd.Claimed(job=job, claim=claim) for job, claim in made.lapsed_claims),
        reservations=tuple(
            cmd.Reserve(job=each.job, reservation=each.reservation, in_the_way=each.in_the_way)
            for each in made.reservations
        ),
    )


def changes_something(command: cmd.CommitPlan) -> bool:
    return bool(
        command.placements or command.preemptions or command.clearings or command.reservations or command.lapsed
    )


def checkable(
    command: cmd.CommitPlan,
    made: Plan,
    view: View,
    closed_nodes: Mapping[NodeId, str],
    digest: str,
) -> cmd.CommitPlan:
    """Add the plan's inputs. Without a digest, other nodes do not check it."""
    command = replace(command, closed=_closed(closed_nodes), rules=RULES)
    recorded = view.recorded()
    if len(recorded.offers) + len(recorded.demands) + len(recorded.late_starts) <= RECORDED_MAX:
        return replace(command, inputs=digest, view=recorded)
    concerned = {job for victim, need in made.preemptions.items() for job in (victim.replica.job, need)}
    return replace(command, view=view.recorded(only=concerned))


def _is_plain(clearing: Clearing) -> bool:
    """Return whether the state alone justifies every stop, so that each is a Preemption."""
    need = clearing.need

    def is_plain(release: Release) -> bool:
        first = release.instances[0]
        if release.how == "yields":
            return release.is_spare and is_settled(release.job.replica(first.replica.index))
        return release.how == "preempted" and (release.is_guest or may_preempt(need.job, release.job, first))

    has_demand = need.urgency in (Urgency.REQUESTS, Urgency.FIRST_START)
    return bool(clearing.places) and not has_demand and all(map(is_plain, clearing.releases))


def _as_clear(clearing: Clearing, made: Plan, now_utc: float) -> cmd.Clear:
    job = clearing.need.job
    placed = sum(each.job == job.id for each in made.placements)
    return cmd.Clear(
        job=job.id,
        cause=_cause(clearing),
        victims=_victims(clearing),
        moves=tuple(
            cmd.Move(attempt=instance.id, to=Claim(node=to.node, devices=to.devices)) for instance, to in clearing.moves
        ),
        claims=_claims(clearing),
        known=() if placed >= len(job.claims) else job.claims,
        waited_seconds=max(0.0, now_utc - clearing.need.since_utc),
    )


def _cause(clearing: Clearing) -> cmd.Cause:
    job = clearing.need.job
    urgency = clearing.need.urgency
    if all(is_borrower(release, job.id) for release in clearing.releases):
        return "lender"
    if urgency is Urgency.REQUESTS:
        yields = (each for each in clearing.releases if each.how != "preempted")
        has_busy_victim = any(each.stop_seconds > each.job.spec.stop_seconds for each in yields)
        return "max_wait" if has_busy_victim else "requests"
    if urgency is Urgency.FIRST_START:
        return "first_start"
    if all(release.job.spec.priority < job.spec.priority for release in clearing.releases):
        return "priority"
    return "replacement" if urgency is Urgency.REPLACEMENT else "waited"


def _victims(clearing: Clearing) -> tuple[AttemptId, ...]:
    """A replica that yields is named by the ranks of its own instance. Its replacement, if any, goes with them."""
    return tuple(
        instance.id
        for release in clearing.releases
        for instance in release.instances
        if release.how == "preempted" or (release.how == "yields" and instance.attempt == release.id.attempt)
    )


def _claims(clearing: Clearing) -> tuple[Claim, ...]:
    return tuple(spot.as_claim() for place in clearing.places for spot in place.spots)


def _closed(closed_nodes: Mapping[NodeId, str]) -> tuple[cmd.Closed, ...]:
    nodes: dict[str, list[NodeId]] = {}
    for node, why in sorted(closed_nodes.items()):
        if why:
            nodes.setdefault(why, []).append(node)
    return tuple(cmd.Closed(why=why, nodes=tuple(each)) for why, each in sorted(nodes.items()))
