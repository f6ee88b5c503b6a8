"""Derive the gateway keys of the jobs with `--uses` on one node. Pure.

    leader: a template for each owner, with the limits ── catalog ──┐
    leader: the assignments, with each job's models ────────────────┼──> a key for each job ──> this node's workers
    node: a random seed ────────────────────────────────────────────┘

No key is replicated or stored, and each ends with its job's last assignment on the node.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Mapping
from hashlib import sha256

from msgspec.structs import replace

from gpulayer.core.replica.messages import Order
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.used_models import jobs_key_id
from gpulayer.model.serving.gateway import GatewayKey


def calling_jobs(orders: Iterable[Order]) -> dict[JobId, Order]:
    """Return one assignment of each job that needs a key. A job that is being stopped may still call its models."""
    return {
        order.assignment.replica.job: order for order in orders if order.spec.used_models and not order.outcome_known
    }


def secret_of(seed: bytes, job: JobId) -> str:
    return "gpl_" + hmac.new(seed, job.encode(), sha256).hexdigest()


def digest_of(seed: bytes, job: JobId) -> str:
    return sha256(secret_of(seed, job).encode()).hexdigest()


def keys_of_jobs(seed: bytes, jobs: Mapping[JobId, Order], of_catalog: Iterable[GatewayKey]) -> tuple[GatewayKey, ...]:
    """A job whose owner has no template gets no key."""
    by_id = {key.id: key for key in of_catalog}
    keys = []
    for job, order in sorted(jobs.items()):
        template = by_id.get(jobs_key_id(order.owner))
        if template is None:
            continue
        rules = replace(template.rules, is_own_only=template.rules.is_own_only or not order.spec.may_use_unshared)
        keys.append(replace(template, digest=digest_of(seed, job), rules=rules, used_models=order.spec.used_models))
    return tuple(keys)
