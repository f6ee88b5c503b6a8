"""What a case is, and how it states its figures and its verdict."""

import time
from collections.abc import Callable
from typing import NamedTuple

POLL_SECONDS = 0.2


class Case(NamedTuple):
    run: Callable
    """It gets a Trial."""
    seconds: int
    """Its time limit."""

    @property
    def name(self):
        return self.run.__name__

    @property
    def summary(self):
        return self.run.__doc__.partition("\n")[0]


def case(*, seconds):
    return lambda function: Case(function, seconds)


class Skipped(Exception):
    """The host lacks something that the case needs."""


class Trial:
    """One run of a case. A check that fails does not end it, because a later figure may explain the failure."""

    def __init__(self, host, directory, logs, send):
        self.host = host
        self.directory = directory
        self.logs = logs
        """The directory of the report, for files that belong to it."""
        self._send = send

    def figure(self, name, value):
        """Put a figure into the report at once, and return it."""
        self._send("figure", name, round(value, 2) if isinstance(value, float) else value)
        return value

    def expect(self, claim, holds):
        if not holds:
            self._send("failure", claim, None)

    def expect_of_card(self, claim, holds):
        """Check what only a real card can show. `holds` is a function, because the null GPU's garbage may break it."""
        if self.host.is_null_gpu:
            self.leave_unjudged(claim)
        else:
            self.expect(claim, holds())

    def leave_unjudged(self, claim):
        self._send("unjudged", claim, None)


def wait_for(function, seconds=None):
    """Return the function's first true value, or its last one after `seconds`. The case's time limit ends any wait."""
    began = time.monotonic()
    while not (value := function()):
        if seconds is not None and time.monotonic() - began > seconds:
            break
        time.sleep(POLL_SECONDS)
    return value
