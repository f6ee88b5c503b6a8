"""Hold the descriptors of an attempt's device locks, so that its GPUs stay locked while no daemon runs."""

import os


class HeldLocks:
    def __init__(self) -> None:
        self.fds: dict[str, int] = {}
        """By the name that the daemon has given to each lock."""

    def release(self, names: list[str]) -> None:
        for name in names:
            if name in self.fds:
                os.close(self.fds.pop(name))

    def release_all(self) -> None:
        self.release(list(self.fds))
