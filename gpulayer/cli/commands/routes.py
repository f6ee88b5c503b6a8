"""gpulayer route list, set and remove.

A *route* tells the gateway where to send the requests for one model name. For example, after `route set chat llm=95
llm-new=5 --fallback llm-small`, the *targets* llm and llm-new get 95 % and 5 % of the requests for chat. The *fallback*
has a `share` of 0, and is tried only if the targets fail. A target that no longer exists is `missing`.
"""

import re
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.gateway.url_options import certificates_in
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_table
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.serving.url_target import is_url, parsed_url
from gpulayer.model.units import format_latency, parse_duration
lazy from gpulayer.wire.api.responses.inference import RecentTraffic, RouteJson

# The default of a flag for which --FLAG=false differs from no flag.
_OMITTED: Any = None


@Help(examples={"List the routes.": "gpulayer route list"})
def route_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the routes, and compare the errors and latency of their services over the last 10 minutes."""
    found = connection.client().routes()
    print_json(found) if json else print_routes(found)


@Help(
    examples={
        "Give a model a second name.": "gpulayer route set chat Qwen/Qwen3-8B",
        "Send 5 % of its requests to a new service.": "gpulayer route set chat llm=95 llm-new=5",
        "Use a smaller model when the first is not ready.": "gpulayer route set chat llm --fallback llm-small",
    },
    arguments="TARGET…",
    common_options="--fallback --shared --update --model --secret",
)
def route_set(
    name: str,
    /,
    *target: str,
    fallback: Annotated[tuple[str, ...], Parameter(negative=(), show_default=False)] = (),
    shared: Annotated[bool, Parameter(negative=(), show_default=False)] = _OMITTED,
    update: Annotated[bool, Parameter(negative=())] = False,
    model: str | None = None,
    secret: str | None = None,
    ca: str | None = None,
    timeout: str | None = None,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Send the requests for a model name to other models, services or URLs. Nothing restarts.

    It replaces the whole route, unless you add --update.

    Parameters
    ----------
    name
        The model that clients ask for. It may be a name that is served already.
    target
        A model, a service, another route, or the base URL of a server outside the cluster. Give several with weights,
        as in llm=95 llm-new=5. NAME@OWNER selects that owner's, as in llm@alice=5. A target that the route already has
        keeps its owner.
    fallback
        Try this when the targets have no ready replica, or fail before their answer begins. Repeat it for more.
    shared
        Let every user's own keys use this route. It does not open a private service.
    update
        Keep the targets and options that this command does not name.
    model
        For a URL: the server's name for the model. Default: the route's name.
    secret
        For a URL: the name of your secret that holds the server's key, from `gpulayer secret set`.
    ca
        For a URL: a PEM file with the certificates to trust instead of the system's.
    timeout
        For a URL: how long the server may stay silent before the request moves on. Default: 5m.
    """
    if not target and not update:
        raise InvalidRequest(
            "the route has no target", hint="add a model or a service, as in gpulayer route set chat llm"
        )
    weights = _weights_of(target)
    authorities = None if ca is None else certificates_in(ca)
    seconds = None if timeout is None else parse_duration(timeout, "--timeout")
    client = connection.client()
    if update:
        change = partial(client.update_route, name, weights or None, fallbacks=fallback or None, shared=shared)
    else:
        change = partial(client.set_route, name, weights, fallbacks=fallback, shared=bool(shared))
    made = change(model=model, secret=secret, ca=authorities, timeout_seconds=seconds)
    print_json(made) if json else print_routes([made])
    if redirected := made.get("redirected"):
        note(f"note: the target {name} of {', '.join(redirected)} now means this route")
    for text in made.get("notes", ()):
        note(f"note: {text}")
    if warning := made.get("warning"):
        note(f"warning: {warning}")


def _weights_of(targets: Sequence[str]) -> dict[str, int]:
    """Parse arguments such as `llm=90 new=10`. Either every target has a weight, or none."""
    for text in filter(is_url, targets):
        url = re.sub(r"=[0-9]+%?\Z", "", text) if _has_weight(text) else text
        parsed_url(url)  # the errors below would quote a key in its query
    weights: dict[str, int] = {}
    for text in targets:
        other, equals, weight = text.rpartition("=") if _has_weight(text) else (text, "", "1")
        if not re.fullmatch(r"[0-9]{1,7}%?", weight):
            raise InvalidRequest(
                f"{text!r:.200} has no valid weight", hint="use a whole number from 0 on, as in llm=90"
            )
        if other in weights:
            raise InvalidRequest(f"{other!r:.200} is given twice", hint="remove one of them")
        if not equals and any(map(_has_weight, targets)):
            raise InvalidRequest(f"{other!r:.200} has no weight, but another target has", hint="give each target one")
        weights[other] = int(weight.rstrip("%"))
    return weights


@Help(examples={"Remove a route.": "gpulayer route remove chat"})
def route_remove(name: str, /, *, connection: Connection = LOCAL) -> None:
    """Remove a route.

    Parameters
    ----------
    name
        A name from `gpulayer route list`.
    """
    connection.client().remove_route(name)
    note(f"removed the route {name}")


def _has_weight(target: str) -> bool:
    return "=" in target.replace("?api-version=", "", 1)


def print_routes(routes: Sequence[RouteJson]) -> None:
    headers: tuple[str, ...] = ("ROUTE", "SHARE", "JOB", "MODEL", "OWNER")
    has_traffic = any(each["traffic"] for route in routes for each in route["services"])
    has_traffic |= any(each.get("traffic") for route in routes for each in route.get("urls", ()))
    headers += ("REQUESTS", "ERRORS", "MEDIAN", "95TH", "FIRST BYTE") if has_traffic else ()
    has_notes = any(route.get("shared") or route.get("urls") for route in routes)
    rows = [
        Row((*cells[: len(headers)], *([", ".join(notes) or "-"] if has_notes else [])))
        for route in sorted(routes, key=lambda route: route["name"])
        for cells, notes in _rows(route)
    ]
    headers += ("NOTE",) if has_notes else ()
    print_table(headers, rows, names=("ROUTE", "JOB", "MODEL", "OWNER"), is_whole_elsewhere=True)
    if has_traffic:
        note("the figures are of all requests to each target in the last 10 minutes, by this route or any other name")


def _rows(route: RouteJson) -> list[tuple[tuple[str, ...], list[str]]]:
    """Return the cells and the notes of each target: the weighted ones, the fallbacks, and then the missing ones."""
    name = route["name"]
    shared = ["shared"] if route.get("shared") else []
    rows = [
        (
            (
                name,
                _share(each["share"]),
                each["job"],
                each["model"],
                each.get("owner") or "-",
                *_traffic_cells(each["traffic"]),
            ),
            shared,
        )
        for each in route["services"]
    ]
    rows += [
        (
            (
                name,
                _share(each["share"]),
                each["url"],
                each["model"],
                each["owner"] or "-",
                *_traffic_cells(each.get("traffic")),
            ),
            [*shared, "leaves the cluster"],
        )
        for each in route.get("urls", ())
    ]
    rows.sort(key=lambda row: row[0][1] == _share(0))
    return rows + [((name, "missing", "-", target, "-", *_traffic_cells(None)), shared) for target in route["missing"]]


def _share(share: float) -> str:
    return f"{100 * share:.3g}%" if share else "fallback"


def _traffic_cells(traffic: RecentTraffic | None) -> tuple[str, ...]:
    if traffic is None:
        return ("-",) * 5
    errors = f"{100 * traffic['errors'] / traffic['requests']:.3g}%" if traffic["requests"] else "-"
    times = traffic["latency_p50_seconds"], traffic["latency_p95_seconds"], traffic["first_byte_p50_seconds"]
    return str(traffic["requests"]), errors, *("-" if each is None else format_latency(each) for each in times)
