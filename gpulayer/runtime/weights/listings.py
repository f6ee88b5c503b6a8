"""Share listings of the hub among requests. A long listing outlives its request, which the client repeats."""

import math
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field

import trio

from gpulayer.model.errors import STILL_LISTING, Refused
from gpulayer.model.trees.weights import Reference
from gpulayer.runtime.weights.hub import RESOLVE_SECONDS_MAX, Hub, Listing, Token

# A silent hub has failed by then, and the client has not yet given up.
WAIT_SECONDS_MAX = RESOLVE_SECONDS_MAX + 1.0
# The jobs of a sweep share one request to the hub.
KEPT_SECONDS = 10.0
# A slow listing is kept this many times its duration, because the repeated request may first wait for others.
KEPT_DURATIONS = 4
KEPT_MAX = 16

type _Key = tuple[Reference, Token, str | None]


@dataclass
class _Entry:
    done: trio.Event = field(default_factory=trio.Event)
    result: Listing | Exception | None = None
    expires_at: float = math.inf


class Listings:
    def __init__(self, hub: Hub, start_soon: Callable[..., None]) -> None:
        self._hub = hub
        self._start_soon = start_soon
        self._entries: dict[_Key, _Entry] = {}

    async def get(self, reference: Reference, token: Token, describe: str | None) -> Listing:
        """Raises GpulayerError, with the code STILL_LISTING if the listing continues."""
        self._forget_old()
        key = (reference, token, describe)
        if (entry := self._entries.get(key)) is None:
            entry = self._entries[key] = _Entry()
            self._start_soon(self._list, key, entry)
        with trio.move_on_after(WAIT_SECONDS_MAX):
            await entry.done.wait()
        if entry.result is None:
            text = f"the hub is still listing the files of {reference.name}"
            raise Refused(text, hint="repeat the request; the listing continues", code=STILL_LISTING)
        if isinstance(entry.result, Exception):
            raise copy(entry.result)  # callers amend their errors
        return entry.result

    def _forget_old(self) -> None:
        finished = [key for key, entry in self._entries.items() if entry.done.is_set()]
        for key in finished:
            if key in finished[:-KEPT_MAX] or self._entries[key].expires_at < trio.current_time():
                del self._entries[key]

    async def _list(self, key: _Key, entry: _Entry) -> None:
        reference, token, describe = key
        began = trio.current_time()
        try:
            entry.result = await self._hub.list(reference, token, describe=describe)
        except Exception as error:  # noqa: BLE001  # the requests raise it
            entry.result = error
            del self._entries[key]
        seconds = trio.current_time() - began
        entry.expires_at = trio.current_time() + (KEPT_DURATIONS * seconds if seconds > KEPT_SECONDS else KEPT_SECONDS)
        entry.done.set()
