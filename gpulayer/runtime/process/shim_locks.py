"""Share an attempt's device locks with its shim, so that the devices stay locked if either process dies."""

from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.shim_link import REPLY_SECONDS_MAX, Json, ShimLink, ShimProcess


class ShimLocks:
    """Passes lock descriptors to and from the shim. Both methods raise ShimGone or ShimSilent."""

    def __init__(self, context: AttemptContext) -> None:
        self._context = context
        self._devices = context.host.devices
        self.holder: ShimProcess | None = None  # the shim that has copies of the current descriptors

    async def share(self, link: ShimLink) -> None:
        """Send the descriptors to the shim. Must be called before anything is executed."""
        if self.holder != link.shim and self._context.shares:
            await link.hold(self._devices.shared_fds(self._context.id), timeout_seconds=REPLY_SECONDS_MAX)
            self.holder = link.shim

    async def recover(self, link: ShimLink, hello: Json) -> None:
        """Fetch the descriptors of a reconnected shim. A shim that does not reply still holds its locks."""
        names = hello.get("held")
        devices = self._devices
        attempt = self._context.id
        if not isinstance(names, list) or self.holder == link.shim or hello.get("syncing") is True:
            return
        if names:
            devices.adopt_locks(attempt, await link.held(map(str, names), timeout_seconds=REPLY_SECONDS_MAX))
        if hello.get("gone") is not True:
            devices.relock(attempt, self._context.shares)
        if devices.shared_fds(attempt).keys() != set(names):
            await link.hold(devices.shared_fds(attempt), timeout_seconds=REPLY_SECONDS_MAX)
        self.holder = link.shim
