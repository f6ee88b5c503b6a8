"""gpulayer status and events.

An upgrade needs `status` to work with every older daemon. So its keys are read with `get` if one of those omits them.
"""

from collections.abc import Iterable, Sequence
from typing import Literal

from gpulayer.cli.commands.nodes import NODE_HEADERS, is_troubled, node_cells, print_devices, troubles
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Follow, Json, JsonLines
from gpulayer.cli.render import (
    Row,
    job_state,
    location,
    pairs,
    print_json,
    print_line,
    print_now,
    print_table,
    print_wrapped,
    reason_text,
    utc,
)
from gpulayer.cli.scheduling.outlook import start_by_text
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.node_types import GpuCount
lazy from gpulayer.wire.api.responses.cluster import EventJson, StatusJson

# Larger clusters list only the nodes that have a problem.
NODES_EACH_MAX = 12
TROUBLED_SHOWN_MAX = 10
SERVICES_SHOWN_MAX = 10
PROBLEMS_SHOWN_MAX = 5


@Help(examples={"Show the cluster.": "gpulayer status"})
def status(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """Show the cluster on one screen: nodes, GPUs, services, and what is queued and why.

    Any node responds from its own view. Only the leader knows the queue.
    """
    found = connection.client().status()
    if json:
        print_json(found)
    else:
        print_cluster(found)


def print_cluster(found: StatusJson) -> None:
    """Print the status on one screen, however many nodes there are."""
    print_wrapped(
        pairs(
            cluster=found["cluster_id"] or None,
            leader=found["leader"],
            node=found["node"],
            version=found["version"],
            up=format_duration(round(found["uptime_seconds"])),
            gateway=found.get("gateway_url"),
        ),
        indent="  ",
        first="",
    )
    for warning in found["warnings"]:
        print_line(f"warning: {warning}")
    _print_problems(found)
    print_line()
    is_folded = len(found["nodes"]) > NODES_EACH_MAX
    _print_nodes(found, is_folded=is_folded)
    if found["gpus"]:
        print_line()
        _print_gpu_counts(found["gpus"])
        if not is_folded:
            print_line()
            print_devices(found["nodes"])
    print_line()
    by_state = ", ".join(f"{count} {state}" for state, count in found["jobs"].items() if count)
    if found["log_unknown"]:
        print_line(f"jobs: {by_state} (as reported by the nodes)" if by_state else "jobs: unknown")
        _print_job(f"the queue is unknown: {found['log_unknown']}")
        return
    print_line(f"jobs: {by_state or 'none'}")
    services = found.get("services", [])
    for job in services[:SERVICES_SHOWN_MAX]:
        where = f", {job['ready']} of {job['replicas']} ready: {location(job)}" if job["replicas"] else ""
        _print_job(f"{job['name']} is {job['state']}{where}")
    if len(services) > SERVICES_SHOWN_MAX:
        _print_job("more services are running: gpulayer job list")
    queued = {job["id"] for job in found["queued"]}
    for waiting in found["queued"]:
        why = reason_text(waiting["reason"]) or "about to be placed"
        if at_utc := waiting.get("expected_start_utc"):
            why += f"; it starts {start_by_text(at_utc)}"
        _print_job(f"{waiting['name']} is waiting: {why}")
    for job in found["unhealthy"]:
        if job["id"] not in queued:
            why = reason_text(job["reason"])
            ready = f"{job['ready']} of {job['replicas']} ready"
            _print_job(f"{job['name']} is {job_state(job)}, {ready}{why and ': ' + why}")


def _print_problems(found: StatusJson) -> None:
    # The responding node's warnings include its outages.
    printed = {f"{found['node']}: {warning}" for warning in found["warnings"]}
    problems = [
        problem for problem in found.get("problems", []) if f"{problem['text']}; {problem['hint']}" not in printed
    ]
    for problem in problems[:PROBLEMS_SHOWN_MAX]:
        print_wrapped(f"problem: {problem['text']}", indent="  ", first="")
        print_wrapped(f"hint: {problem['hint']}", indent="  ")
    if len(problems) > PROBLEMS_SHOWN_MAX:
        print_line("more problems: gpulayer status --json")


def _print_gpu_counts(gpus: Sequence[GpuCount]) -> None:
    columns: list[Literal["free", "all", "reserved", "away"]] = ["free", "all"]
    if any(gpu.get("reserved") for gpu in gpus):
        columns.append("reserved")
    if any(gpu["away"] for gpu in gpus):
        columns.append("away")
    rows = [Row((gpu["model"], *(f"{gpu[column]:g}" for column in columns))) for gpu in gpus]
    print_table(["MODEL", *map(str.upper, columns)], rows, names=("MODEL",))


def _print_nodes(found: StatusJson, *, is_folded: bool) -> None:
    reported = set(found["warnings"])  # the responding node's warnings have been printed
    problems = {problem["text"] for problem in found.get("problems", [])[:PROBLEMS_SHOWN_MAX]}

    def is_news(node_name: str, trouble: str) -> bool:
        return trouble not in reported and f"{node_name}: {trouble.removeprefix('gateway: ')}" not in problems

    shown = [node for node in found["nodes"] if not is_folded or is_troubled(node)]
    if is_folded:
        print_line("nodes: " + ", ".join(f"{count} {state}" for state, count in found["nodes_by_state"].items()))
    rows = [
        Row(node_cells(node), [trouble for trouble in troubles(node) if is_news(node["name"], trouble)])
        for node in shown[: TROUBLED_SHOWN_MAX if is_folded else None]
    ]
    if rows:
        print_table(NODE_HEADERS, rows, names=("NODE", "ADDRESS"))
    if len(shown) > len(rows):
        print_line(f"and {len(shown) - len(rows)} more: gpulayer node list")


def _print_job(text: str) -> None:
    print_wrapped(text, indent="    ", first="  ")


@Help(
    examples={
        "Show the retained events.": "gpulayer events",
        "Follow new ones.": "gpulayer events -f",
        "Follow them in a script.": "gpulayer events -f --json",
    }
)
def events(
    *,
    follow: Follow = False,
    since: str | None = None,
    offsets: bool = False,
    json: JsonLines = False,
    connection: Connection = LOCAL,
) -> None:
    """Show the cluster's events.

    Parameters
    ----------
    follow
        Keep printing new events until Ctrl-C.
    since
        Resume after this offset, as shown by --offsets and --json. Default: the oldest retained event.
    offsets
        Start each line with its offset.
    """
    client = connection.client(meanwhile="jobs keep running; Ctrl-C stops waiting")
    print_events(client.events(after=since, follow=follow), json=json, follow=follow, offsets=offsets)


def print_events(found: Iterable[EventJson], *, json: bool, follow: bool, offsets: bool) -> None:
    """Print one line per event: time, subject, node and text."""
    if not (json or follow or offsets):
        # A node that was unreachable delivers its events late, so sort them by time.
        found = sorted(found, key=lambda event: event["at_utc"])
    for event in found:
        if json:
            print_json(event, indent=None)
            continue
        subject = event["job_name"] or event["job"]
        if subject and event["replica"] is not None:
            subject = f"{subject}.{event['replica']}"
        offset = event["offset"] if offsets else ""
        parts = (offset, utc(event["at_utc"]), subject, event["node"], event["text"])
        (print_now if follow else print_line)(" ".join(str(part) for part in parts if part))
