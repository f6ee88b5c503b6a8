"""Know which sandboxes of this node are the source or the target of a transfer, from its start to its end.

The daemon holds this knowledge itself. A lock of the process that reads the files would end too early: that process
passes the descriptor of a large file and exits, and the receiver only then asks for disk space.
"""

import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager


class Transfers:
    """Any thread may call the methods. The names are those of sandboxes, such as j-abcdefghij.0.1."""

    def __init__(self, owner_of: Callable[[str], str] = str) -> None:
        """`owner_of` returns the sandbox that owns another one's working directory."""
        self._owner_of = owner_of
        self._lock = threading.Lock()
        self._counts = Counter[str]()

    def __contains__(self, name: object) -> bool:
        """Does not block."""
        return name in self._counts

    @contextmanager
    def holding(self, names: Collection[str]) -> Iterator[None]:
        """Keep these sandboxes' files in place. Check afterwards that they exist. Blocks for at most a rename."""
        # A first attempt owns its directory, which spares a large array as many system calls.
        names = {*names, *(self._owner_of(name) for name in names if not name.endswith(".1"))}
        with self._lock:
            self._counts.update(names)
        try:
            yield
        finally:
            with self._lock:
                self._counts -= Counter(names)

    @contextmanager
    def excluded_from(self, name: str) -> Iterator[None]:
        """Let no transfer begin while the caller renames a sandbox's directory. Raises BlockingIOError during one."""
        with self._lock:
            if name in self._counts:
                raise BlockingIOError(f"{name} is being copied")
            yield
