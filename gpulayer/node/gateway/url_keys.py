"""Carry the keys of the routes' URLs from the leader to every gateway, encrypted until they reach a worker's memory.

    secret in the log ── the leader ──> UrlTarget.key in the catalog, also on disk ── a daemon ──> UrlKey for a worker

Any node may serve any route, and all get the same catalog. So a value is encrypted with a key that every member has
in its trust directory and no other host has: one derived from the gossip key. A value under a key file stays as it is.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from gpulayer.model.access.trust import KeyRing
from gpulayer.model.ids import JobId
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.url_target import KEY_BYTES_MAX, UrlTarget, why_not_a_key
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.pki.secret_keys import SecretKey, opened_by_member, sealed_for_members
from gpulayer.wire.gateway import UrlKey

_TAG_BYTES = 16


class UrlKeySealer:
    """Runs on the leader, for every new state. It encrypts again only after a change that matters."""

    def __init__(self) -> None:
        self._source: tuple[object, ...] = ()
        self._routes: dict[str, ModelRoute] = {}

    def with_keys(self, state: ClusterState) -> ClusterState:
        """Return a state from which to derive the catalog."""
        if not any(route.urls for route in state.routes.values()):
            return state
        if (source := (state.routes, state.secrets, state.key_ring, state.authority)) != self._source:
            self._source = source
            self._routes = {
                name: replace(route, urls=tuple(_with_key(state, each) for each in route.urls))
                for name, route in state.routes.items()
            }
        return replace(state, routes=self._routes)


def _with_key(state: ClusterState, target: UrlTarget) -> UrlTarget:
    secret = state.secrets.get(target.secret_owner, {}).get(target.secret)
    if secret is None or len((value := secret.versions[-1].value).ciphertext) > KEY_BYTES_MAX + _TAG_BYTES:
        return target
    return replace(target, key=sealed_for_members(value, state.authority, state.key_ring))


def opened_keys(routes: Iterable[ModelRoute], ring: KeyRing, file_keys: Sequence[SecretKey]) -> dict[JobId, UrlKey]:
    """Return the key of each URL that has a secret, or why this node has none."""
    return {each.id: _opened(each, ring, file_keys) for route in routes for each in route.urls if each.secret}


def _opened(target: UrlTarget, ring: KeyRing, file_keys: Sequence[SecretKey]) -> UrlKey:
    if target.key is None:
        return UrlKey(problem=f"secret {target.secret} is missing, or longer than {KEY_BYTES_MAX} bytes")
    if (value := opened_by_member(target.key, ring, file_keys)) is None:
        return UrlKey(
            problem=f"this node cannot decrypt secret {target.secret}, because it lacks key {target.key.key_id}"
        )
    if problem := why_not_a_key(value):
        return UrlKey(problem=f"secret {target.secret} {problem}")
    return UrlKey(value=value.encode())
