"""Define what all state machines in core share.

`step(event, now)` returns effects in execution order, and `deadline` is when the machine needs a Tick (infinite when
idle). The same events at the same instants give the same effects. A late or duplicate Tick is harmless.
"""

from msgspec import Struct


class Tick(Struct, frozen=True, kw_only=True):
    """The deadline has passed."""
