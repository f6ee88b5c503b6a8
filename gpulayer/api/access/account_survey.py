"""Ask the nodes which Unix accounts they have for some people. core/views/account_outlook.py draws the conclusions."""

from collections.abc import Collection, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.access.uids import gets_created_account
from gpulayer.core.views.account_outlook import AccountFacts, missing_account_notes, sharing_notes
from gpulayer.model.access.people import CLASS_MAX
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.state.cluster import Job

# The user database may be a directory service. A node that takes longer is left out.
SECONDS_MAX = 2.0
SECONDS_PER_NAME = 0.02
# The web UI polls a notebook, so one that has no node yet asks only a sample.
NOTEBOOK_NODES_MAX = 8


class _Wanted(Struct, frozen=True):
    users: Annotated[tuple[str, ...], Meta(max_length=CLASS_MAX)]
    attempt: str = ""
    """If this attempt has an account on the node, that account counts instead of the user database."""


class Survey(NamedTuple):
    by_node: dict[str, dict[str, AccountFacts]]
    silent_nodes: list[str]
    """They are down or slow, or run a release that cannot answer."""

    def of(self, user: str) -> dict[str, AccountFacts]:
        return {node: facts[user] for node, facts in self.by_node.items() if user in facts}


async def survey(
    request: Request, users: Sequence[str], nodes: Collection[NodeId] | None = None, attempt: AttemptId | None = None
) -> Survey:
    """Ask `nodes`, or all of them."""
    node = node_of(request)
    members = node.cluster.state.nodes
    names = {id: member.name for id, member in members.items() if nodes is None or id in nodes}
    wanted = _Wanted(tuple(users), "" if attempt is None else str(attempt))
    seconds = SECONDS_MAX + SECONDS_PER_NAME * len(users)
    found, errors = await _facts.on_each(node, dict.fromkeys(names, wanted), within_seconds=seconds)
    return Survey({names[id]: facts for id, facts in found.items()}, sorted(names[id] for id in errors))


def notes_on_new_user(request: Request, user: str, found: Survey) -> list[str]:
    creates = node_of(request).cluster.state.uids.is_on
    notes = missing_account_notes(user, found.of(user), creates=creates)
    if notes and found.silent_nodes:
        notes.append(f"{found.silent_nodes[0]} has not said which accounts it has, and may have one for {user}")
    return notes


async def notes_on_sharing(request: Request, name: str, user: str | None, job: Job | None) -> list[str]:
    """Say who shares the account of the notebook `name`, which may not exist yet."""
    state = node_of(request).cluster.state
    creates = state.uids.is_on if job is None else gets_created_account(state, job)
    if user is None or creates:
        return []
    instance = None if job is None else job.replicas[0].assignment
    if instance is None:
        found = await survey(request, [user], sorted(state.nodes)[:NOTEBOOK_NODES_MAX])
    else:
        found = await survey(request, [user], [instance.node], instance.id)
    return sharing_notes(name, found.of(user), creates=creates, is_set=state.uids.is_on)


@urgent_call("account-facts", seconds=SECONDS_MAX + SECONDS_PER_NAME * CLASS_MAX)
async def _facts(node: NodeFacade, wanted: _Wanted) -> dict[str, AccountFacts]:
    supervisor = node.replicas.supervisor
    if (recorded := supervisor.account_facts(wanted.attempt)) is not None:
        return dict.fromkeys(wanted.users, recorded)
    return await supervisor.accounts.facts(wanted.users)
