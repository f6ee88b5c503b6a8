"""Refuse the requests of a person who is suspended, removed or past their end date, whatever their credential is.

Most nodes have no log. They ask the leader about a person once, and keep the answer until the catalog, which the
leader pushes to every node, has another `standings_version`. While nobody is restricted, they ask nothing.
"""

import time
from collections import OrderedDict
from contextlib import suppress

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.auth import APPROVED_MAX, LOOKUPS_AT_A_TIME_MAX
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.operations import Operation
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.model.access.standing import UNRESTRICTED, Standing, checksum_of, standing_of
from gpulayer.model.errors import Unreachable

# During an outage, people must still be able to read the status and their logs.
LOOKUP_SECONDS_MAX = 1.0
RECHECK_SECONDS = 0.5


class _Known(Struct, frozen=True):
    standing: Standing
    version: int


class _Person(Struct, frozen=True):
    name: str


@peer_call("standing", method="GET", is_for_leader=True)
async def person_standing(node: NodeFacade, person: _Person) -> Standing:
    return standing_of(node.cluster.state, person.name)


def depends_on_standing(caller: Caller, operation: Operation) -> bool:
    """Root, the daemon's account and other nodes always get in. A job that is left running may go on with its steps."""
    is_local_admin = caller.role == "admin" and not caller.digest
    is_own_business = caller.job is not None and operation.jobs == "self"
    return not (is_local_admin or is_own_business or operation.role == "public")


class Standings:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._known: OrderedDict[str, _Known] = OrderedDict()
        self._lookups = trio.CapacityLimiter(LOOKUPS_AT_A_TIME_MAX)

    async def admit(self, caller: Caller) -> Standing:
        """Return the standing of an active person. Raises PermissionDenied for any other."""
        standing = _as_for(caller, await self._current(caller))
        if (refusal := standing.refusal(caller.name, time.time())) is not None:
            raise refusal
        return standing

    async def wait_until_refused(self, caller: Caller) -> None:
        while True:
            await trio.sleep(RECHECK_SECONDS)
            if not _is_active(caller, await self._current(caller)):
                return

    async def _current(self, caller: Caller) -> Standing:
        name = caller.name
        cluster = self._node.cluster
        if cluster.leads:
            self._known.pop(name, None)
            return standing_of(cluster.state, name)
        version = self._node.catalog.value.standings_version
        known = self._known.get(name, _Known(UNRESTRICTED, 0))
        # A refusal is confirmed each time, so that a person gets in as soon as they are restored.
        if known.version == version and _is_active(caller, known.standing):
            return known.standing
        with trio.move_on_after(LOOKUP_SECONDS_MAX), suppress(Unreachable):
            return await self._ask(name, version)
        standing = standing_of(cluster.state, name) if cluster.has_log else known.standing
        is_outdated = _is_active(caller, standing) and checksum_of(name) in self._node.catalog.value.locked_out
        return Standing(is_suspended=True) if is_outdated else standing

    async def _ask(self, name: str, version: int) -> Standing:
        async with self._lookups:
            standing = await person_standing.on_leader(self._node, _Person(name))
        self._known[name] = _Known(standing, version)
        self._known.move_to_end(name)
        if len(self._known) > APPROVED_MAX:
            self._known.popitem(last=False)
        return standing


def _as_for(caller: Caller, standing: Standing) -> Standing:
    return standing if caller.digest else standing.without_token(time.time())


def _is_active(caller: Caller, standing: Standing) -> bool:
    return _as_for(caller, standing).state_at(time.time()) == "active"
