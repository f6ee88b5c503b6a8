"""Ask the nodes which Unix accounts they have for some people. core/views/account_outlook.py draws the conclusions."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec
import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of, views_of
from gpulayer.api.jobs.replica_owner import LOCAL_PREFIX
from gpulayer.api.monitoring.series import parsed_peer_body
from gpulayer.core.cluster.access.uids import gets_created_account
from gpulayer.core.views.account_outlook import AccountFacts, missing_account_notes, sharing_notes
from gpulayer.model.access.people import CLASS_MAX
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.state.cluster import Job
from gpulayer.wire.api.fields import Json

PATH = LOCAL_PREFIX + "account-facts"
# The user database may be a directory service. A node that takes longer is left out.
SECONDS_MAX = 2.0
SECONDS_PER_NAME = 0.02
# The web UI polls a notebook, so one that has no node yet asks only a sample.
NOTEBOOK_NODES_MAX = 8


class _Wanted(Struct, frozen=True):
    users: Annotated[tuple[str, ...], Meta(max_length=CLASS_MAX)]
    attempt: str = ""
    """If this attempt has an account on the node, that account counts instead of the user database."""


class _PeerBody(Struct, frozen=True):
    of: _Wanted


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
    found: dict[str, dict[str, AccountFacts]] = {}

    async def ask(id: NodeId) -> None:
        with suppress(GpulayerError, OSError, msgspec.ValidationError):
            if id == node.node_id:
                found[names[id]] = await _own_facts(node, wanted)
                return
            response = await views_of(request).owners.ask(id, PATH, msgspec.to_builtins(wanted), seconds)
            found[names[id]] = msgspec.convert(response, dict[str, AccountFacts])

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for id in names:
                nursery.start_soon(ask, id)
    return Survey(found, sorted(name for name in names.values() if name not in found))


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


async def _own_facts(node: NodeFacade, wanted: _Wanted) -> dict[str, AccountFacts]:
    supervisor = node.replicas.supervisor
    if (recorded := supervisor.account_facts(wanted.attempt)) is not None:
        return dict.fromkeys(wanted.users, recorded)
    return await supervisor.accounts.facts(wanted.users)


@operation("POST", PATH, role="peer", served_by="any_node", raw_body="internal")
async def peer_account_facts(request: Request) -> Json:
    """For `{"of": {"users": [...]}}`, return which account this node has for each user."""
    return dict(msgspec.to_builtins(await _own_facts(node_of(request), parsed_peer_body(request, _PeerBody).of)))
