"""Derive the gateway keys of the jobs with `--uses` on one node. Pure.

    leader: a template for each owner, with the limits ── catalog ──┐
    leader: the assignments, with each job's models ────────────────┼──> a key for each job ──> this node's workers
    node: a random seed ────────────────────────────────────────────┘

No key is replicated or stored, and each ends with its job's last assignment on the node.
"""

import hmac
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256

from msgspec.structs import replace

from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.services.used_models import UsedModel, jobs_key_id
from gpulayer.model.jobs.services.used_services import UsedService
from gpulayer.model.serving.gateway import Catalog, GatewayKey
from gpulayer.model.serving.model_route import Resolver, Served


def calling_jobs(orders: Iterable[Order]) -> dict[JobId, list[Order]]:
    """Return the assignments of each job that needs a key. It may call its models until its processes end."""
    found: dict[JobId, list[Order]] = {}
    for order in orders:
        if order.spec.calls_models:
            found.setdefault(order.assignment.replica.job, []).append(order)
    return found


def secret_of(seed: bytes, job: JobId) -> str:
    return "gpl_" + hmac.new(seed, job.encode(), sha256).hexdigest()


def digest_of(seed: bytes, job: JobId) -> str:
    return sha256(secret_of(seed, job).encode()).hexdigest()


def templates_of(catalog: Catalog) -> dict[str, GatewayKey]:
    """Return the owners' templates by id. Only they have no digest."""
    return {key.id: key for key in catalog.keys if not key.digest}


def rights_of(order: Order, templates: Mapping[str, GatewayKey]) -> GatewayKey | None:
    """Return the owner's template, with the job's rights. A job whose owner has no template may call nothing."""
    template = templates.get(jobs_key_id(order.owner))
    if template is None:
        return None
    rules = replace(template.rules, is_own_only=template.rules.is_own_only or not order.spec.may_use_unshared)
    return replace(template, rules=rules)


def keys_of_jobs(seed: bytes, jobs: Mapping[JobId, list[Order]], catalog: Catalog) -> tuple[GatewayKey, ...]:
    templates = templates_of(catalog)
    keys = []
    for job, orders in sorted(jobs.items()):
        newest = max(orders, key=lambda order: order.assignment.revision)
        if (rights := rights_of(newest, templates)) is None:
            continue
        # During an update, the replicas of both revisions have the same key.
        named = dict.fromkeys(used for order in orders for used in order.spec.used_services if not used.has_port)
        models = (*newest.spec.used_models, *(model for used in named for model in _models_of(used, catalog)))
        keys.append(replace(rights, digest=digest_of(seed, job), used_models=models))
    return tuple(keys)


def _models_of(used: UsedService, catalog: Catalog) -> Iterator[UsedModel]:
    """Yield the services to which a service's name for a model or a route leads now."""
    if used.kind == "model":
        jobs = [each.job for each in catalog.services if used.is_meant(each.owner, each.name, each.models)]
    else:
        served = (Served(each.job, each.name, each.owner, each.models) for each in catalog.services)
        resolver = Resolver(catalog.routes, served)
        jobs = [leaf.job for leaf in resolver.all_leaves(used.name)] if used.name in resolver.routes else []
    # A key without any model would open everything that its owner may call.
    for job in jobs or [JobId("")]:
        yield UsedModel(name=used.name, job=job, revision=0, is_route=used.kind == "route")
