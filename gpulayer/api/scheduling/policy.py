"""Show and change the cluster's policy."""

from typing import Annotated, Any, TypeAlias

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.api.transfers.pruned_files import expiring
from gpulayer.core.cluster.commands import SetCreateAccounts, SetLimitMemory, SetOwnerLimits, SetPolicy, SetRetention
from gpulayer.core.cluster.gateway.keys import opens_any_owner
from gpulayer.core.cluster.jobs.retention import removed_text
from gpulayer.model.access.created_accounts import range_problem
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.scheduling.memory_policy import unenforcing_nodes
from gpulayer.model.scheduling.owner_limits import EVERYONE, LIMITS
from gpulayer.model.scheduling.quota import limits_set_for, owners_with_limits
from gpulayer.model.units import DURATION_MAX, format_bytes, format_exact_duration
from gpulayer.wire.api.description import Owner, limits_from_json, limits_to_json
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.access import PolicyJson
from gpulayer.wire.api.schema import doc

_Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=DURATION_MAX)]
EXPIRING_SHOWN_MAX = 50


class PolicyRequestBody(Struct, frozen=True):
    half_life_seconds: Annotated[_Seconds | None, doc("After this long, past GPU time counts half. 0: not at all.")] = (
        None
    )
    idle_timeout_seconds: Annotated[_Seconds | None, doc("The default idle timeout of jobs. 0: none.")] = None
    limits: Annotated[
        dict[str, Any] | None, doc(f'Of {", ".join(LIMITS)}. Null removes a limit, and "unlimited" exempts the owner.')
    ] = None
    owner: Annotated[Owner | None, doc("Whose `limits` to change. Default: those of everyone.")] = None
    create_accounts: Annotated[bool | None, doc("Nodes create a Unix account for each user who has none.")] = None
    account_uids: Annotated[
        Annotated[str, Meta(pattern=r"^[0-9]{1,10}-[0-9]{1,10}$")] | None,
        doc("The uids of the accounts that are created from now on."),
        hint("use a range such as 70000-99999"),
    ] = None
    limit_memory: Annotated[bool | None, doc("Give each job that is submitted from now on a memory limit.")] = None
    retention_seconds: Annotated[
        _Seconds | None, doc("The nodes delete results and uploads that have been unused for this long. 0: never.")
    ] = None
    yes: Annotated[bool, doc("Set the retention period although it deletes files at once.")] = False


@operation("GET", "/v1/policy", role="read", users="all")
async def policy(request: Request) -> PolicyJson:
    """Return the cluster's policy."""
    return _document(request)


@operation("POST", "/v1/policy", role="admin", errors=(409, 507))
async def set_policy(request: Request, body: PolicyRequestBody) -> PolicyJson:
    """Change the settings that are given. New limits stop nothing that runs."""
    cluster = node_of(request).cluster
    is_global = (body.half_life_seconds, body.idle_timeout_seconds) != (None, None)
    if is_global and body.owner is not None:
        raise InvalidRequest("the half-life and the idle timeout are the same for all owners", hint="remove the owner")
    if body.retention_seconds is not None:
        if body.owner is not None:
            raise InvalidRequest("the retention period is the same for all owners", hint="remove the owner")
        if body.retention_seconds and not body.yes:
            await require_nothing_expiring(node_of(request), body.retention_seconds)
        await cluster.propose(SetRetention(seconds=body.retention_seconds))
    if body.limit_memory is not None:
        if body.owner is not None:
            raise InvalidRequest("limit-memory is the same for all owners", hint="remove the owner")
        await cluster.propose(SetLimitMemory(is_on=body.limit_memory))
    if body.create_accounts is not None or body.account_uids is not None:
        await cluster.propose(_account_command(node_of(request), body))
    if changes := limits_from_json(body.limits or {}):
        await cluster.propose(SetOwnerLimits(owner=body.owner or EVERYONE, changes=changes))
    if is_global:
        change = SetPolicy(half_life_seconds=body.half_life_seconds, idle_timeout_seconds=body.idle_timeout_seconds)
        await cluster.propose(change)
    return _document(request)


async def require_nothing_expiring(node: NodeFacade, seconds: float) -> None:
    """Raise Refused, with a list of what this retention period would delete now, unless it is set already."""
    if seconds == node.cluster.state.policy.retention_seconds:
        return
    answers = await expiring(node, node.cluster.time_utc() - seconds)
    names = {id: each.name for id, each in node.cluster.state.nodes.items()}
    found = [(each, names.get(id, id)) for id, removals in answers.items() for each in removals]
    found.sort(key=lambda pair: -pair[0].size_bytes)
    lines = [f"{name}: {removed_text(each)}" for each, name in found[:EXPIRING_SHOWN_MAX]]
    if others := found[EXPIRING_SHOWN_MAX:]:
        lines.append(f"at least {len(others)} smaller ones, with {format_bytes(sum(e.size_bytes for e, _ in others))}")
    lines += [f"{name}: unknown files, because it has not answered" for id, name in names.items() if id not in answers]
    if lines:
        command = f"gpulayer policy set --retention {format_exact_duration(seconds)} --yes"
        hint = f"protect jobs with gpulayer job keep; then run {command}"
        raise Refused(f"nothing is set yet, because this period would delete {'; '.join(lines)}", hint=hint)


def _account_command(node: NodeFacade, body: PolicyRequestBody) -> SetCreateAccounts:
    if body.owner is not None:
        raise InvalidRequest("create-accounts is the same for all owners", hint="remove the owner")
    is_on = node.cluster.state.uids.is_on if body.create_accounts is None else body.create_accounts
    if body.account_uids is None:
        return SetCreateAccounts(is_on=is_on)
    first, last = map(int, body.account_uids.split("-"))
    if problem := range_problem((first, last)):
        raise InvalidRequest(f"account_uids: {problem}", hint="use a range such as 70000-99999")
    # A node's record shows a refusal seconds before the log has it, and so does `job explain`.
    reports = (each.facts.capabilities.accounts for each in node.peers.table().nodes.values() if each.facts)
    refused = {uid for report in reports if report is not None for uid in report.taken_uids}
    return SetCreateAccounts(is_on=is_on, range=(first, last), refused=tuple(sorted(refused)))


def _document(request: Request) -> PolicyJson:
    state = node_of(request).cluster.state
    owners = {owner: limits_to_json(limits_set_for(state, owner)) for owner in sorted(owners_with_limits(state))}
    return {
        "half_life_seconds": state.policy.half_life_seconds,
        "idle_timeout_seconds": state.policy.idle_timeout_seconds,
        "create_accounts": state.uids.is_on,
        "account_uids": "-".join(map(str, state.uids.range)),
        "limit_memory": state.policy.limits_memory,
        "retention_seconds": state.policy.retention_seconds,
        "unenforced": unenforcing_nodes(state),
        "unbound_keys": sum(map(opens_any_owner, state.tokens.values())),
        "limits": owners.pop(EVERYONE, {}),
        "owners": owners,
    }
