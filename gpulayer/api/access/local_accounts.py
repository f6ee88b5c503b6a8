"""Ask the nodes which Unix accounts reach their daemons without a token. Only each host's user database knows that."""

import grp
import os
import pwd

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.local_callers import admin_name
from gpulayer.api.http.peer_calls import nodes_that_are, peer_call
from gpulayer.core.views.people import LocalAccounts
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.people import is_derived_name

# The user database may be a directory service. A node that takes longer is left out.
SECONDS_MAX = 2.0
MEMBERS_MAX = 5000
_lookups = trio.CapacityLimiter(2)


class _Wanted(Struct, frozen=True):
    name: str
    """If set, only this account is looked up in the groups."""


async def accounts_by_node(node: NodeFacade, name: str = "") -> dict[str, LocalAccounts]:
    """Return the accounts of the nodes that respond, by the node's name."""
    nodes = node.peers.table().nodes
    questions = dict.fromkeys(nodes_that_are(node, "alive"), _Wanted(name))
    answers = await _accounts.on_each(node, questions, within_seconds=SECONDS_MAX)
    return {nodes[id].name: accounts for id, accounts in answers.found.items()}


@peer_call("accounts", method="GET")
async def _accounts(node: NodeFacade, wanted: _Wanted) -> LocalAccounts:
    admin = admin_name(os.geteuid())
    if not node.user_group:
        return LocalAccounts(admin=admin)
    names = await trio.to_thread.run_sync(
        _members, node.user_group, wanted.name, limiter=_lookups, abandon_on_cancel=True
    )
    valid = sorted(each for each in names if USER_PATTERN.fullmatch(each) and not is_derived_name(each))
    return LocalAccounts(admin=admin, members=tuple(valid[:MEMBERS_MAX]))


def _members(group_name: str, only: str) -> set[str]:
    try:
        group = grp.getgrnam(group_name)
        if not only:
            return {*group.gr_mem, *(each.pw_name for each in pwd.getpwall() if each.pw_gid == group.gr_gid)}
        # A directory service may refuse to list its accounts, but it answers for one.
        return {only} if group.gr_gid in os.getgrouplist(only, pwd.getpwnam(only).pw_gid) else set()
    except KeyError:
        return set()
