"""Ask the nodes which Unix accounts reach their daemons without a token. Only each host's user database knows that."""

import grp
import os
import pwd
from contextlib import suppress
from urllib.parse import urlencode

import msgspec
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.local_callers import admin_name
from gpulayer.api.http.to_leader import ask_node
from gpulayer.core.views.people import LocalAccounts
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.people import is_derived_name
from gpulayer.model.errors import GpulayerError
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/local/accounts"
# The user database may be a directory service. A node that takes longer is left out.
SECONDS_MAX = 2.0
MEMBERS_MAX = 5000
_lookups = trio.CapacityLimiter(2)


async def accounts_by_node(node: NodeFacade, name: str = "") -> dict[str, LocalAccounts]:
    """Return the accounts of the nodes that respond. With `name`, only that account is looked up in the groups."""
    found: dict[str, LocalAccounts] = {}
    head = RequestHead(method="GET", path=PATH, query=urlencode({"name": name}), headers=(), role="node")

    async def ask(other: NodeView) -> None:
        with suppress(GpulayerError, msgspec.DecodeError):  # it has just failed
            found[other.name] = msgspec.json.decode(await ask_node(node.peers, other.id, head), type=LocalAccounts)

    with trio.move_on_after(SECONDS_MAX):
        async with trio.open_nursery() as nursery:
            for other in node.peers.table().nodes.values():
                if other.state == "alive" and not other.is_self:
                    nursery.start_soon(ask, other)
            found[node.node_name] = await own_accounts(node, name)
    return found


async def own_accounts(node: NodeFacade, name: str) -> LocalAccounts:
    admin = admin_name(os.geteuid())
    if not node.user_group:
        return LocalAccounts(admin=admin)
    names = await trio.to_thread.run_sync(_members, node.user_group, name, limiter=_lookups, abandon_on_cancel=True)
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
