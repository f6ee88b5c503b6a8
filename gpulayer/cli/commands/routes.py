"""gpulayer route list, set and remove."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.options import Json, needing_current_version
from gpulayer.cli.parameter import Parameter
from gpulayer.cli.render import Row, note, print_json, print_table
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import format_latency

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.inference import RecentTraffic, RouteJson


def route_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the routes, and compare the errors and latency of their services over the last 10 minutes."""
    with needing_current_version("routes"):
        found = connection.client().routes()
    print_json(found) if json else print_routes(found)


def route_set(
    name: str,
    /,
    *target: str,
    fallback: Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)] = (),
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Send the requests for a model name to other models or services. Nothing restarts.

    Parameters
    ----------
    name
        The model that clients ask for. It may be a name that is served already.
    target
        A model, a service or another route. Give several with weights, as in llm=95 llm-new=5. NAME@OWNER selects that
        owner's, as in llm@alice=5. A target that the route already has keeps its owner.
    fallback
        Try this when the targets have no ready replica, or fail before their first byte. Repeat it for more.
    """
    if not target:
        raise InvalidRequest(
            "the route has no target", hint="add a model or a service, as in gpulayer route set chat llm"
        )
    weights: dict[str, int] = {}
    for text in target:
        other, equals, weight = text.rpartition("=") if "=" in text else (text, "", "1")
        if not re.fullmatch(r"[0-9]{1,7}%?", weight):
            raise InvalidRequest(
                f"{text!r:.200} has no valid weight", hint="use a whole number from 0 on, as in llm=90"
            )
        if other in weights:
            raise InvalidRequest(f"{other!r:.200} is given twice", hint="remove one of them")
        if not equals and any("=" in each for each in target):
            raise InvalidRequest(f"{other!r:.200} has no weight, but another target has", hint="give each target one")
        weights[other] = int(weight.rstrip("%"))
    made = connection.client().set_route(name, weights, fallbacks=fallback)
    print_json(made) if json else print_routes([made])
    if redirected := made.get("redirected"):
        note(f"note: the target {name} of {', '.join(redirected)} now means this route")


def route_remove(name: str, /, *, connection: Connection = LOCAL) -> None:
    """Remove a route.

    Parameters
    ----------
    name
        A name from `gpulayer route list`.
    """
    connection.client().remove_route(name)
    note(f"removed the route {name}")


def print_routes(routes: Sequence[RouteJson]) -> None:
    headers: tuple[str, ...] = ("ROUTE", "SHARE", "JOB", "MODEL", "OWNER")
    rows = [
        (
            route["name"],
            f"{100 * each['share']:.3g}%" if each["share"] else "fallback",
            each["job"],
            each["model"],
            each.get("owner") or "-",
            *_cells(each["traffic"]),
        )
        for route in routes
        for each in route["services"]
    ]
    rows += [(route["name"], "missing", "-", name, "-", *_cells(None)) for route in routes for name in route["missing"]]
    if any(each["traffic"] for route in routes for each in route["services"]):
        headers += ("REQUESTS", "ERRORS", "MEDIAN", "95TH", "FIRST BYTE")
    cells = [Row(row[: len(headers)]) for row in sorted(rows, key=lambda row: row[0])]
    print_table(headers, cells, names=("ROUTE", "JOB", "MODEL", "OWNER"), is_whole_elsewhere=True)


def _cells(traffic: RecentTraffic | None) -> tuple[str, ...]:
    if traffic is None:
        return ("-",) * 5
    errors = f"{100 * traffic['errors'] / traffic['requests']:.3g}%" if traffic["requests"] else "-"
    times = traffic["latency_p50_seconds"], traffic["latency_p95_seconds"], traffic["first_byte_p50_seconds"]
    return str(traffic["requests"]), errors, *("-" if each is None else format_latency(each) for each in times)
