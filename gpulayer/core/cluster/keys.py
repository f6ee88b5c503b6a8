"""The rules for creating a gateway key, and for changing its limits."""

from __future__ import annotations

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import SetLimits
from gpulayer.core.cluster.exposure import catalog_overflow
from gpulayer.model.cluster import ClusterState, Token
from gpulayer.model.gateway import KEYS_MAX
from gpulayer.model.keys import OWN_KEYS_MAX, KeyRules


def without_expired_keys(state: ClusterState) -> ClusterState:
    """Remove the keys that have expired, such as those of the web page. Their counts stay."""
    tokens = {
        id: token
        for id, token in state.tokens.items()
        if token.rules is None or token.expires_at_utc is None or token.expires_at_utc > state.time_utc
    }
    return replace(state, tokens=tokens)


def surplus_key(state: ClusterState, new: Token) -> Rejected | None:
    """Return a rejection if a state with the new key has too many."""
    keys, hint = (
        [each for each in state.tokens.values() if each.role == "invoke"],
        "revoke unused ones with gpulayer token revoke",
    )
    if len(keys) > KEYS_MAX:
        return Rejected(
            code="refused", message=f"the cluster has {KEYS_MAX} invoke tokens, which is the limit", hint=hint
        )
    if new.rules is None:
        return None
    own = sum(
        each.rules is not None and each.rules.is_own_only and each.rules.owner == new.rules.owner for each in keys
    )
    if new.rules.is_own_only and own > OWN_KEYS_MAX:
        message = f"{new.rules.owner} has created {OWN_KEYS_MAX} keys, which is the limit"
        return Rejected(code="refused", message=message, hint=hint)
    return catalog_overflow(state)


def set_limits(state: ClusterState, command: SetLimits) -> Applied:
    key = state.tokens.get(command.token)
    if key is None or key.role != "invoke":
        return rejected(state, "not_found", f"there is no key {command.token}", "see gpulayer token list")
    key = replace(key, rules=replace(key.rules or KeyRules(), limits=command.limits))
    changed = replace(state, tokens={**state.tokens, key.id: key})
    if (full := catalog_overflow(changed)) is not None:
        return Applied(state=state, result=full)
    event = event_of(state, "token.changed", f"the limits of key {key.id} were changed")
    return Applied(state=changed, result=Accepted(), events=(event,))
