"""The rules for creating a gateway key, and for changing its limits."""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import SetLimits
from gpulayer.core.cluster.gateway.exposure import catalog_overflow, key_bytes
from gpulayer.model import history
from gpulayer.model.access.keys import FIRST_OWNER, OWN_KEYS_MAX, KeyRules
from gpulayer.model.access.logins import expiry_of, is_renewable, logins_by_name
from gpulayer.model.ids import TokenId
from gpulayer.model.serving.gateway import CATALOG_BYTES_MAX, KEY_BYTES_MAX, KEYS_MAX, UNSHARDED_KEYS_MAX, shard_of
from gpulayer.model.state.cluster import ClusterState, Job, Token

_OWNER_LIMITS_BYTES = 170
_REVOKE_SOME = "revoke unused ones with gpulayer token revoke"


def without_expired_keys(state: ClusterState) -> dict[TokenId, Token]:
    """Drop the keys that have expired, such as those of the web UI, unless an extension may bring them back."""
    expired = [each for each in state.tokens.values() if each.rules is not None and expiry_of(each) <= state.time_utc]
    logins = logins_by_name(state) if expired and history.keeps_extendable_keys(state) else {}
    kept = dict(state.tokens)
    for key in expired:
        if not is_renewable(key, logins.get(key.holder, []), state.time_utc):
            del kept[key.id]
    return kept


def opens_any_owner(key: Token) -> bool:
    """Return whether a key names a service but not its owner, as only an old key does."""
    return bool(key.job) and (key.rules is None or key.rules.job_owner is None)


def with_keys_bound(state: ClusterState, job: Job) -> ClusterState:
    """Bind the keys that were created before their service to its owner."""
    if not job.spec.is_exposed:
        return state
    # An agent's key for an earlier service of this name must not open its person's.
    outdated = {id for id, key in state.tokens.items() if key.job == job.name and key.agent not in (None, job.agent)}
    if outdated:
        state = replace(state, tokens={id: key for id, key in state.tokens.items() if id not in outdated})
    bound = {
        id: replace(key, rules=replace(key.rules, job_owner=job.owner))
        for id, key in state.tokens.items()
        if key.job == job.name and key.rules is not None and key.rules.job_owner == FIRST_OWNER
    }
    return replace(state, tokens={**state.tokens, **bound}) if bound else state


def with_keys_following(state: ClusterState, job: Job, former_owner: str) -> ClusterState:
    """Keep a model open to the keys that depend on its owner, such as the one that `serve` has printed."""
    tokens = dict(state.tokens)
    for id, key in state.tokens.items():
        if (rules := key.rules) is None:
            continue
        if (key.job, rules.job_owner) == (job.name, former_owner):
            tokens[id] = replace(key, rules=replace(rules, job_owner=job.owner))
        elif (rules.scope, rules.owner) == ("own_models", former_owner):
            live = (each for each in rules.given_away if each in state.job_table.active)
            tokens[id] = replace(key, rules=replace(rules, given_away=tuple(sorted({*live, job.id}))))
    return replace(state, tokens=tokens)


def surplus_key(state: ClusterState, new: Token) -> Rejected | None:
    """Return a rejection if a state with the new key has too many."""
    keys = [each for each in state.tokens.values() if each.role == "invoke"]
    most = KEYS_MAX if history.shards_keys(state) else UNSHARDED_KEYS_MAX
    if len(keys) > most:
        message = f"the cluster has {most} invoke tokens, which is the limit"
        return Rejected(code="refused", message=message, hint=_REVOKE_SOME)
    if new.rules is None:
        return None
    valid = [each for each in keys if each.id == new.id or expiry_of(each) > state.time_utc]
    own = sum(
        each.rules is not None and each.rules.is_own_only and each.rules.owner == new.rules.owner for each in valid
    )
    if new.rules.is_own_only and own > OWN_KEYS_MAX:
        message = f"{new.rules.owner} has created {OWN_KEYS_MAX} keys, which is the limit"
        return Rejected(code="refused", message=message, hint=_REVOKE_SOME)
    return _overflow(state, new)


def _overflow(state: ClusterState, changed: Token) -> Rejected | None:
    """Return a rejection if the keys could outgrow a link's queue, or the changed key's shard a frame."""
    if not history.shards_keys(state):
        return catalog_overflow(state)
    sizes = {id: key_bytes(each) + _OWNER_LIMITS_BYTES for id, each in state.tokens.items() if each.role == "invoke"}
    total = sum(sizes.values())
    shard = shard_of(changed.id)
    fits_frame = total <= CATALOG_BYTES_MAX or (
        sum(size for id, size in sizes.items() if shard_of(id) == shard) <= CATALOG_BYTES_MAX
    )
    if total <= KEY_BYTES_MAX and fits_frame:
        return None
    message = "the gateways' list of keys, with the names of their models, would be too large"
    return Rejected(code="refused", message=message, hint=_REVOKE_SOME)


def set_limits(state: ClusterState, command: SetLimits) -> Applied:
    key = state.tokens.get(command.token)
    if key is None or key.role != "invoke":
        return rejected(state, "not_found", f"there is no key {command.token}", "see gpulayer token list")
    key = replace(key, rules=replace(key.rules or KeyRules(), limits=command.limits))
    if command.label is not None:
        key = replace(key, label=command.label)
    changed = replace(state, tokens={**state.tokens, key.id: key})
    if (full := _overflow(changed, key)) is not None:
        return Applied(state=state, result=full)
    event = event_of(state, "token.changed", f"the limits of key {key.id} were changed")
    return Applied(state=changed, result=Accepted(), events=(event,))
