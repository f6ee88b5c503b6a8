"""Explain where a job's replicas are placed, or would be, and why other nodes refuse them.

`explain` serves `gpulayer job explain`, `dry_run` serves `submit --dry-run`, and `resources_fits` counts the replicas
that could start. None of them changes anything. Submits and reruns also use `resolved` and `with_checked_models`, to
check a specification before they commit it.

A *verdict* is one node's result for one replica: a refusal, or a score (`price` in JSON; lower is better). An *outlook*
predicts when a waiting job starts. `then` has the refusals at the time of placement, recomputed from the Raft log.
`closed_nodes` gives the reason why each node is excluded from placement, or "" if it is not.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Annotated

import trio
from msgspec import Struct
from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import body_of, caller_of_request, node_of, view_of
from gpulayer.api.jobs.replica_owner import AttemptDetails
from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.core.cluster.jobs.submission import new_job, obstacle_to_wait
from gpulayer.core.cluster.services.used_services import with_used
from gpulayer.core.cluster.serving.model_access import open_models
from gpulayer.core.placement.cluster.allowed_nodes import sized_for_limit
from gpulayer.core.placement.cluster.gpu_models import with_gpu_models
from gpulayer.core.placement.explaining.explainer import Explainer, ReplicaExplained, Verdict
from gpulayer.core.placement.explaining.refusal import Preempting, Refusal, code_of
from gpulayer.core.placement.explaining.refusal_text import explain as explain_refusal
from gpulayer.core.placement.explaining.refusal_text import summary
from gpulayer.core.placement.fitting.fit import without_weights
from gpulayer.core.placement.fitting.score import describe_score, read
from gpulayer.core.placement.fitting.side_by_side import obstacle_to_use
from gpulayer.core.placement.plan import Planner
from gpulayer.core.root_jobs import require_node_without_root
from gpulayer.core.views.batches import history_of
from gpulayer.core.views.dependencies import with_dependency_ids
from gpulayer.core.views.outlook import with_outlook
from gpulayer.core.views.resolve import resolve_job_or_replica
from gpulayer.core.views.status_types import ReplicaView
from gpulayer.core.weights.job_sources import resolve_sources
from gpulayer.model.access.closed_services import require_closable
from gpulayer.model.errors import InvalidRequest, NotFound, Refused
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import REPLICAS_MAX, TOGETHER_MAX
from gpulayer.model.scheduling.guests import Tenure, guest_of, other_teams_hosts, team_of_host, tenure_of
from gpulayer.model.scheduling.pool import first_instance
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI, counted
from gpulayer.wire.api.job_spec import parse_submit
from gpulayer.wire.api.jobs import devices_to_json, reason_to_json
from gpulayer.wire.api.outlook import outlook_to_json
from gpulayer.wire.api.responses.explain import (
    Alternative,
    DryRunJson,
    ExplainedReplica,
    ExplanationJson,
    FitsJson,
    HistoryStep,
    NodeChoice,
    NodeRefusal,
    NodeRoom,
)
from gpulayer.wire.api.schema import doc

# Each replay recomputes a plan from a state that may be a thousand log entries old.
REPLAYED_MAX = 8
_NEW_ID = JobId("j-dry-run")
# Further waiting replicas have the same refusals, one for each node.
_DRY_REFUSALS_MAX = 100
# An explanation has a verdict of each node for each replica.
_EXPLAINED_MAX = 500
_VERDICTS_MAX = 20_000
_one_thread = trio.CapacityLimiter(1)
_NAMES_SHOWN = 5


class _Query(Struct, frozen=True):
    then: Annotated[bool, doc("Also replay the decisions that placed the replicas.")] = False


def require_pinned_node(state: ClusterState, spec: JobSpec) -> None:
    """Raise NotFound if the job is pinned to a name that no node has, and PermissionDenied if it would be root."""
    pins = spec.on_nodes if spec.node is None else (spec.node,)
    names = {node.id: node.name for node in state.nodes.values()} if pins else {}
    if unknown := min(set(pins).difference(names.values()), default=None):
        near = [names[NodeId(unknown)]] if unknown in names else get_close_matches(unknown, names.values(), n=1)
        hint = f"did you mean {near[0]}?" if near else "use a name from `gpulayer node list`"
        raise NotFound(f"cannot pin the job to {unknown}: no node has that name", hint=hint)
    require_node_without_root(state, spec)


def resolved(
    state: ClusterState, spec: JobSpec, owner: str, agent: str | None = None, *, may_have_failed: bool = False
) -> JobSpec:
    """Return a new job's specification with ids in `after`. Raises an error if a node or a job is missing."""
    require_pinned_node(state, spec)
    require_closable(state, spec)
    if spec.nodes is not None and spec.nodes > len(state.nodes):
        what = "each group" if spec.has_groups else "the gang"
        message = f"nodes: {what} needs {spec.nodes} nodes, but the cluster has {len(state.nodes)}"
        raise Refused(message, hint=f"use at most {len(state.nodes)}, or join more nodes", field="nodes")
    spec = with_gpu_models(state, spec)
    spec = sized_for_limit(state, spec, owner)
    spec = resolve_sources(state, spec, owner, agent, may_have_failed=may_have_failed)
    if not spec.dependencies:
        return spec
    try:
        spec = with_dependency_ids(state, spec, owner, agent)
    except (NotFound, InvalidRequest) as error:
        raise type(error)(f"after: {error.message}", hint=error.hint, field="after") from None
    if (obstacle := obstacle_to_wait(state, spec)) is not None:
        raise Refused(obstacle.message, hint=obstacle.hint, field="after")
    return spec


def with_checked_models(state: ClusterState, spec: JobSpec, owner: str, agent: str | None = None) -> JobSpec:
    """Return a new job's specification with what it uses. Raises an error if it could never run beside its models."""
    if isinstance(found := with_used(state, owner, spec, agent), Rejected):
        raise error_of(found)
    if found.used_models and (obstacle := obstacle_to_use(state, _as_submitted(state, found, owner))) is not None:
        raise Refused(f"uses: {obstacle.text}", hint=obstacle.hint, field="uses")
    return found


def _as_submitted(state: ClusterState, spec: JobSpec, owner: str) -> Job:
    return new_job(replace(state, index=state.index + 1), _NEW_ID, spec, owner=owner)


@operation("POST", "/v1/resources/fits", role="read", users="all", agents=True, raw_body="Specification", errors=(404,))
async def resources_fits(request: Request) -> FitsJson:
    """Count the replicas of a job that could start now, in total and by node. The job's `replicas` is ignored."""
    node = node_of(request)
    spec = parse_submit(body_of(request)).spec
    require_pinned_node(node.cluster.state, spec)
    caller = caller_of_request(request)
    spec = replace(spec, after=(), after_tasks=(), after_any=(), after_each=(), singleton=None)
    spec = with_gpu_models(node.cluster.state, spec)
    spec = sized_for_limit(node.cluster.state, for_user(spec, caller), caller.name)
    job = _as_submitted(node.cluster.state, spec, caller.name)
    nodes: list[NodeRoom] = [
        {"node": name, "replicas": found, "refusal": None}
        if isinstance(found, int)
        else {"node": name, "replicas": 0, "refusal": _refusal(found)}
        for name, found in Explainer(node.planner).room(node.cluster.state, job, node.closed_nodes.now()).items()
    ]
    most = TOGETHER_MAX if job.starts_together else REPLICAS_MAX
    return {"replicas": min(most, sum(each["replicas"] for each in nodes)), "nodes": nodes}


async def dry_run(node: NodeFacade, spec: JobSpec, owner: str) -> DryRunJson:
    """Return where the job would be placed now, without changing anything."""
    state = node.cluster.state
    closed = node.closed_nodes.now()
    if (spec.parallelism or spec.completions or spec.replicas * spec.ranks) <= _DRY_REFUSALS_MAX:
        made = _dry_run(node.planner, state, closed, spec, owner)
    else:
        # Thousands of placements take seconds. The leader's own planner is not for threads.
        planner = Planner()
        view = node.planner.view_of(state)
        planner.view_of = lambda _: view
        made = await trio.to_thread.run_sync(_dry_run, planner, state, closed, spec, owner, limiter=_one_thread)
    # A derived name may be that of a running job, which the planner would then take for this one.
    made["warning"] = reason_to_json(node.planner.obstacle(node.cluster.observed_state, spec.named(_NEW_ID), owner))
    return made


def _dry_run(
    planner: Planner, state: ClusterState, closed: Mapping[NodeId, str], spec: JobSpec, owner: str
) -> DryRunJson:
    job = _as_submitted(state, spec, owner)
    has_to_wait = bool(job.awaited) or (job.tasks is not None and not job.queueing.startable_tasks)
    fetched = without_weights(spec) if job.serving.is_placeholder else spec
    independent = replace(_as_submitted(state, replace(fetched, after_each=(), used_models=()), owner), awaited=())
    unloaded = [model.name for model in open_models(state, job).values() if first_instance(model) is None]
    wait_text = _effect_of_dependencies(state, job) if has_to_wait else f"wait for {_first_names(unloaded)} to load"
    has_to_wait = has_to_wait or bool(unloaded)
    explained = Explainer(planner).explain(state, independent if has_to_wait else job, closed)
    fits, verdict_text = _dry_run_summary(state, job, explained)
    # With `after`, the queue will be another one by the time that the job joins it.
    outlook = None if fits or has_to_wait else Explainer(planner).outlook(state, job, closed)
    if has_to_wait:
        fits = False
        verdict_text = f"would {wait_text}; otherwise, {verdict_text}"
    with_refusals = {*[each.replica for each in explained if each.node is None][:_DRY_REFUSALS_MAX]}
    return {
        "fits": fits,
        "replicas": [
            {
                "index": each.replica,
                "node": _node_name(state, each.node) or None,
                "devices": devices_to_json(each.devices),
                "refusals": _refusals(each.verdicts) if each.replica in with_refusals else [],
            }
            for each in explained
        ],
        "summary": verdict_text,
        "warning": None,
        "outlook": outlook_to_json(state, job, outlook),
    }


def _dry_run_summary(state: ClusterState, job: Job, explained: Sequence[ReplicaExplained]) -> tuple[bool, str]:
    """Return whether the job would start now, and that in words."""
    refused = _refusals_of_unplaced(explained)
    preempting = [each for each in refused if isinstance(each, Preempting)]
    chosen_nodes = [each.node for each in explained if each.node is not None]
    starting = len(chosen_nodes) + len(preempting)
    has_starting_task = job.tasks is not None and starting > 0
    if starting < len(explained) and not has_starting_task:
        waiting = job.size - starting // job.spec.ranks
        return False, f"{waiting} of {job.size} would wait: {_why_waiting(state, refused)}"
    what = str(starting) if job.tasks is None else f"{starting} of {counted(job.size, 'task')}"
    return True, f"fits now: {what} on {_where_starting(state, chosen_nodes, preempting)}"


def _refusals_of_unplaced(explained: Sequence[ReplicaExplained]) -> list[Refusal]:
    # Replicas that wait for the same reasons share their verdicts. Each one for which room is made has its own.
    unplaced = {id(each.verdicts): each.verdicts for each in explained if each.node is None}
    return [verdict.refusal for verdicts in unplaced.values() for verdict in verdicts if verdict.refusal is not None]


def _why_waiting(state: ClusterState, refused: Sequence[Refusal]) -> str:
    obstacles = [each for each in refused if not isinstance(each, Preempting)]
    if state.nodes and not obstacles:
        return "earlier jobs are still being placed"
    return summary(obstacles)


def _where_starting(state: ClusterState, chosen_nodes: Sequence[NodeId], preempting: Sequence[Preempting]) -> str:
    """Name the nodes, and the jobs that must stop first: `gpu1, gpu2, after preempting train`."""
    nodes = {_node_name(state, node) for node in chosen_nodes}
    victims: set[str] = set()
    for each in preempting:
        nodes.add(each.node)
        victims.update(each.stopping)
    if victims:
        return f"{_first_names(nodes)}, after preempting {_first_names(victims)}"
    return _first_names(nodes)


def _first_names(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:_NAMES_SHOWN]) + (" and others" if len(names) > _NAMES_SHOWN else "")


def _effect_of_dependencies(state: ClusterState, job: Job) -> str:
    if job.pending is not None:
        return f"wait for the weights from {state.jobs[job.pending.sources[0]].name}"
    if ended := [name for id, name in job.awaited if not state.jobs[id].is_live]:
        return f"fail, because {ended[0]} did not succeed"
    if not job.awaited:
        return (
            f"wait for the tasks of {job.awaited_tasks[0].name}" if job.awaited_tasks else "fail, as its dependency has"
        )
    id, name = job.awaited[0]
    return f"wait for {name} to {'succeed' if id in job.spec.after else 'end'}"


@operation("GET", "/v1/jobs/{job}/explain", role="read", users="all", served_by="leader_unless_stale", errors=(404,))
async def explain(request: Request, query: _Query) -> ExplanationJson:
    """Explain each replica's placement and state, with every node's verdict."""
    current = view_of(request)
    job, index = resolve_job_or_replica(current.state, request.path_params["job"])
    also = job.queueing.waiting_replicas()[:1] if index is None else (index,)
    view = current.view_for(caller_of_request(request), job, suggest_explain=False, also=also)
    outlook = current.outlook(job)
    view = with_outlook(view, outlook)
    asked = [replica for replica in view.replicas if index in (None, replica.index)]
    chosen = asked[: min(_EXPLAINED_MAX, _VERDICTS_MAX // max(1, len(current.state.nodes)))]
    only = {replica.index for replica in chosen}
    found = Explainer(current.node.planner).explain(current.state, job, current.node.closed_nodes.now(), only=only)
    explained = {each.replica: each for each in found}
    placed = {
        AttemptId(ReplicaId(job.id, replica.index), replica.attempt): replica
        for replica in chosen
        if replica.attempt and replica.node_id
    }
    details = await current.owners.details(
        {attempt: (replica.node_id or current.node.node_id, None) for attempt, replica in placed.items()}
    )
    history = {attempt.replica.index: _history(each) for attempt, each in details.items()}
    then = {}
    for attempt in list(placed)[:REPLAYED_MAX] if query.then else ():
        verdicts = await current.node.cluster.when_placed(attempt)
        then[attempt.replica.index] = None if verdicts is None else _refusals(verdicts)
    replicas: list[ExplainedReplica] = [
        {
            "index": replica.index,
            "state": replica.state,
            "reason": reason_to_json(replica.reason, job.spec),
            "node": replica.node or None,
            "devices": devices_to_json(replica.devices),
            "why": [
                *_why(replica, explained.get(replica.index)),
                *_whose_host(current.state, job, job.replica(replica.index)),
                *history_of(job, job.replica(replica.index)),
            ],
            "refusals": _refusals(explained[replica.index].verdicts) if replica.index in explained else [],
            "history": history.get(replica.index, []),
            "choice": _choice(current.state, job, job.replica(replica.index), current.node_names),
            "then": then.get(replica.index),
        }
        for replica in chosen
    ]
    return {
        "id": job.id,
        "name": job.name,
        "state": view.state,
        "reason": reason_to_json(view.reason, job.spec),
        "outlook": outlook_to_json(current.state, job, outlook),
        "replicas": replicas,
        "omitted_replicas": len(asked) - len(chosen),
    }


def _history(details: AttemptDetails) -> list[HistoryStep]:
    steps = details.history or (((0.0, details.missing),) if details.missing else ())
    return [{"ago_seconds": round(ago, 3), "text": text} for ago, text in steps]


def _why(replica: ReplicaView, explained: ReplicaExplained | None) -> Iterable[str]:
    """Describe where the replica is or would be placed, and what happens next."""
    yield _placement_text(replica, explained)
    if explained is not None:
        yield from _score_and_fitting_nodes(explained)
    if replica.warning is not None:
        yield replica.warning.text
    if replica.next:
        yield replica.next


def _placement_text(replica: ReplicaView, explained: ReplicaExplained | None) -> str:
    if explained is None:
        if replica.state == "waiting":
            return "waiting"
        return f"ended on {replica.node}" if replica.node else "ended"
    if explained.node is None and not explained.verdicts:
        return "waiting"
    if explained.is_placed:
        held = ", ".join(device.uuid for device in explained.devices)
        return f"placed on {replica.node}" + (f" with {held}" if held else "")
    if explained.node is None:
        return "waiting: no node can take it now"
    return "about to be placed"


def _score_and_fitting_nodes(explained: ReplicaExplained) -> Iterable[str]:
    if not explained.is_placed:  # otherwise `choice` has the score at the time of placement
        for verdict in explained.verdicts:
            if verdict.node == explained.node and verdict.score is not None:
                yield describe_score(verdict.score)
    fitting = [verdict.node_name for verdict in explained.verdicts if verdict.refusal is None]
    names = ", ".join(fitting[:_NAMES_SHOWN])
    if len(fitting) > _NAMES_SHOWN:
        yield f"fits on {names} and {len(fitting) - _NAMES_SHOWN} more"
    elif fitting:
        yield f"fits on {names}"


def _whose_host(state: ClusterState, job: Job, replica: Replica) -> Iterable[str]:
    if replica.assignment is None:
        return
    host = state.nodes[replica.assignment.node].name
    if team := guest_of(state, job, replica.assignment):
        yield f"it is a guest of the team {team}, so any job of a member stops it"
    elif tenure_of(state, job, host) is Tenure.OWN:
        team = team_of_host(state, host)
        yield f"{host} belongs to its team {team}, and such a host comes before a better score elsewhere"


def _choice(state: ClusterState, job: Job, replica: Replica, names: Mapping[NodeId, str]) -> NodeChoice | None:
    """Return the scores that the leader compared when it placed the current attempt."""
    if not replica.weighed or replica.assignment is None or replica.assignment.attempt != replica.attempts:
        return None
    score, next_best = read(replica.weighed)
    others: list[Alternative] = [{"node": names.get(node, node), "price": milli / MILLI} for node, milli in next_best]
    choice: NodeChoice = {"price": score.loss_milli / MILLI, "text": describe_score(score), "next_best": others}
    tenure = tenure_of(state, job, names[replica.assignment.node])
    if tenure is Tenure.OWN:
        choice["among"] = "its teams' hosts"
    elif tenure is Tenure.COMMON and job.spec.preemptible and other_teams_hosts(state, job.owner):
        choice["among"] = "the hosts that it need not borrow"
    return choice


def _refusals(verdicts: Iterable[Verdict]) -> list[NodeRefusal]:
    return [_refusal(verdict.refusal) for verdict in verdicts if verdict.refusal is not None]


def _refusal(refusal: Refusal) -> NodeRefusal:
    return {"node": refusal.node, "code": code_of(refusal), "text": explain_refusal(refusal)}


def _node_name(state: ClusterState, node_id: NodeId | None) -> str:
    return "" if node_id is None else state.nodes[node_id].name
