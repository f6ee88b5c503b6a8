"""Authenticate API tokens and check roles.

The replicated state holds the token digests, so the leader validates tokens and other nodes ask it. Only a token's
digest is sent between nodes, never its secret.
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
# Limits the load that invalid tokens can put on the leader and its links.
LOOKUPS_AT_A_TIME_MAX = 8
TOKEN_PATH = "/v1/local/token"


class Caller(Struct, frozen=True, kw_only=True):
    """The authenticated sender of a request."""

    role: Role
    token: TokenId | None = None
    """None if the caller needed no token."""
    digest: str = ""
    """The digest of the token's secret."""
    is_node: bool = False


ADMIN = Caller(role="admin")
"""A user of the unix socket, on this node or on the one that forwarded the request."""
NODE = Caller(role="admin", is_node=True)
"""Another daemon of the cluster, acting for itself."""


class _Approved(Struct, frozen=True):
    caller: Caller
    at: float


class TokenValidator:
    """Validates tokens, and caches the leader's approvals."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._approved: OrderedDict[str, _Approved] = OrderedDict()
        self._lookups = trio.CapacityLimiter(LOOKUPS_AT_A_TIME_MAX)

    async def validate(self, digest: str) -> Caller:
        """Return a token's caller. Raises NotAuthenticated, or Unreachable if it is uncached and there is no leader."""
        if self._node.leads:
            return caller_of(digest, self._node.state)
        known = self._known(digest, APPROVED_SECONDS)
        if known is not None:
            return known
        async with self._lookups:
            # A concurrent request may have validated it meanwhile.
            known = self._known(digest, APPROVED_SECONDS)
            return known if known is not None else await self._ask(digest)

    async def wait_for_revocation(self, caller: Caller) -> None:
        """Wait until the token is revoked or can no longer be validated. Streams end then."""
        seen = self._node.version_of_view
        while True:
            if self._node.leads:
                if caller.token not in self._node.state.tokens:
                    return
                seen = await self._node.wait_for_change(seen)
                continue
            await trio.sleep(APPROVED_SECONDS)
            try:
                await self.validate(caller.digest)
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
            if self._node.leads:  # it won the election that the request waited for
                return caller_of(digest, self._node.state)
            known = self._known(digest, APPROVED_SECONDS_ALONE)
            if known is None:
                raise Unreachable(
                    f"cannot validate a token that was not recently used on this node: {error.message}",
                    hint=(
                        "try again, choose another node with --url, or run the command on a cluster host, which "
                        "needs no token"
                    ),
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
    """Return the SHA-256 digest of the bearer token in hex. Raises NotAuthenticated if there is none."""
    given = headers.getlist("authorization")
    scheme, _, secret = (given[0] if len(given) == 1 else "").partition(" ")
    if scheme.lower() != "bearer" or not secret.strip():
        raise NotAuthenticated(
            "this request needs a token", hint="send Authorization: Bearer TOKEN; gpulayer token create issues one"
        )
    return hashlib.sha256(secret.strip().encode("latin-1", "replace")).hexdigest()


def caller_of(digest: str, state: ClusterState) -> Caller:
    found: Token | None = None
    # Compare with every token, so that timing does not reveal which one matched.
    for token in state.tokens.values():
        if hmac.compare_digest(token.digest, digest):
            found = token
    if found is None:
        raise NotAuthenticated(
            "this token is unknown", hint="it may have been revoked; gpulayer token create issues a new one"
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
    elif caller.role == "invoke":
        raise PermissionDenied(
            "this token has the role invoke, which can only call services through a gateway",
            hint=f"send it to the service's URL; for the API, use gpulayer token create --role {needed}",
            parameters={"role": caller.role, "needed": needed},
        )
    elif ROLES.index(caller.role) > ROLES.index(needed):
        raise PermissionDenied(
            f"{operation.method} {operation.path} needs the role {needed}, but this token has {caller.role}",
            hint=f"ask an admin for a token: gpulayer token create --role {needed}",
            parameters={"role": caller.role, "needed": needed},
        )
