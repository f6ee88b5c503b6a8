"""Space the polls of a run for which requests may be waiting. Pure."""

import math

# A poll adds at most this part to the time that a run has taken so far.
DELAY_PART = 1 / 400
SECONDS_MAX = 1 / 4


def poll_seconds(elapsed_seconds: float, *, least: float) -> float:
    """Return the time until the next poll. It is a power of two, so that the polls of many runs coincide."""
    seconds = min(max(least, elapsed_seconds * DELAY_PART), SECONDS_MAX)
    return float(2 ** math.floor(math.log2(seconds)))
