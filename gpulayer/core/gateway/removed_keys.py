"""Remember the owners of removed keys, to name them in the records of refused requests. Pure.

Workers never get these keys, so none of them can grant access.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.serving.gateway import GatewayKey
from gpulayer.model.serving.request_record import RequestRecord

REMOVED_KEYS_MAX = 2000


class RemovedKey(Struct, frozen=True, gc=False):
    digest: str
    id: str
    owner: str
    expires_at_utc: float | None


class RemovedKeys:
    def __init__(self, valid: tuple[GatewayKey, ...]) -> None:
        self._valid = valid
        self._by_digest: dict[str, RemovedKey] = {}

    def __iter__(self) -> Iterator[RemovedKey]:
        return iter(self._by_digest.values())

    def add(self, key: RemovedKey) -> None:
        self._by_digest[key.digest] = key
        if len(self._by_digest) > REMOVED_KEYS_MAX:
            del self._by_digest[next(iter(self._by_digest))]

    def update(self, valid: tuple[GatewayKey, ...]) -> list[RemovedKey]:
        """Take the current keys, and return those that have been removed since the previous call."""
        if valid is self._valid:
            return []
        digests = {key.digest for key in valid}
        gone = (key for key in self._valid if key.digest not in digests)
        removed = [RemovedKey(key.digest, key.id, key.rules.owner, key.expires_at_utc) for key in gone]
        self._valid = valid
        for key in removed:
            self.add(key)
        return removed

    def attributed(self, record: RequestRecord) -> RequestRecord:
        """Return the record without its digest, and with the key's id and owner if those are known."""
        key = self._by_digest.get(record.unknown_digest)
        if key is None:
            return replace(record, unknown_digest="")
        has_expired = key.expires_at_utc is not None and key.expires_at_utc <= record.ended_at_utc
        cause = "has expired" if has_expired else "was revoked, or its owner was removed"
        reason = f"{record.reason} (the key {cause})"
        return replace(record, unknown_digest="", owner=key.owner, key=key.id, reason=reason)
