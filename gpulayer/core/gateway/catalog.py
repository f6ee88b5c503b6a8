"""Derive the gateways' catalog from the replicated state, and a node's routes from the catalog and gossip. Pure."""

from __future__ import annotations

from hashlib import blake2b

from gpulayer.core.views.gossiped_jobs import KnownJob, known_jobs
from gpulayer.model.address import Address
from gpulayer.model.cluster import ClusterState, Job
from gpulayer.model.gateway import Catalog, ExposedService, GatewayKey, Route, Target
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.node_view import Table


def catalog_of(state: ClusterState) -> Catalog:
    jobs = [job for job in state.job_table.active.values() if job.spec.is_exposed and job.stopping is None]
    keys = [token for token in state.tokens.values() if token.role == "invoke"]
    return Catalog(
        services=tuple(_exposed(job) for job in sorted(jobs, key=lambda job: job.name)),
        keys=tuple(GatewayKey(digest=key.digest, service=key.job) for key in sorted(keys, key=lambda key: key.id)),
    )


def _exposed(job: Job) -> ExposedService:
    spec = job.spec
    running = {copy.revision for replica in job.replicas for copy in replica.copies if copy.withdrawn is None}
    # Only the newest of them, which bounds the catalog's size.
    past = [(each, models) for each in sorted(running) if (models := job.spec_of(each).models) != spec.models][-1:]
    return ExposedService(
        job=job.id,
        name=job.name,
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
        replica_end=max((replica.index + 1 for replica in job.wanted), default=0),
        created_at_utc=int(job.submitted_at_utc),
    )


def routes_of(catalog: Catalog, table: Table) -> tuple[Route, ...]:
    """Return each exposed service with its listed replicas and the gateway that chooses among them."""
    jobs = known_jobs(table)
    choosers = {
        node.id: node.facts.gateway.chooser
        for node in table.nodes.values()
        if node.is_verified and node.facts and node.facts.gateway and node.facts.gateway.chooser
    }
    return tuple(
        _route(service, jobs.get(service.job), _chooser(service.job, choosers)) for service in catalog.services
    )


def _route(service: ExposedService, job: KnownJob | None, chooser: Address | None) -> Route:
    replicas = [
        (index, replica)
        for index, replica in sorted(job.replicas.items() if job is not None else ())
        if replica.node.state not in ("lost", "left")
    ]
    targets = {
        endpoint: Target(
            endpoint=endpoint,
            replica=index,
            revision=replica.reported.revision,
            gpu_percent=replica.reported.gpu_percent,
            is_suspect=replica.node.state in ("suspect", "silent"),
        )
        for index, replica in replicas
        if replica.reported.status.state == "ready" and (endpoint := replica.reported.status.endpoint) is not None
    }
    is_starting = any(
        replica.node.is_verified and replica.reported.status.state in ("starting", "unready", "backing_off")
        for _, replica in replicas
    )
    return Route(service=service, targets=tuple(targets.values()), is_starting=is_starting, chooser=chooser)


def _chooser(job: JobId, choosers: dict[NodeId, Address]) -> Address | None:
    """Pick by rendezvous hashing: nodes agree without a leader, and a lost node moves only its own services."""
    node = max(choosers, key=lambda node: blake2b(f"{job} {node}".encode(), digest_size=8).digest(), default=None)
    return None if node is None else choosers[node]
