"""Tell a busy server from a hung one after a health check has timed out. Pure.

A saturated engine may leave the check waiting while it streams tokens to its clients. A hung engine's HTTP front end
may still answer metrics scrapes and send response headers, but it does so at once. Only data that is sent well after
the request has arrived shows that the engine is working.
"""

from collections.abc import Iterable

from msgspec import Struct

RESPONSE_DELAY_SECONDS_MIN = 1.0


class Traffic(Struct, frozen=True, kw_only=True):
    """When one established connection to the run's port last carried data in each direction."""

    sent_seconds_ago: float
    received_seconds_ago: float
    is_retransmitting: bool = False
    """The kernel is resending old data to a client that has vanished, which says nothing about the server."""


def is_streaming(connections: Iterable[Traffic], probe_seconds: float) -> bool:
    """Return whether the run has streamed a response during a probe that began `probe_seconds` ago."""
    return any(
        each.sent_seconds_ago <= probe_seconds
        and each.received_seconds_ago - each.sent_seconds_ago >= RESPONSE_DELAY_SECONDS_MIN
        and not each.is_retransmitting
        for each in connections
    )
