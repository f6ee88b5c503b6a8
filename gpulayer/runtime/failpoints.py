"""Provide named points at which a test can kill, fail or delay this process.

`GPULAYER_FAILPOINTS="log.before_commit=kill:3,log.after_commit=sleep:0.5"` is read once, at import:

- `kill` or `kill:N`: send SIGKILL to this process on the Nth hit;
- `error` or `error:N`: raise OSError (EIO) from the Nth hit on, like a broken disk;
- `hang` or `hang:N`: never return, from the Nth hit on;
- `sleep:SECONDS`: sleep on every hit.

Failpoints are present in production, so that tests run the shipped code. An unarmed one costs a single check.
"""

import errno
import os
import signal
import time
from dataclasses import dataclass, field
from threading import Lock
from typing import Literal, cast

VARIABLE = "GPULAYER_FAILPOINTS"


@dataclass(slots=True)
class Armed:
    """The action of one failpoint. `reached` counts its hits across all threads."""

    act: Literal["kill", "error", "hang", "sleep"]
    at: int = 1
    seconds: float = 0.0
    reached: int = 0
    lock: Lock = field(default_factory=Lock, repr=False, compare=False)


def parse(text: str) -> dict[str, Armed]:
    """Parse the variable's value. Raises ValueError, so that a typo cannot make a test pass."""
    armed: dict[str, Armed] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, what = part.partition("=")
        act, _, number = what.partition(":")
        try:
            if not name or not equals:
                raise ValueError
            if act == "sleep":
                armed[name] = Armed(act="sleep", seconds=float(number))
            elif act in ("kill", "error", "hang"):
                armed[name] = Armed(act=cast(Literal["kill", "error", "hang"], act), at=int(number or "1"))
            else:
                raise ValueError
        except ValueError:
            raise ValueError(
                f"{VARIABLE}: cannot parse {part!r}; use NAME=kill, NAME=kill:3, NAME=error:1, NAME=hang:1 or "
                "NAME=sleep:0.5"
            ) from None
    return armed


_armed = parse(os.environ.get(VARIABLE, ""))


def failpoint(name: str) -> None:
    """Perform the action that is armed for `name`, if any."""
    if _armed:
        _reach(_armed.get(name))


def _reach(point: Armed | None) -> None:
    if point is None:
        return
    with point.lock:
        point.reached += 1
        reached = point.reached
    match point.act:
        case "kill":
            if reached == point.at:
                os.kill(os.getpid(), signal.SIGKILL)
        case "error":
            if reached >= point.at:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        case "hang":
            while reached >= point.at:
                time.sleep(3600.0)
        case "sleep":
            time.sleep(point.seconds)
