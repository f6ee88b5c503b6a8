"""Apply commands for the cluster's CA, gossip key rotation, API tokens and join tokens.

Events and rejections never contain a secret, only ids, roles and counts.
"""

import math
from hashlib import sha256

from msgspec.structs import replace

from gpulayer.core.cluster.access.agent_rights import refusal_of_work
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import (
    CreateJoinToken,
    CreateToken,
    FoundTrust,
    InstallKey,
    RetireKey,
    RevokeToken,
    SetQuota,
    UseKey,
)
from gpulayer.core.cluster.gateway.keys import surplus_key, without_expired_keys
from gpulayer.core.cluster.nodes.key_rotation import reaches_removed_node
from gpulayer.core.cluster.scheduling.owner_limits import set_quota
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.trust import JOIN_SECONDS_MAX, JOIN_USES_MAX, GossipKey, JoinToken, KeyRing, Rotation
from gpulayer.model.ids import NAME_PATTERN, TokenId
from gpulayer.model.state.cluster import ROLES, ClusterState, Token
from gpulayer.model.units import counted, format_duration

KEY_BYTES = 32


def key_id(secret: bytes) -> int:
    """The id of the gossip key with this secret."""
    return int.from_bytes(sha256(secret).digest()[:4], "big")


def shown_key(id: int) -> str:
    """Format a key id for display: `1a2b3c4d`."""
    return f"{id:08x}"


def found_trust(state: ClusterState, command: FoundTrust) -> Applied:
    if state.authority is not None:
        return rejected(state, "refused", "the cluster already has a certificate authority")
    if not command.authority.certificate_pem or not command.authority.private_key_pem:
        return rejected(state, "invalid_request", "a certificate authority needs a certificate and its key")
    wrong = _key_problem(command.key)
    if wrong:
        return rejected(state, "invalid_request", wrong)
    key = replace(command.key, installed_at_utc=state.time_utc)
    ring = KeyRing(version=1, keys=(key,), changed_at_utc=state.time_utc)
    founded = replace(state, authority=command.authority, key_ring=ring)
    text = f"certificate authority created; gossip is encrypted with key {shown_key(key.id)}"
    event = event_of(founded, "trust.founded", text, data=(("key", shown_key(key.id)),))
    return Applied(state=founded, result=Accepted(), events=(event,))


def install_key(state: ClusterState, command: InstallKey) -> Applied:
    ring = state.key_ring
    if state.authority is None:
        return rejected(state, "refused", "the cluster has no gossip key to rotate", "restart the daemon")
    if ring.rotation:
        step = (
            "is being distributed" if ring.rotation == "installing" else "is active, and the old key is still accepted"
        )
        newest = ring.keys[-1 if ring.rotation == "installing" else 0]
        return rejected(
            state,
            "refused",
            "a key rotation has been in progress for "
            f"{format_duration(max(0.0, state.time_utc - ring.changed_at_utc))}: key {shown_key(newest.id)} "
            f"{step}",
            "check its progress with gpulayer cluster status",
        )
    wrong = _key_problem(command.key)
    if wrong:
        return rejected(state, "invalid_request", wrong)
    if any(key.id == command.key.id for key in ring.keys):
        return rejected(
            state, "refused", f"key {shown_key(command.key.id)} is already in the key ring", "generate another key"
        )
    key = replace(command.key, installed_at_utc=state.time_utc)
    if reaches_removed_node(state):
        state = replace(state, key_ring=replace(ring, exposed=(*ring.exposed, key.id)))
    text = f"distributing gossip key {shown_key(key.id)}; it becomes active once every live node has it"
    return _rotated(state, (*ring.keys, key), "installing", "key.installed", text, key.id)


def use_key(state: ClusterState, command: UseKey) -> Applied:
    ring = state.key_ring
    if ring.keys and ring.keys[0].id == command.key_id:
        return Applied(state=state, result=Accepted())
    if ring.rotation != "installing" or ring.keys[-1].id != command.key_id:
        return rejected(state, "refused", f"key {shown_key(command.key_id)} is not installed", "install it first")
    text = f"gossip key {shown_key(command.key_id)} is active; the old key is still accepted"
    return _rotated(state, (ring.keys[-1], *ring.keys[:-1]), "using", "key.used", text, command.key_id)


def retire_key(state: ClusterState, command: RetireKey) -> Applied:
    ring = state.key_ring
    if all(key.id != command.key_id for key in ring.keys):
        return Applied(state=state, result=Accepted())
    if ring.rotation != "using" or ring.keys[0].id == command.key_id:
        return rejected(
            state,
            "refused",
            f"key {shown_key(command.key_id)} cannot be retired: "
            + ("it is the active key" if ring.keys[0].id == command.key_id else "it is still being distributed"),
            "activate another key first",
        )
    left = tuple(key for key in ring.keys if key.id != command.key_id)
    text = f"gossip key {shown_key(command.key_id)} retired"
    return _rotated(state, left, "using" if len(left) > 1 else "", "key.retired", text, command.key_id)


def _rotated(
    state: ClusterState, keys: tuple[GossipKey, ...], rotation: Rotation, kind: str, text: str, key: int
) -> Applied:
    ring = replace(
        state.key_ring, version=state.key_ring.version + 1, keys=keys, rotation=rotation, changed_at_utc=state.time_utc
    )
    exposed = tuple(sorted(each.id for each in keys if each.id in ring.exposed))
    turned = replace(state, key_ring=replace(ring, exposed=exposed))
    event = event_of(turned, kind, text, data=(("key", shown_key(key)), ("version", str(ring.version))))
    return Applied(state=turned, result=Accepted(), events=(event,))


def _key_problem(key: GossipKey) -> str:
    if len(key.secret) != KEY_BYTES:
        return f"a gossip key must have {KEY_BYTES} bytes, not {len(key.secret)}"
    if key.id != key_id(key.secret):
        return f"key id {shown_key(key.id)} does not match its secret"
    return ""


def create_token(state: ClusterState, command: CreateToken) -> Applied:
    if command.role not in ROLES or command.role == "agent":  # which takes CreateAgent
        return rejected(state, "invalid_request", f"unknown role {command.role!r}", "use " + ", ".join(ROLES))
    if command.job and (command.role != "invoke" or not NAME_PATTERN.fullmatch(command.job)):
        return rejected(
            state,
            "invalid_request",
            "only an invoke token can be limited to a service",
            "use --role invoke and the name of a service",
        )
    needs_name = command.role in ("user", "consumer")
    if (command.user or needs_name) and not USER_PATTERN.fullmatch(command.user):
        return rejected(state, "invalid_request", "the token needs a valid user name", "use --user NAME")
    wrong = _reject_invalid_token(state, command.token, command.digest)
    if wrong is not None:
        return wrong
    if (refusal := refusal_of_work(state, command.agent)) is not None:
        return Applied(state=state, result=refusal)
    token = Token(
        id=command.token,
        role=command.role,
        digest=command.digest,
        label=command.label,
        job=command.job,
        user=command.user,
        expires_at_utc=command.expires_at_utc,
        created_at_utc=state.time_utc,
        rules=command.rules,
        asked_until_utc=command.asked_until_utc,
        agent=command.agent,
    )
    created = replace(state, tokens={**without_expired_keys(state), token.id: token})
    if token.role == "invoke" and (wrong_count := surplus_key(created, token)) is not None:
        return Applied(state=state, result=wrong_count)
    label = f" ({token.label})" if token.label else ""
    scope = ""
    if token.job:
        scope = f" for service {token.job}"
    elif token.user:
        scope = f" for {token.user}"
    event = event_of(created, "token.created", f"token {token.id}{label} with role {token.role} created{scope}")
    if command.max_gpus_milli is None:
        return Applied(state=created, result=Accepted(), events=(event,))
    limited = set_quota(created, SetQuota(owner=token.owner, gpus_milli=command.max_gpus_milli))
    if isinstance(limited.result, Rejected):
        return Applied(state=state, result=limited.result)
    return replace(limited, events=(event, *limited.events))


def create_join_token(state: ClusterState, command: CreateJoinToken) -> Applied:
    if state.authority is None:
        return rejected(
            state, "refused", "the cluster has no certificate authority, so no node can join", "restart the daemon"
        )
    if not 1 <= command.uses <= JOIN_USES_MAX:
        return rejected(
            state,
            "invalid_request",
            f"a join token must have 1 to {JOIN_USES_MAX} uses, not {command.uses}",
            "set --uses within that range",
        )
    node = state.nodes.get(command.node) if command.node is not None else None
    if command.node is not None and node is None:
        return rejected(state, "not_found", f"node {command.node} not found", "see gpulayer node list")
    if node is not None and command.uses != 1:
        return rejected(
            state,
            "invalid_request",
            f"a join token for one node must have one use, not {command.uses}",
            "omit --uses, or omit --node to create a token for several new hosts",
        )
    lasts = command.expires_at_utc - state.time_utc
    if not (math.isfinite(lasts) and 0 < lasts <= JOIN_SECONDS_MAX):
        return rejected(
            state,
            "invalid_request",
            "a join token's lifetime must be positive and at most 30 days",
            "set a lifetime such as --for 1h",
        )
    wrong = _reject_invalid_token(state, command.token, command.digest)
    if wrong is not None:
        return wrong
    token = JoinToken(
        id=command.token,
        digest=command.digest,
        uses_left=command.uses,
        created_at_utc=state.time_utc,
        expires_at_utc=command.expires_at_utc,
        node=command.node,
    )
    created = replace(state, join_tokens={**state.join_tokens, token.id: token})
    whom = counted(token.uses_left, "host") if node is None else f"node {node.name} to rejoin"
    text = f"join token {token.id} created for {whom}, valid for {format_duration(lasts)}"
    event = event_of(created, "join_token.created", text, node=node.name if node is not None else "")
    return Applied(state=created, result=Accepted(), events=(event,))


def revoke_token(state: ClusterState, command: RevokeToken) -> Applied:
    if command.token in state.tokens:
        tokens = {id: token for id, token in state.tokens.items() if id != command.token}
        revoked = replace(state, tokens=tokens)
        event = event_of(revoked, "token.revoked", f"token {command.token} revoked")
        return Applied(state=revoked, result=Accepted(), events=(event,))
    if command.token in state.join_tokens:
        join_tokens = {id: token for id, token in state.join_tokens.items() if id != command.token}
        revoked = replace(state, join_tokens=join_tokens)
        event = event_of(revoked, "join_token.revoked", f"join token {command.token} revoked")
        return Applied(state=revoked, result=Accepted(), events=(event,))
    return rejected(state, "not_found", f"token {command.token} not found", "see gpulayer token list")


def _reject_invalid_token(state: ClusterState, id: TokenId, digest: str) -> Applied | None:
    if not id or not digest:
        return rejected(state, "invalid_request", "a token needs an id and a digest")
    if id in state.tokens or id in state.join_tokens:
        return rejected(state, "refused", f"token id {id} is already in use", "create the token again")
    return None


def check_trust(state: ClusterState) -> None:
    """Assert the invariants of keys and tokens."""
    ring = state.key_ring
    assert (state.authority is None) == (not ring.keys), "an authority without a gossip key, or the reverse"
    assert (ring.version > 0) == bool(ring.keys), f"key ring version {ring.version} with {len(ring.keys)} keys"
    ids = [key.id for key in ring.keys]
    assert len(set(ids)) == len(ids), f"a key is in the ring twice: {ids}"
    assert (len(ids) > 1) == bool(ring.rotation), f"{len(ids)} keys, rotation {ring.rotation!r}"
    assert len(ids) <= 2, f"{len(ids)} keys in the ring"
    assert set(ring.exposed) <= set(ids), f"the exposed keys {ring.exposed} are not all in the ring"
    assert not state.tokens.keys() & state.join_tokens.keys(), "a token id is used for both kinds"
    for id, token in state.join_tokens.items():
        assert token.id == id, f"join token {token.id} is stored under {id}"
        assert token.uses_left >= 0, f"join token {id} has {token.uses_left} uses left"
        assert token.node is None or token.node in state.nodes, f"join token {id} is for unknown node {token.node}"
        assert token.node is None or token.uses_left <= 1, f"join token {id} for one node has {token.uses_left} uses"
        named = [use for use in token.spent if use[1]]
        assert len(set(named)) == len(named), f"join token {id} was spent twice by one node for one key"
