"""gpulayer policy show and set."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import Json
from gpulayer.cli.render import print_json, print_line
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import format_duration, parse_duration

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.access import PolicyJson


def policy_show(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show the cluster's policy."""
    _print(connection.client().policy(), json=json)


def policy_set(
    *,
    half_life: str | None = None,
    idle_timeout: str | None = None,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Change the fair share's half-life, or the default idle timeout.

    Parameters
    ----------
    half_life
        After this long, such as 7d, an owner's past GPU time counts half in the queue. At 0 it does not count.
    idle_timeout
        End jobs whose GPUs have been unused for this long, such as 2h, including those that are running. Services with
        --model or --max-replicas are exempt. 0 turns it off.
    """
    if half_life is None and idle_timeout is None:
        raise InvalidRequest("nothing to set", hint="add --half-life or --idle-timeout")
    changed = connection.client().set_policy(
        half_life_seconds=None if half_life is None else parse_duration(half_life, "--half-life"),
        idle_timeout_seconds=None if idle_timeout is None else parse_duration(idle_timeout, "--idle-timeout"),
    )
    _print(changed, json=json)


def _print(policy: PolicyJson, *, json: bool) -> None:
    if json:
        print_json(policy)
        return
    for name, seconds in (("half-life", policy["half_life_seconds"]), ("idle timeout", policy["idle_timeout_seconds"])):
        print_line(f"{name}: {format_duration(seconds) if seconds else 'off'}")
