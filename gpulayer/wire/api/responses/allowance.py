"""The response that says which models a caller may use, and how much."""

from typing import Annotated, Literal, NotRequired, TypedDict

from gpulayer.wire.api.limits import LimitsJson
from gpulayer.wire.api.responses.access import AgentJson
from gpulayer.wire.api.schema import Count, Utc, doc


class UsableModel(TypedDict):
    name: str
    kind: Literal["model", "route"]
    job: Annotated[str | None, doc("The name of its service; null for a route.")]
    owner: str | None
    task: Annotated[str | None, doc("Such as chat or embedding, if `serve` has planned it or a route's first service.")]
    shared: Annotated[bool, doc("Every user may use it.")]
    leaves_cluster: Annotated[bool, doc("A prompt may go to a server outside the cluster.")]
    state: Annotated[Literal["ready", "starting", "idle", "stopped"], doc("A request starts an idle model.")]


class GpuBudgetJson(TypedDict):
    gpu_hours: Annotated[float, doc("For each UTC month.")]
    gpu_hours_used: float
    gpu_hours_left: float
    low: Annotated[bool, doc("At least 80 % are used.")]
    renews_at_utc: Utc


class AllowanceJson(TypedDict):
    name: str
    may_create_keys: Annotated[bool, doc("False for the role read, unless its holder signs in.")]
    limits: Annotated[
        LimitsJson | None, doc("Of all the caller's keys together; of two budgets, the one that has less left.")
    ]
    tokens_today: Count
    tokens_this_month: Count
    budget_left: Count | None
    budget_renews_at_utc: Utc | None
    outside_budget_left: NotRequired[Annotated[Count | None, doc("This month's tokens for the routes' URLs.")]]
    gpu_budget: NotRequired[Annotated[GpuBudgetJson | None, doc("The owner's budget of GPU-hours, if any.")]]
    agent: NotRequired[Annotated[AgentJson | None, doc("Null unless the caller has an agent's token.")]]
    base_url: Annotated[str | None, doc("For an OpenAI client; null while no gateway runs.")]
    needs_cluster_ca: Annotated[bool, doc("A client of `base_url` must trust the certificate from /v1/ca.")]
    models: Annotated[list[UsableModel], doc("What a key opens that the caller creates.")]
