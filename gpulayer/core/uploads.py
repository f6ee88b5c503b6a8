"""Remember which chunks each user has sent to this node.

Chunks are shared by content. Without this record, a user who learns a digest could run, and so read, another's files.
It is kept in memory: a user whose entries are gone sends those chunks again.
"""

from collections import OrderedDict
from collections.abc import Iterable

# About 40 MB when full, and several times the chunks of the largest bundle.
ENTRIES_MAX = 250_000


class Uploads:
    def __init__(self) -> None:
        self._entries: OrderedDict[str, None] = OrderedDict()

    def add_chunk(self, user: str, digest: str) -> None:
        self._add(f"{digest} {user}")

    def unsent(self, user: str, digests: Iterable[str]) -> list[str]:
        """Return the chunks that the user has not sent. The others become the most recently used."""
        found = []
        for digest in digests:
            if (key := f"{digest} {user}") in self._entries:
                self._entries.move_to_end(key)
            else:
                found.append(digest)
        return found

    def add_bundle(self, user: str, digest: str) -> None:
        """Record that the user has sent every chunk of a bundle."""
        self._add(f"bundle {digest} {user}")

    def has_bundle(self, user: str, digest: str) -> bool:
        return f"bundle {digest} {user}" in self._entries

    def _add(self, key: str) -> None:
        self._entries[key] = None
        self._entries.move_to_end(key)
        if len(self._entries) > ENTRIES_MAX:
            self._entries.popitem(last=False)
