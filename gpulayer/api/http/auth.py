"""Authenticate API tokens.

The replicated state holds the token digests, so the leader validates tokens and other nodes ask it. Only a token's
digest is sent between nodes, never its secret.
"""

import hashlib
import json
import math
import time
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import cast

import trio
from msgspec import Struct
from starlette.datastructures import Headers

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.cancellation import cancel_after
from gpulayer.api.http.problems import NotAuthenticated
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.core.root_jobs import is_kept_from_root
from gpulayer.model.access.logins import deserves_notice
from gpulayer.model.access.owners import token_owner
from gpulayer.model.access.standing import extension_hint
from gpulayer.model.access.token_cache import APPROVED_SECONDS, APPROVED_SECONDS_ALONE
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import TokenId
from gpulayer.model.state.cluster import Role, Token
from gpulayer.model.units import format_time
from gpulayer.wire.peer.messages import RequestHead

APPROVED_MAX = 1024
# Limits the load that invalid tokens can put on the leader and its links.
LOOKUPS_AT_A_TIME_MAX = 8
# How often a node without the log asks the leader about the token of an open stream or session.
RECHECK_SECONDS = 1.0
TOKEN_PATH = "/v1/local/token"


class _Approved(Struct, frozen=True):
    caller: Caller
    at: float
    was_in_log: bool
    """Whether this node's own log had the token. If it no longer does, the token was revoked."""


class TokenValidator:
    """Validates tokens, and caches the leader's approvals."""

    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._approved: OrderedDict[str, _Approved] = OrderedDict()
        # By whether they wait for an election, which must not delay the requests that can do without a leader.
        self._lookups = {is_patient: trio.CapacityLimiter(LOOKUPS_AT_A_TIME_MAX) for is_patient in (False, True)}

    async def validate(self, digest: str, *, age_seconds_max: float | None = None) -> Caller:
        """Return a token's caller. Raises NotAuthenticated, or Unreachable if it is uncached and there is no leader."""
        if self._node.cluster.leads:
            return caller_of(digest, self._node)
        seconds = APPROVED_SECONDS if age_seconds_max is None else age_seconds_max
        if (caller := self._unexpired(digest, seconds)) is None:
            is_patient = self._known(digest, APPROVED_SECONDS_ALONE) is None
            async with self._lookups[is_patient]:
                # A concurrent request may have validated it meanwhile.
                caller = self._unexpired(digest, seconds) or await self._ask_or_recall(digest, is_patient=is_patient)
        return _unless_expired(caller)

    async def confirm(self, caller: Caller, *, is_patient: bool) -> None:
        """Raise NotAuthenticated if the token was revoked before this call, and Unreachable if that is unknown."""
        try:
            if self._node.cluster.leads:
                await self._node.cluster.read()  # it may have been replaced without knowing
                caller_of(caller.digest, self._node)
            else:
                async with self._lookups[is_patient]:
                    await self._ask(caller.digest, is_patient=is_patient)
        except Unreachable as error:
            raise _not_validated("a token for a request that changes something", error) from error

    async def wait_for_revocation(self, caller: Caller) -> None:
        """Wait until the token is revoked, expires, or can no longer be validated. Streams and sessions end then."""
        async with trio.open_nursery() as nursery:
            cancel_after(nursery, partial(self._wait_until_unlisted, caller))
            cancel_after(nursery, partial(self._poll_until_refused, caller))

    async def _wait_until_unlisted(self, caller: Caller) -> None:
        """Wait until this node's own log has removed the token. The log may not have received the token yet."""
        changes = self._node.changes
        cluster = self._node.cluster
        await changes.wait_until(lambda: caller.token in cluster.state.tokens)
        await changes.wait_until(lambda: cluster.has_log and caller.token not in cluster.state.tokens)

    async def _poll_until_refused(self, caller: Caller) -> None:
        with suppress(NotAuthenticated, Unreachable):
            while True:
                await trio.sleep(RECHECK_SECONDS)
                await self.validate(caller.digest, age_seconds_max=RECHECK_SECONDS / 2)

    def _unexpired(self, digest: str, seconds: float) -> Caller | None:
        """Return a recent approval, unless its token has expired. An admin may have extended it since."""
        caller = self._known(digest, seconds)
        return caller if caller is not None and time.time() < (caller.expires_at_utc or math.inf) else None

    def _known(self, digest: str, seconds: float) -> Caller | None:
        found = self._approved.get(digest)
        if found is None or trio.current_time() - found.at > seconds:
            return None
        cluster = self._node.cluster
        is_revoked = found.was_in_log and cluster.has_log and found.caller.token not in cluster.state.tokens
        return None if is_revoked else found.caller

    async def _ask_or_recall(self, digest: str, *, is_patient: bool) -> Caller:
        try:
            return await self._ask(digest, is_patient=is_patient)
        except Unreachable as error:
            if (known := self._known(digest, APPROVED_SECONDS_ALONE)) is None:
                raise _not_validated("a token that was not recently used on this node", error) from error
            return known

    async def _ask(self, digest: str, *, is_patient: bool) -> Caller:
        head = RequestHead(method="GET", path=TOKEN_PATH, query="", headers=(), role="node", token_digest=digest)
        try:
            document = json.loads(await ask_leader(self._node, head, is_patient=is_patient))
        except NotAuthenticated:
            self._approved.pop(digest, None)
            raise
        except Unreachable:
            if not self._node.cluster.leads:
                raise
            return caller_of(digest, self._node)  # it won the election that the request waited for
        caller = Caller(
            role=cast(Role, document["role"]),
            name=document.get("name") or token_owner(document["id"]),
            token=TokenId(document["id"]),
            digest=digest,
            expires_at_utc=document.get("expires_at_utc"),
            access_ends_at_utc=document.get("access_ends_at_utc"),
            agent=document.get("agent"),
            avoids_root=document.get("avoids_root", False),
        )
        self._approved[digest] = _Approved(caller, trio.current_time(), caller.token in self._node.cluster.state.tokens)
        self._approved.move_to_end(digest)
        if len(self._approved) > APPROVED_MAX:
            self._approved.popitem(last=False)
        return caller


def _not_validated(what: str, cause: Unreachable) -> Unreachable:
    return Unreachable(
        f"cannot validate {what}: {cause.message}",
        hint="try again, choose another node with --url, or run the command on a cluster host, which needs no token",
        code=cause.code,
    )


def digest_in(headers: Headers) -> str:
    """Return the SHA-256 digest of the bearer token in hex. Raises NotAuthenticated if there is none."""
    given = headers.getlist("authorization")
    scheme, _, secret = (given[0] if len(given) == 1 else "").partition(" ")
    if scheme.lower() != "bearer" or not secret.strip():
        raise NotAuthenticated(
            "this request needs a token",
            hint="send Authorization: Bearer TOKEN; an admin issues one with gpulayer token create",
        )
    return hashlib.sha256(secret.strip().encode("latin-1", "replace")).hexdigest()


class _DigestIndex:
    """Finds a token by its digest. The time of a lookup can reveal only something about a digest, and no secret."""

    def __init__(self) -> None:
        self._tokens: Mapping[TokenId, Token] = {}
        self._by_digest: dict[str, Token] = {}

    def find(self, digest: str, tokens: Mapping[TokenId, Token]) -> Token | None:
        if tokens is not self._tokens:
            self._tokens, self._by_digest = tokens, {token.digest: token for token in tokens.values()}
        return self._by_digest.get(digest)


_INDEX = _DigestIndex()


def caller_of(digest: str, node: NodeFacade) -> Caller:
    """Return a token's caller from the node's own state. Raises NotAuthenticated."""
    found = _INDEX.find(digest, node.cluster.state.tokens)
    if found is None:
        raise NotAuthenticated(
            "this token is unknown",
            hint="it may have been revoked; sign in again, or ask an admin for one from gpulayer token create",
        )
    is_agent = found.role == "agent"
    caller = Caller(
        role=node.cluster.state.agents[found.id].role if is_agent else found.role,
        agent=found.id if is_agent else None,
        name=found.owner,
        token=found.id,
        digest=digest,
        expires_at_utc=found.expires_at_utc,
        access_ends_at_utc=found.expires_at_utc if deserves_notice(found) else None,
        avoids_root=is_kept_from_root(node.cluster.state, found),
    )
    return _unless_expired(caller)


def _unless_expired(caller: Caller) -> Caller:
    if caller.expires_at_utc is not None and caller.expires_at_utc <= time.time():
        when = format_time(caller.expires_at_utc, seen_from_utc=time.time())
        if caller.agent is not None:
            extension = f"gpulayer token update {caller.agent} --for TIME"
            hint = f"its jobs are stopped; only a person can create another token, or extend this one with {extension}"
            raise NotAuthenticated(f"this agent's token expired at {when}", hint=hint, field="token")
        is_extendable = caller.access_ends_at_utc is not None
        hint = extension_hint(caller.name) if is_extendable else "sign in again, or ask an admin for a new one"
        raise NotAuthenticated(f"this token expired at {when}", hint=hint, field="token" if is_extendable else None)
    return caller
