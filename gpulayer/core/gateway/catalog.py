"""Derive the gateways' catalog from the replicated state, and a node's routes from the catalog and gossip. Pure.

A *gateway* is a node's proxy for exposed services. The *catalog* has what gateways need from the state: those services,
the API keys, and the model names that users have defined (`ModelRoute`). The leader builds it and sends it to every
node (node/gateway/catalog_publisher.py).

The catalog has no endpoints. Each node adds them from its gossip `Table`, with `routes_of` (node/gateway/manager.py).
For example, the catalog lists llm, and gossip shows llm.0 ready on gpu1. The `Route` of llm then has that endpoint as
its one *target*. Without a target, a model uses those of its *stand-in*, a job that answers for it on a CPU. A
service's *chooser* is the gateway that picks the replica for each request.
"""

import math
from collections.abc import Iterable, Set
from functools import cache
from hashlib import blake2b

from msgspec.structs import replace

from gpulayer.core.cluster.gateway.exposure import room_for_plain_services
from gpulayer.core.cluster.services.rollbacks import with_access_in_force
from gpulayer.core.cluster.services.used_services import service_for, source_of_backlog
from gpulayer.core.cluster.serving.model_access import calling_owners, used_services_of
from gpulayer.core.gateway.gpu_holders import describe_holders
from gpulayer.core.gateway.tunnels import with_way
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.views.gossiped_jobs import KnownJob, KnownReplica, known_jobs
from gpulayer.core.views.stateful import reason_of_parked
from gpulayer.model.access.closed_services import is_closed
from gpulayer.model.access.keys import KeyRules, UseLimits
from gpulayer.model.access.logins import follows, logins_by_name
from gpulayer.model.access.people import Person
from gpulayer.model.access.port_switches import is_closed_by_switch
from gpulayer.model.access.standing import may_be_admin, record_of, signed_in_person
from gpulayer.model.access.token_counts import HOUR_SECONDS
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.jobs.services.used_models import jobs_key_id
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.scheduling.pool import lacks_room, may_postpone, measured_start, ready_at_utc
from gpulayer.model.serving.gateway import (
    AWAITED_MAX,
    TEXT_BYTES_MAX,
    Catalog,
    EndCause,
    ExposedService,
    GatewayKey,
    Route,
    Target,
    shard_of,
)
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.notebooks import is_notebook
from gpulayer.model.serving.plan_record import engine_of
from gpulayer.model.serving.stand_in import cpu_sizes_of
from gpulayer.model.state.cluster import ClusterState, Job, Token

_NO_RULES = KeyRules()
# A worker of an earlier release can outlive its daemon's upgrade, and ignores a key's scope. No job can have this name,
# so the key opens nothing there.
_NO_SERVICE = "(scoped)"
# A suspended key is sent as an expired one. That adds no check to a request, and such a worker refuses it too.
_LONG_AGO_UTC = 1.0


def sign_in_url_of(state: ClusterState) -> str:
    return state.sign_in.urls[0] if state.sign_in is not None and state.sign_in.urls else ""


def services_of(state: ClusterState) -> tuple[ExposedService, ...]:
    jobs = listed_jobs(state)
    shared = {job for job, (_, until) in state.token_ledger.users.items() if until * HOUR_SECONDS > state.time_utc}
    return tuple(_exposed(state, job, job.id in shared) for job in sorted(jobs, key=lambda job: job.name))


def listed_jobs(state: ClusterState) -> list[Job]:
    """Return the services that gateways relay. A plain one is among them only while a job uses it."""
    in_force = (with_access_in_force(state, job) for job in state.job_table.active.values())
    jobs = {job.id: job for job in in_force if job.spec.is_listed and job.stopping is None}
    names = {each for job in state.job_table.active.values() for each in used_services_of(job) if each.has_port}
    used = (service_for(state, each) for each in names)
    if plain := {job.id: job for job in used if job is not None and job.id not in jobs}:
        oldest = sorted(plain.values(), key=lambda job: (job.submitted_at_index, job.id))
        jobs |= {job.id: with_access_in_force(state, job) for job in oldest[: room_for_plain_services(state)]}
    return list(jobs.values())


def model_routes_of(state: ClusterState) -> tuple[ModelRoute, ...]:
    return tuple(route for _, route in sorted(state.routes.items()))


def keys_of(state: ClusterState) -> tuple[GatewayKey, ...]:
    """Return the gateway keys. They depend only on the state's tokens, policy, people and `calling_owners`."""
    tokens = sorted((token for token in state.tokens.values() if token.role == "invoke"), key=lambda token: token.id)
    limits_of = cache(state.policy.use_limits)
    logins = logins_by_name(state) if tokens else {}
    keys = [
        _key(state, token, limits_of((token.rules or _NO_RULES).owner), logins.get(token.holder, []))
        for token in tokens
    ]
    templates = [_template_for_jobs(state, owner) for owner in calling_owners(state)]
    return tuple(_within_access_of(record_of(state, key.rules.owner), key) for key in (*keys, *templates))


def _within_access_of(owner: Person, key: GatewayKey) -> GatewayKey:
    """Return the key with the earlier expiry that its owner's suspension or end date requires."""
    if owner.is_suspended:
        return _ended(key, _LONG_AGO_UTC, "owner")
    if owner.end_date_utc is not None and owner.end_date_utc < (key.expires_at_utc or math.inf):
        return _ended(key, owner.end_date_utc, "access")
    return key


def _ended(key: GatewayKey, at_utc: float, cause: EndCause) -> GatewayKey:
    return replace(key, expires_at_utc=at_utc, cause=cause, lapses=False)


def _template_for_jobs(state: ClusterState, owner: str) -> GatewayKey:
    """Return what the keys of an owner's jobs have in common (job_keys.py). No secret has its digest."""
    person = signed_in_person(state, owner)
    return GatewayKey(
        digest="",
        service=_NO_SERVICE,
        id=jobs_key_id(owner),
        expires_at_utc=None if person is None else person.keys_lapse_at_utc,
        rules=KeyRules(owner=owner, is_own_only=not may_be_admin(state, owner)),
        owner_limits=state.policy.use_limits(owner),
        outside_budget=state.policy.outside_budget(owner),
        stays_inside=state.policy.stays_inside(owner),
        lapses=person is not None,
    )


def in_shards(keys: Iterable[GatewayKey]) -> dict[int, tuple[GatewayKey, ...]]:
    """Group keys by their shards, in ascending order. An empty shard is left out."""
    shards: dict[int, list[GatewayKey]] = {}
    for key in keys:
        shards.setdefault(shard_of(key.id), []).append(key)
    return {shard: tuple(shards[shard]) for shard in sorted(shards)}


def _key(state: ClusterState, token: Token, owner_limits: UseLimits, logins: Iterable[Token]) -> GatewayKey:
    rules = token.rules or _NO_RULES
    expires_at_utc = key_expiry(state, token)
    key = GatewayKey(
        digest=token.digest,
        service=_NO_SERVICE if rules.scope else token.job,
        id=token.id,
        expires_at_utc=expires_at_utc,
        rules=rules,
        owner_limits=owner_limits,
        outside_budget=state.policy.outside_budget(rules.owner),
        stays_inside=state.policy.stays_inside(rules.owner),
        lapses=expires_at_utc != token.expires_at_utc,
    )
    if token.suspended_by:
        return _ended(key, _LONG_AGO_UTC, "key")
    if not key.lapses and any(follows(token, login) for login in logins):
        return replace(key, cause="access")
    return key


def key_expiry(state: ClusterState, token: Token) -> float | None:
    """Return when a key stops working: at its own expiry, or when its owner has not signed in for too long."""
    person = None if token.rules is None else signed_in_person(state, token.rules.owner)
    if person is None:
        return token.expires_at_utc
    return min(person.keys_lapse_at_utc, token.expires_at_utc or math.inf)


def _exposed(state: ClusterState, job: Job, is_shared: bool) -> ExposedService:
    spec = job.spec
    failed = job.scaling.failed_start
    running = {
        instance.revision for replica in job.replicas for instance in replica.instances if instance.withdrawn is None
    }
    # Only the newest of them, which bounds the catalog's size.
    past = [(each, models) for each in sorted(running) if (models := job.spec_of(each).models) != spec.models][-1:]
    source = source_of_backlog(state, job)
    return ExposedService(
        job=job.id,
        name=job.name,
        revision=job.revision,
        is_http=spec.expose or bool(spec.models),
        models=spec.models,
        past_models=tuple(past),
        is_public=spec.public,
        policy=spec.policy,
        keeps_prefix=spec.keep_prefix,
        tcp_port=spec.expose_port,
        hold_seconds=spec.hold_timeout_seconds,
        is_autoscaled=spec.is_autoscaled,
        is_parked=job.is_parked,
        why_parked=_shortened(reason_of_parked(job).text) if job.is_parked else "",
        replica_end=max((replica.index + 1 for replica in job.wanted), default=0),
        created_at_utc=int(job.submitted_at_utc),
        slots=spec.target_concurrency or 0,
        socket_idle_seconds=spec.socket_idle_seconds,
        check_path=_check_path(job),
        is_idle=job.is_idle,
        awaited=_awaited(job),
        measured_start_seconds=math.ceil(measured_start(job) or 0),
        ready_at_utc=_ready_at_utc(job),
        failed_start="" if failed is None else _shortened(failed.reason.text),
        owner=job.owner,
        is_private=spec.private,
        is_for_all_users=spec.shared,
        is_shared=is_shared,
        # llama.cpp moves its `timings` to the usage event, which the gateway would hide if it had asked for it.
        reports_usage=bool(spec.models) and any("llama-server" in word for word in spec.argv),
        has_built_in_engine=bool(spec.models) and engine_of(spec) in BUILT_IN,
        is_behind_long_work=_is_behind_long_work(state, job),
        gpu_holders=_shortened(describe_holders(state, job)) if failed is None else "",
        may_use_cpu=_may_use_cpu(state, job),
        stand_in=job.serving.stand_in_job,
        is_closed=is_closed(state, job) or is_closed_by_switch(state, job),
        is_by_operator=spec.requirements.user is None,
        is_notebook=is_notebook(job),
        backlog=spec.backlog or "",
        backlog_source=JobId("") if source is None else source.id,
        has_drain_timeout=spec.drain_timeout_seconds is not None,
    )


def _shortened(text: str) -> str:
    return text.encode()[:TEXT_BYTES_MAX].decode(errors="ignore")


def _may_use_cpu(state: ClusterState, job: Job) -> bool:
    if job.stand_in is not None:
        return not job.stand_in.problem
    return lacks_room(job) and bool(cpu_sizes_of(job.spec))


def _ready_at_utc(job: Job) -> int:
    if (at_utc := ready_at_utc(job)) is not None:
        return math.ceil(at_utc)
    # A time that has passed makes the gateways ask for an early retry, without an estimate.
    return int(job.claims[0].since_utc) if job.claims else 0


def _check_path(job: Job) -> str:
    """Return the path of an autoscaled service's check, unless its users probably request that path too."""
    check = job.spec.check
    if not job.spec.is_autoscaled or check is None or check.path is None or check.method not in ("GET", "HEAD"):
        return ""
    path = check.path.partition("?")[0]
    is_for_users = path in ("/", f"/s/{job.name}/") or path.startswith("/v1/")
    return "" if is_for_users or len(path.encode()) > TEXT_BYTES_MAX else path


def _awaited(job: Job) -> tuple[tuple[int, int], ...]:
    """Return the stopping instances whose room a replica waits for. Gateways drop them without waiting for gossip."""
    stopping = [
        instance for replica in job.replicas[:: job.spec.ranks] for instance in replica.others if instance.withdrawn
    ]
    if (
        stopping
        and not job.claims
        and not any(job.replicas[index].is_to_move for index in job.queueing.waiting_replicas())
    ):
        stopping = [instance for instance in stopping if instance.makes_room_for or instance.has_yielded]
    return tuple((instance.replica.index, instance.attempt) for instance in stopping[:AWAITED_MAX])


def withdrawn_instances(catalog: Catalog, table: Table, before: Set[AttemptId]) -> frozenset[AttemptId]:
    """Return the instances that a catalog has withdrawn, for as long as gossip lists them.

    The catalog forgets an instance when it has ended. Gossip may still call it ready then, although its port may
    already belong to another service.
    """
    awaited = {
        AttemptId(ReplicaId(service.job, index), attempt)
        for service in catalog.services
        for index, attempt in service.awaited
    }
    listed = (each for each in before if any(each in node.replicas for node in table.nodes.values()))
    return frozenset((*awaited, *listed))


def routes_of(catalog: Catalog, table: Table, withdrawn: Set[AttemptId] = frozenset()) -> tuple[Route, ...]:
    """Return each exposed service with its listed replicas and the gateway that chooses among them."""
    jobs = known_jobs(table)
    choosers = {
        node.id: node.facts.gateway.chooser
        for node in table.nodes.values()
        if node.is_verified and node.facts and node.facts.gateway and node.facts.gateway.chooser
    }
    lost: dict[JobId, list[str]] = {}
    for node in (node for node in table.nodes.values() if node.state == "silent" and "lost" in node.marks):
        for attempt, reported in node.replicas.items():
            if node.facts is not None and reported.status.port is not None:
                key = str(Endpoint(address=node.facts.advertise, port=reported.status.port))
                lost.setdefault(attempt.replica.job, []).append(key)
    routes = []
    for service in catalog.services:
        chooser = _chooser(service.job, choosers)
        route = _route(service, jobs.get(service.job), chooser, tuple(lost.get(service.job, ())), withdrawn)
        if service.stand_in is not None and not route.targets:
            route = _with_stand_in(route, jobs.get(service.stand_in), tuple(lost.get(service.stand_in, ())))
        routes.append(route)
    return tuple(routes)


def _with_stand_in(route: Route, job: KnownJob | None, lost: tuple[str, ...]) -> Route:
    own = _route(replace(route.service, awaited=()), job, None, lost, frozenset())
    # No instance of the service itself has these numbers.
    targets = tuple(replace(target, revision=0, attempt=0, is_on_cpu=True) for target in own.targets)
    return replace(route, targets=targets, lost=(*route.lost, *lost))


def _route(
    service: ExposedService,
    job: KnownJob | None,
    chooser: Address | None,
    lost: tuple[str, ...],
    withdrawn: Set[AttemptId],
) -> Route:
    replicas = [
        (index, replica)
        for index, replica in sorted(job.replicas.items() if job is not None else ())
        if replica.node.state not in ("lost", "left")
        and (index, replica.attempt) not in service.awaited
        and replica.reported.status.attempt not in withdrawn
    ]
    listed = (_target(service, index, replica) for index, replica in replicas)
    targets = {target.endpoint: target for target in listed if target is not None}
    is_starting = any(
        replica.node.is_verified and replica.reported.status.state in ("starting", "unready", "backing_off")
        for _, replica in replicas
    )
    statuses = (replica.reported.status for _, replica in replicas if replica.node.is_verified)
    return Route(
        service=service,
        targets=tuple(targets.values()),
        is_starting=is_starting,
        chooser=chooser,
        expects_more=any(status.state == "starting" and not status.restarts for status in statuses),
        lost=lost,
    )


def _target(service: ExposedService, index: int, replica: KnownReplica) -> Target | None:
    status = replica.reported.status
    if status.state != "ready" or status.endpoint is None:
        return None
    target = Target(
        endpoint=status.endpoint,
        replica=index,
        revision=replica.reported.revision,
        gpu_percent=replica.reported.gpu_percent,
        is_suspect=replica.node.state in ("suspect", "silent"),
        is_unsupervised=replica.node.state == "unsupervised",
        attempt=replica.attempt,
    )
    return with_way(target, replica, is_closed=service.is_closed)


def _chooser(job: JobId, choosers: dict[NodeId, Address]) -> Address | None:
    """Pick by rendezvous hashing: nodes agree without a leader, and a lost node moves only its own services."""
    node = max(choosers, key=lambda node: blake2b(f"{job} {node}".encode(), digest_size=8).digest(), default=None)
    return None if node is None else choosers[node]


def _is_behind_long_work(state: ClusterState, job: Job) -> bool:
    if not job.scaling.is_waking or job.reservation is None:
        return False
    # The old revision may answer within seconds.
    return job.reservation.outlasts_hold and not may_postpone(state, job)
