"""Apply a token that comes with a request at a unix socket, where the caller's account would need none.

`GPULAYER_TOKEN=READ_ONLY gpulayer job cancel train` must be refused on the daemon's host as it is anywhere else. But
that variable may also be left over from another cluster, and must then lock nobody out of their own daemon.
"""

from msgspec.structs import replace
from starlette.datastructures import Headers

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.auth import TokenValidator, caller_of, digest_in
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.problems import NotAuthenticated
from gpulayer.model.access.headers import AGENT_PREFIX, REQUIRED, TOKEN_HEADER
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.errors import Unreachable


def is_token_required(headers: Headers) -> bool:
    return headers.get(TOKEN_HEADER) == REQUIRED


async def token_or_account(
    node: NodeFacade, tokens: TokenValidator, headers: Headers, account: Caller, *, is_read: bool
) -> Caller:
    if is_token_required(headers):
        return await tokens.validate(digest_in(headers))
    if "authorization" not in headers:
        return account
    if headers["authorization"].partition(" ")[2].strip().startswith(AGENT_PREFIX):
        return await _agent(tokens, digest_in(headers))
    try:
        caller = await _validated(node, tokens, digest_in(headers))
    except NotAuthenticated:
        return replace(account, has_ignored_token=True)
    except Unreachable as error:
        # The token may be valid, and then it must change nothing with the account's rights.
        if is_read:
            return account
        error.hint = "to use the rights of your account, unset GPULAYER_TOKEN"
        raise
    if caller.role == "invoke":
        return replace(account, has_ignored_token=True)
    # An admin's token without a user would change no right, but would hide the account's own secrets and jobs.
    is_equivalent = caller.role == account.role == "admin" and not USER_PATTERN.fullmatch(caller.name)
    return account if is_equivalent else caller


async def _agent(tokens: TokenValidator, digest: str) -> Caller:
    """An agent whose token has ended must not go on with the rights of the person's account."""
    try:
        return await tokens.validate(digest)
    except NotAuthenticated as error:
        if error.field == "token":
            raise
        message = "$GPULAYER_TOKEN is no valid token of an agent: it has ended, or is not for this cluster or this job"
        raise NotAuthenticated(message, hint="only a person can create another token", field="token") from None


async def _validated(node: NodeFacade, tokens: TokenValidator, digest: str) -> Caller:
    try:
        return await tokens.validate(digest)
    except Unreachable:
        if node.cluster.has_log:
            caller_of(digest, node)  # raises for a token that is not this cluster's
        raise
