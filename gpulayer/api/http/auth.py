"""Who asks, and what may they? Tokens are judged by the log, and so by the leader; any other node asks it.

What crosses to it is the digest of a secret, as the log holds it, never the secret.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from collections import OrderedDict
from typing import cast

import trio
from msgspec import Struct
from starlette.datastructures import Headers

from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.operations import Operation
from gpulayer.api.http.problems import NotAuthenticated, no_such_path
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.model.cluster import ROLES, ClusterState, Role, Token
from gpulayer.model.errors import PermissionDenied, Unreachable
from gpulayer.model.ids import TokenId
from gpulayer.model.token_cache import APPROVED_SECONDS, APPROVED_SECONDS_ALONE
from gpulayer.wire.peer.messages import RequestHead

APPROVED_MAX = 1024
# Strangers with made-up tokens must not keep the leader, or the links to it, busy.
QUESTIONS_AT_A_TIME_MAX = 8
TOKEN_PATH = "/v1/local/token"


class Caller(Struct, frozen=True, kw_only=True):
    role: Role
    token: TokenId | None = None
    """None: it needed none."""
    digest: str = ""
    """Of the token's secret."""
    is_node: bool = False


ADMIN = Caller(role="admin")
"""Whoever can open the unix socket, here or at the node that passed the request on."""
NODE = Caller(role="admin", is_node=True)
"""Another daemon of the cluster, with a question of its own."""


class _Approved(Struct, frozen=True):
    caller: Caller
    at: float


class Tokens:
    """Judges tokens at one node."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._approved: OrderedDict[str, _Approved] = OrderedDict()
        self._questions = trio.CapacityLimiter(QUESTIONS_AT_A_TIME_MAX)

    async def judge(self, digest: str) -> Caller:
        """NotAuthenticated for an unknown one; Unreachable where it is not known here and no leader can be asked."""
        if self._node.leads:
            return caller_of(digest, self._node.state)
        known = self._known(digest, APPROVED_SECONDS)
        if known is not None:
            return known
        async with self._questions:
            # Somebody else may have asked the same meanwhile.
            known = self._known(digest, APPROVED_SECONDS)
            return known if known is not None else await self._ask(digest)

    async def wait_until_refused(self, caller: Caller) -> None:
        """For what goes on for long: returns once the token is good no more."""
        seen = self._node.version_of_view
        while True:
            if self._node.leads:
                if caller.token not in self._node.state.tokens:
                    return
                seen = await self._node.wait_for_change(seen)
                continue
            await trio.sleep(APPROVED_SECONDS)
            try:
                await self.judge(caller.digest)
            except (NotAuthenticated, Unreachable):
                return

    def _known(self, digest: str, seconds: float) -> Caller | None:
        found = self._approved.get(digest)
        return found.caller if found is not None and trio.current_time() - found.at <= seconds else None

    async def _ask(self, digest: str) -> Caller:
        head = RequestHead(method="GET", path=TOKEN_PATH, query="", headers=(), role="node", token_digest=digest)
        try:
            document = json.loads(await ask_leader(self._node, head))
        except NotAuthenticated:
            self._approved.pop(digest, None)
            raise
        except Unreachable as error:
            if self._node.leads:  # by the election that was waited for
                return caller_of(digest, self._node.state)
            known = self._known(digest, APPROVED_SECONDS_ALONE)
            if known is None:
                raise Unreachable(
                    f"this token cannot be checked here, where it was not used lately: {error.message}",
                    hint="try again, or another node with --url; or go to a host (ssh) and ask there, which takes no "
                    "token",
                    code=error.code,
                ) from error
            return known
        caller = Caller(role=cast(Role, document["role"]), token=TokenId(document["id"]), digest=digest)
        self._approved[digest] = _Approved(caller, trio.current_time())
        self._approved.move_to_end(digest)
        if len(self._approved) > APPROVED_MAX:
            self._approved.popitem(last=False)
        return caller


def digest_in(headers: Headers) -> str:
    """sha256 of the secret that the header brings, hex; NotAuthenticated where there is none."""
    given = headers.getlist("authorization")
    scheme, _, secret = (given[0] if len(given) == 1 else "").partition(" ")
    if scheme.lower() != "bearer" or not secret.strip():
        raise NotAuthenticated(
            "this needs a token", hint="send Authorization: Bearer TOKEN; gpulayer token create makes one"
        )
    return hashlib.sha256(secret.strip().encode("latin-1", "replace")).hexdigest()


def caller_of(digest: str, state: ClusterState) -> Caller:
    found: Token | None = None
    # All of them, so that the time tells nothing about which one it was.
    for token in state.tokens.values():
        if hmac.compare_digest(token.digest, digest):
            found = token
    if found is None:
        raise NotAuthenticated(
            "this token is not known here", hint="it may be revoked; gpulayer token create makes one"
        )
    return Caller(role=found.role, token=found.id, digest=digest)


def check_role(caller: Caller | None, operation: Operation) -> None:
    """Raise unless the caller may use the operation. This is the only place where a role is checked."""
    needed = operation.role
    if needed == "public":
        return
    assert caller is not None
    if needed == "peer":
        if not caller.is_node:
            raise no_such_path(operation.path)
    elif ROLES.index(caller.role) > ROLES.index(needed):
        raise PermissionDenied(
            f"{operation.method} {operation.path} needs the role {needed}, but this token has {caller.role}",
            hint=f"ask an admin for a token: gpulayer token create --role {needed}",
            parameters={"role": caller.role, "needed": needed},
        )
