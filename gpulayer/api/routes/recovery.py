"""When the majority of the voters is gone: one node goes on with its copy of the log, by a person's word. And backups,
for when all of them are.

Whoever is asked looks around first: while anybody leads, or somebody reachable has more of the log, it refuses.
"""

from __future__ import annotations

import json

import trio
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from gpulayer import __version__
from gpulayer.api.http.backend import LogStatus, NodeFacade
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import LocalRoute, answer, body_of, node_of
from gpulayer.api.http.to_leader import ask_node
from gpulayer.api.routes import cluster
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.wire.api.bodies import Json, parse_empty, parse_recover
from gpulayer.wire.backup import backup_of
from gpulayer.wire.peer.messages import RequestHead

# A daemon that can answer does so within milliseconds.
ASKED_SECONDS_MAX = 3.0
LEADS_SECONDS_MAX = 10.0


class _Other(Struct, frozen=True, kw_only=True):
    """What another node that votes or has voted says of its log; `why` it says nothing."""

    name: str
    last: tuple[int, int] = (0, 0)
    leads: bool = False
    why: str = ""


async def recover(request: Request) -> Response:
    """Without `confirmed` only what would become of it."""
    node = node_of(request)
    Query(request, ())
    is_confirmed = parse_recover(body_of(request))
    log = node.log_status()
    others = await _others(node)
    # Whoever leads has all that was agreed on. One that has less was set back, by a snapshot of its machine perhaps.
    own_last = (log.last_term, log.last_index) if log is not None else (0, 0)
    leading = (each.name for each in others if each.leads and each.last >= own_last)
    leader = node.node_name if node.leads else next(leading, None)
    if leader is not None:
        raise Refused(f"{leader} leads the cluster: there is nothing to recover", hint="see gpulayer cluster status")
    if log is None or not log.last_index:
        with_log = ", ".join(each.name for each in others if not each.why and each.last > (0, 0))
        raise Refused(
            f"{node.node_name} has no copy of the log",
            hint=f"run it on {with_log}" if with_log else "run it on a node that votes, or stands by",
        )
    _refuse_if_shorter(node, log, others)
    plan: Json = {
        "node": node.node_name,
        "last_index": log.last_index,
        "last_term": log.last_term,
        "last_change_utc": node.state.time_utc,
        "missing": {each.name: each.why for each in others if each.why},
        "giving_up": [each.name for each in others if not each.why and each.last > (0, 0)],
    }
    if is_confirmed:
        await node.recover()
        with trio.move_on_after(LEADS_SECONDS_MAX):
            while not node.leads:
                await node.wait_for_change(node.version_of_view)
        if not node.leads:
            raise Unreachable(
                f"{node.node_name} has the log for itself now, and does not lead after {LEADS_SECONDS_MAX:g} s",
                hint="see gpulayer cluster status, and the daemon's log",
            )
    return answer(plan | {"is_recovered": is_confirmed, "generation": node.state.generation})


def _refuse_if_shorter(node: NodeFacade, log: LogStatus, others: list[_Other]) -> None:
    best = max(others, key=lambda each: each.last, default=None)
    if best is not None and best.last > (log.last_term, log.last_index):
        raise Refused(
            f"{best.name} has more of the log: up to entry {best.last[1]} of term {best.last[0]}, and {node.node_name} "
            f"to entry {log.last_index} of term {log.last_term}",
            hint=f"run gpulayer cluster recover on {best.name}",
        )


async def _others(node: NodeFacade) -> list[_Other]:
    """Whoever votes, by this node's copy of the log or by its own word."""
    state, table = node.state, node.table()
    asked = state.voters | state.outgoing | state.standbys
    asked |= {seen.id for seen in table.nodes.values() if seen.is_voter}
    found: list[_Other] = []

    async def ask(id: NodeId) -> None:
        seen = table.nodes.get(id)
        name = (seen.name if seen is not None else "") or id
        head = RequestHead(method="GET", path=cluster.PATH, query="", headers=(), role="node", body=b"")
        try:
            with trio.fail_after(ASKED_SECONDS_MAX):
                told = json.loads(await ask_node(node, id, head))
            log = told["log"] or {"last_term": 0, "last_index": 0}
            last = int(log["last_term"]), int(log["last_index"])
            found.append(_Other(name=name, last=last, leads=told["leader"] is not None and told["leader"] == name))
        except trio.TooSlowError:
            why = f"was asked in vain for {ASKED_SECONDS_MAX:g}s"
            if seen is not None and seen.reason:
                why = f"is {seen.state}: {seen.reason}"
            found.append(_Other(name=name, why=why))
        except (GpulayerError, ValueError, KeyError, TypeError) as error:
            found.append(_Other(name=name, why=error.message if isinstance(error, GpulayerError) else repr(error)))

    async with trio.open_nursery() as nursery:
        for id in sorted(asked - {node.node_id}):
            nursery.start_soon(ask, id)
    return sorted(found, key=lambda each: each.name)


async def backup(request: Request) -> Response:
    """All that is agreed, secrets too: asked for with POST, which only an admin may."""
    node = node_of(request)
    Query(request, ())
    parse_empty(body_of(request))
    await node.read()
    state, now = node.state, node.now_utc()
    return answer(await trio.to_thread.run_sync(lambda: backup_of(state, made_at_utc=now, version=__version__)))


ROUTES = [
    LocalRoute("/v1/cluster/recover", recover, methods=["POST"]),
    Route("/v1/cluster/backup", backup, methods=["POST"]),
]
