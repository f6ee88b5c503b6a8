"""The context that the services of a worker share."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from gpulayer.gateway.loop import Loop
from gpulayer.gateway.replicas.chooser_link import Dialer
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.address import Address

# An election or a daemon restart takes far less. After this long, requests that need a leader are not held.
LEADERLESS_SECONDS = 30.0


@dataclass(slots=True, kw_only=True)
class Context:
    """What the services of a worker share."""

    loop: Loop
    seed: int
    dialer: Dialer
    own_chooser: Address | None
    notify: Callable[..., None]
    """Logs an event with details."""
    warn: Callable[[JobId, str], None]
    """Tells a job, in its status, that connections were dropped."""
    on_held: Callable[[], None]
    demand_elsewhere: Callable[[str, float], int] = lambda _job, _now: 0
    leaderless_since: float | None = -math.inf
    has_daemon: bool = False
    env: dict[str, str] = field(default_factory=dict, repr=False)
    """The node's variables for proxies and CAs."""
    authorities: Callable[[Mapping[str, str]], str] = lambda _env: ""

    @property
    def is_leaderless(self) -> bool:
        return self.leaderless_since is not None and self.loop.now - self.leaderless_since > LEADERLESS_SECONDS
