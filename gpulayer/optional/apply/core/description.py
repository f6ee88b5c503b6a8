"""Compute the commands that make a cluster match a description, by trying them on its state. Pure.

Nothing is validated twice: a description is valid if `apply` accepts each of its commands.

A *description* is the content of the files given to `gpulayer apply`: services, schedules, routes, limits and so on.
optional/apply/api/operations.py turns it into `Wanted` objects, calls `changes`, and commits the commands of each
`Change`. A *route* is a model name that the gateway forwards to its *targets*, which are services, URLs or other
routes.

For example, the files have a new service llm, and a route chat that targets it. `changes` tries SubmitJob on the state,
and then SetRoute on the resulting *trial state*. An object that already matches yields no change.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import Any, Literal, NamedTuple, TypeAlias, assert_never, cast

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.core.cluster.gateway.model_routes import names_in, redirected_by
from gpulayer.core.cluster.gateway.route_bindings import bound
from gpulayer.core.cluster.trials import tried_on
from gpulayer.model.access.closed_services import must_rebind
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.jobs.services.safeguards import MIN_HEALTHY_SECONDS, Safeguards
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.scheduling.autoscaling import within_range
from gpulayer.model.scheduling.guests import hosts_of
from gpulayer.model.scheduling.owner_limits import EVERYONE, LIMITS
from gpulayer.model.scheduling.policy import ClusterPolicy
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.notification import Destination

Kind: TypeAlias = Literal["policy", "limits", "quotas", "teams", "notifications", "services", "schedules", "routes"]
Value: TypeAlias = (
    ClusterPolicy | Mapping[str, float] | int | cmd.SetTeam | Destination | JobSpec | Schedule | ModelRoute
)

_OF_ONE_RUN = ("secret_pins", "after", "after_any", "inputs")


class Wanted(NamedTuple):
    """One object, as it should be."""

    kind: Kind
    label: str
    id: str
    """As in `SetMember`. A service that does not exist has the id that it will get."""
    value: Value | None
    """None removes it."""
    owner: str = ""
    declaration: str = ""
    next_utc: float = 0.0
    """The first time of a schedule that is new, is resumed, or has new times."""
    is_paused: bool | None = None
    """Whether a schedule is paused, or a service is scaled to 0. None leaves that as it is."""
    names_owner: bool = False
    """Its table says whose it is, so its owner says nothing about who has applied it."""
    plan_request: str = ""
    """For a model: as `PlannedModel.request`."""
    is_replaced: bool = False
    """For the removal of a service: others may take its model names at once (optional/apply/core/handovers.py)."""
    min_healthy_seconds: float | None = None
    safeguards: Safeguards | None = None
    """For the update of a service."""

    @property
    def path(self) -> str:
        return f"{self.kind}.{self.label}" if self.label else self.kind


class Change(NamedTuple):
    wanted: Wanted
    before: Value | None
    after: Value | None
    commands: Sequence[cmd.Command]
    restarts: int
    """How many of a service's replicas it stops or replaces."""
    state: ClusterState
    """The trial state after it."""
    redirected: Sequence[str] = ()
    """For a new route: the routes that have a target of its name."""
    pauses: bool | None = None
    """Whether it pauses or resumes the object, if it does either."""


def value_of(state: ClusterState, kind: Kind, id: str) -> Value | None:
    """Return an object without what changes as it runs, or None if it does not exist."""
    match kind:
        case "policy":
            limits = {owner: each for owner, each in state.policy.limits.items() if owner == EVERYONE}
            return None if (policy := replace(state.policy, limits=limits)) == ClusterPolicy() else policy
        case "limits":
            return state.policy.limits.get(id)
        case "quotas":
            return state.quotas.get(id)
        case "teams":
            if id not in state.teams:
                return None
            return cmd.SetTeam(
                name=id, members=tuple(sorted(state.teams[id].members)), nodes=tuple(hosts_of(state, id))
            )
        case "notifications":
            return state.destinations.get(id)
        case "services":
            job = state.jobs.get(JobId(id))
            if job is None or job.stopping is not None:
                return None
            replicas = 1 if job.spec.is_autoscaled else job.spec.replicas
            plain: dict[str, Any] = {"replicas": replicas, "image_pin": None, **dict.fromkeys(_OF_ONE_RUN, ())}
            # `replace` validates every option again, and most services have none of these.
            is_plain = all(getattr(job.spec, name) == value for name, value in plain.items())
            return job.spec if is_plain else replace(job.spec, **plain)
        case "schedules":
            found = state.schedules.get(id)
            return found and replace(found, next_utc=0.0, is_paused=False, served=(), last_job=None, problem="")
        case "routes":
            route = state.routes.get(id)
            return route and replace(route, owners=None, bindings=())
        case _:
            assert_never(kind)


def is_paused(state: ClusterState, kind: Kind, id: str) -> bool:
    """Return whether a person has paused a schedule, or has scaled a service to 0."""
    if kind == "schedules":
        return id in state.schedules and state.schedules[id].is_paused
    return kind == "services" and JobId(id) in state.jobs and state.jobs[JobId(id)].is_parked


def changes(
    state: ClusterState, wanted: Sequence[Wanted], planned: Callable[[ClusterState], ClusterState] = lambda state: state
) -> Iterator[Change | None]:
    """Yield the changes in an order that works, and None after other work, so that the caller can pause.

    An object that is refused is tried again after the others: a route may need a later one, and a model's name may be
    free only after a removal. Raises the refusal, with the object's path as its `field`, if that does not help.

    An owner's queue may have room only once the earlier services are placed. `planned` returns a state in which they
    are, or its argument if nothing more can be placed.

    The routes must be in the order of `with_inner_routes_first`.
    """
    while wanted:
        refused: list[tuple[Wanted, Rejected]] = []
        delayed: dict[str, Rejected] = {}  # by the names that the refused objects will have
        for each in wanted:
            before = value_of(state, each.kind, each.id)
            pauses = _pause_change(state, each)
            if before == each.value and pauses is None:
                yield None
                continue
            commands, tried = _attempt(state, each, delayed)
            if isinstance(tried, Rejected):
                refused.append((each, tried))
                delayed |= dict.fromkeys(_names_of(each.value), tried)
                yield None
            elif (after := value_of(tried, each.kind, each.id)) == before and pauses is None:
                yield None  # such as a default that its owner's limits lower
            else:
                redirected = redirected_by(state, each.id) if each.kind == "routes" else ()
                yield Change(each, before, after, commands, _restarts(state, tried, each), tried, redirected, pauses)
                state = tried
        is_stuck = len(refused) == len(wanted)
        if is_stuck and (freeing := _freeing_names(state, wanted)) is not None:
            yield freeing
            state = freeing.state
        elif is_stuck:
            if (placed := planned(state)) is state:
                first, rejection = refused[0]
                error = error_of(rejection)
                error.field = f"{first.path}.{error.field}" if error.field else first.path
                raise error
            state = placed
        wanted = [each for each, _ in refused]


def _freeing_names(state: ClusterState, refused: Sequence[Wanted]) -> Change | None:
    """Return a change that takes from one service the model names that it is to lose, as when two swap theirs."""
    specs = {each.id: each.value for each in refused if isinstance(each.value, JobSpec)}
    wanted_names = {name for spec in specs.values() for name in spec.models}
    for each in (each for each in refused if each.id in specs):
        if not isinstance(before := value_of(state, each.kind, each.id), JobSpec):
            continue
        kept = tuple(name for name in before.models if name not in wanted_names or name in specs[each.id].models)
        if kept == before.models:
            continue
        # The options of the gateway are valid only for a service that is exposed.
        step = each._replace(value=replace(before, models=kept, expose=before.expose or not kept), is_paused=None)
        commands, tried = _attempt(state, step, {})
        if not isinstance(tried, Rejected):
            return Change(step, before, value_of(tried, each.kind, each.id), commands, 0, tried)
    return None


def _pause_change(state: ClusterState, wanted: Wanted) -> bool | None:
    if wanted.is_paused is None or wanted.is_paused == is_paused(state, wanted.kind, wanted.id):
        return None
    return wanted.is_paused


def with_inner_routes_first(wanted: Sequence[Wanted]) -> Sequence[Wanted]:
    """Order the routes so that a target is not bound to a stranger's namesake of a route that comes later."""
    routes = {each.id: each for each in wanted if isinstance(each.value, ModelRoute)}
    needs = {
        name: [target for target in names_in(cast(ModelRoute, each.value)) if target in routes and target != name]
        for name, each in routes.items()
    }
    with suppress(CycleError):  # SetRoute refuses the cycle
        ordered = iter(list(TopologicalSorter(needs).static_order()))
        return [routes[next(ordered)] if isinstance(each.value, ModelRoute) else each for each in wanted]
    return wanted


def _names_of(value: Value | None) -> tuple[str, ...]:
    """Return the names by which a route can lead to an object."""
    if isinstance(value, JobSpec):
        return value.name, *value.models
    return (value.name,) if isinstance(value, ModelRoute) else ()


def _attempt(
    state: ClusterState, wanted: Wanted, delayed: Mapping[str, Rejected]
) -> tuple[list[cmd.Command], ClusterState | Rejected]:
    """Return the commands for one object, and their result. A route waits for the objects that it names."""
    if isinstance(wanted.value, ModelRoute):
        awaited = [delayed[target] for target in names_in(wanted.value) if target in delayed]
        route = awaited[0] if awaited else bound(state, wanted.value)
        if isinstance(route, Rejected):
            return [], route
        wanted = wanted._replace(value=route)
    is_same = value_of(state, wanted.kind, wanted.id) == wanted.value
    commands = [*(() if is_same else _commands(state, wanted)), *_pause_commands(state, wanted)]
    if wanted.kind == "services" and len(commands) > 1:
        commands = [merged(commands)]  # or a plan would place the replicas of a service that is to be paused
    return commands, tried_on(state, commands)


def merged(commands: Sequence[cmd.Command]) -> cmd.ChangeServices:
    """Return one command with the effect of several that concern services and routes."""
    replaced = list[JobId]()
    steps = list[Any]()
    for command in commands:
        if isinstance(command, cmd.ChangeServices):
            replaced += command.replaced
            steps += command.commands
        else:
            steps.append(command)
    return cmd.ChangeServices(replaced=tuple(replaced), commands=tuple(steps))


def _pause_commands(state: ClusterState, wanted: Wanted) -> list[cmd.Command]:
    pauses = _pause_change(state, wanted)
    if pauses is None:
        return []
    if not isinstance(wanted.value, JobSpec):
        return [cmd.TimeSchedule(key=wanted.id, next_utc=wanted.next_utc, is_paused=pauses)]
    if pauses:
        return [cmd.ParkJob(job=JobId(wanted.id))]
    spec = wanted.value
    return [cmd.ScaleJob(job=JobId(wanted.id), replicas=within_range(spec, 1) if spec.is_autoscaled else spec.replicas)]


def _commands(state: ClusterState, wanted: Wanted) -> list[cmd.Command]:
    id = wanted.id
    value = wanted.value
    match wanted.kind, value:
        case "policy", _:
            policy = value if isinstance(value, ClusterPolicy) else ClusterPolicy()
            change = cmd.SetPolicy(
                half_life_seconds=policy.half_life_seconds, idle_timeout_seconds=policy.idle_timeout_seconds
            )
            commands: list[cmd.Command] = [change, _limits(state, EVERYONE, policy.limits.get(EVERYONE, {}))]
            # Removing the table lifts no memory limit, and ends no retention period.
            if value is not None and policy.retention_seconds != state.policy.retention_seconds:
                commands.insert(0, cmd.SetRetention(seconds=policy.retention_seconds))
            if value is not None and policy.limits_memory != state.policy.limits_memory:
                commands.append(cmd.SetLimitMemory(is_on=policy.limits_memory))
            return commands
        case "limits", _:
            return [_limits(state, id, value if isinstance(value, Mapping) else {})]
        case "quotas", int() | None:
            return [cmd.SetQuota(owner=id, gpus_milli=value)]
        case _, cmd.SetTeam():
            return [value]
        case "teams", None:
            return [cmd.RemoveTeam(name=id)]
        case _, Destination():
            return [cmd.SetDestination(destination=value)]
        case "notifications", None:
            return [cmd.RemoveDestination(name=id)]
        case _, JobSpec() if (job := state.jobs.get(JobId(id))) is not None:
            spec = replace(value, after=job.spec.after, after_any=job.spec.after_any, inputs=job.spec.inputs)
            healthy = wanted.min_healthy_seconds
            update = cmd.UpdateJob(
                job=job.id,
                spec=spec,
                revision=job.revision,
                min_healthy_seconds=MIN_HEALTHY_SECONDS if healthy is None else healthy,
                scales=True,
                rebinds=must_rebind(state, job, spec),
                safeguards=wanted.safeguards,
            )
            return [update]
        case _, JobSpec():
            return [cmd.SubmitJob(job=JobId(id), spec=value, owner=wanted.owner)]
        case "services", None if wanted.is_replaced:
            return [cmd.ChangeServices(replaced=(JobId(id),))]
        case "services", None:
            return [cmd.StopJob(job=JobId(id), reason=CANCELLED.reason("removed by gpulayer apply --prune"))]
        case _, Schedule():
            return [cmd.SetSchedule(schedule=replace(value, next_utc=wanted.next_utc), replaces=True)]
        case "schedules", None:
            return [cmd.RemoveSchedule(key=id)]
        case _, ModelRoute():
            return [cmd.SetRoute(route=value)]
    return [cmd.RemoveRoute(name=id)]


def _limits(state: ClusterState, owner: str, limits: Mapping[str, float]) -> cmd.SetOwnerLimits:
    """Name only the limits that are or were set, because a cluster of a lower feature level knows fewer."""
    named = (key for key in LIMITS if key in limits or key in state.policy.limits.get(owner, {}))
    return cmd.SetOwnerLimits(owner=owner, changes={key: limits.get(key) for key in named})


def _restarts(before: ClusterState, after: ClusterState, wanted: Wanted) -> int:
    if wanted.kind != "services" or (old := before.jobs.get(JobId(wanted.id))) is None:
        return 0
    new = after.jobs[old.id]
    placed = (new.find_replica(each.index) for each in old.wanted if each.assignment and not each.assignment.withdrawn)
    own = (each and each.assignment for each in placed)
    return sum(not instance or instance.withdrawn is not None or instance.revision != new.revision for instance in own)
