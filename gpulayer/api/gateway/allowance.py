"""Tell a caller which models their keys open, and how much of their limits is left."""

from typing import Literal

from starlette.requests import Request

from gpulayer.api.access.agent_tokens import agent_json
from gpulayer.api.http.access import may_hold_keys
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, entry_node_of, node_of
from gpulayer.core.cluster.scheduling.gpu_budgets import low_budget, used_hours
from gpulayer.core.gateway.catalog import model_routes_of, routes_of, services_of
from gpulayer.core.gateway.limits import Budget, tightest_budget
from gpulayer.core.gateway.usable_models import Usable, usable_models
from gpulayer.core.views.addresses import gateway_of, serving_nodes
from gpulayer.model.access.calendar import day_of, spent_in
from gpulayer.model.access.keys import NO_USE_LIMITS, KeyRules, Limits, UseLimits
from gpulayer.model.access.token_counts import Spent
from gpulayer.model.ids import JobId
from gpulayer.model.scheduling.gpu_time import next_month_utc
from gpulayer.model.scheduling.owner_limits import GPU_HOURS
from gpulayer.model.serving.gateway import Catalog, GatewayKey
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.api.limits import LimitsJson, limits_json
from gpulayer.wire.api.responses.allowance import AllowanceJson, GpuBudgetJson, UsableModel


@operation("GET", "/v1/allowance", role="read", users="all", consumers=True)
async def allowance(request: Request) -> AllowanceJson:
    """Show the models that the caller's keys open, the limits of those keys together, and what is left."""
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    table = node.peers.table()
    day = day_of(node.cluster.time_utc())
    limits = state.policy.use_limits(caller.name)
    spent = state.token_ledger.spent_by_owner.get(caller.name, Spent())
    budget = tightest_budget(limits, spent, day)
    gateways = serving_nodes(table, entry_node_of(request))
    services = services_of(state)
    rules = KeyRules(owner=caller.name, is_own_only=caller.role != "admin")
    key = GatewayKey(digest="", rules=rules, stays_inside=state.policy.stays_inside(caller.name))
    ready = {route.service.job for route in routes_of(Catalog(services=services), table) if route.targets}
    return {
        "name": caller.name,
        "may_create_keys": may_hold_keys(state, caller),
        "limits": None if limits == NO_USE_LIMITS else _limits_json(limits, budget),
        "tokens_today": spent_in(spent, "day", day),
        "tokens_this_month": spent_in(spent, "month", day),
        "budget_left": None if budget is None else budget.left,
        "budget_renews_at_utc": None if budget is None else budget.renews_at_utc,
        "outside_budget_left": _outside_budget_left(state, caller.name, day),
        "gpu_budget": _gpu_budget(state, caller.name, node.cluster.time_utc()),
        "agent": agent_json(node, caller.agent),
        "base_url": gateway_of(gateways[0]).base_url if gateways else None,
        "needs_cluster_ca": bool(gateways) and gateway_of(gateways[0]).has_cluster_certificate,
        "models": [_model_json(each, state, ready) for each in usable_models(key, services, model_routes_of(state))],
    }


def _gpu_budget(state: ClusterState, owner: str, now_utc: float) -> GpuBudgetJson | None:
    if (hours := state.policy.limit(owner, GPU_HOURS)) is None:
        return None
    used = used_hours(state, owner, now_utc)
    return {
        "gpu_hours": hours,
        "gpu_hours_used": round(used, 6),
        "gpu_hours_left": round(max(0.0, hours - used), 6),
        "low": low_budget(state, owner, now_utc) is not None,
        "renews_at_utc": next_month_utc(now_utc),
    }


def _outside_budget_left(state: ClusterState, owner: str, day: int) -> int | None:
    budget = state.policy.outside_budget(owner)
    spent = state.token_ledger.spent_outside.get(owner, Spent())
    return max(0, budget - spent_in(spent, "month", day)) if budget or state.policy.stays_inside(owner) else None


def _limits_json(limits: UseLimits, budget: Budget | None) -> LimitsJson:
    return limits_json(
        Limits(
            requests_per_minute=limits.requests_per_minute,
            tokens_per_minute=limits.tokens_per_minute,
            concurrent_requests=limits.concurrent_requests,
            budget_tokens=0 if budget is None else budget.tokens,
            budget_period="month" if budget is None else budget.period,
        )
    )


def _model_json(model: Usable, state: ClusterState, ready: set[JobId]) -> UsableModel:
    plan = record_in(dict(state.jobs[model.services[0].job].spec.env)) if model.services else None
    service = model.services[0] if model.route is None else None
    is_route_shared = model.route is not None and model.route.is_shared
    return {
        "name": model.name,
        "kind": "route" if service is None else "model",
        "job": None if service is None else service.name,
        "owner": None if service is None else service.owner or None,
        "task": None if plan is None else plan.task,
        "shared": is_route_shared or any(each.is_for_all_users or each.is_public for each in model.services),
        "leaves_cluster": model.leaves_cluster,
        "state": _state(model, ready),
    }


def _state(model: Usable, ready: set[JobId]) -> Literal["ready", "starting", "idle", "stopped"]:
    if model.leaves_cluster or any(each.job in ready for each in model.services):
        return "ready"
    running = [each for each in model.services if not each.is_parked]
    if not running:
        return "stopped"
    return "idle" if all(each.is_idle for each in running) else "starting"
