"""Disaster recovery: continue from one node's log after quorum is permanently lost, and create backups.

A node refuses to recover while there is a leader, or while a reachable node has a longer log.
"""

import json
import time
from base64 import b64encode
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Annotated

import trio
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer import __version__
from gpulayer.api.components.cluster import LogStatus
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.auth import caller_of
from gpulayer.api.http.ndjson import KEEPALIVE, Item, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.http.to_leader import ask_node, own_request
from gpulayer.api.nodes import cluster
from gpulayer.api.nodes.whole_backup import WholeBackup
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.wire.api.responses.cluster import RecoveredJson
from gpulayer.wire.api.schema import doc
from gpulayer.wire.backup import BackupJson, backup_of
from gpulayer.wire.backup_archive import BackupPiece

# A healthy daemon responds within milliseconds.
ASKED_SECONDS_MAX = 3.0
LEADS_SECONDS_MAX = 10.0
PIECE_BYTES = 96 * 1024


class RecoverBody(Struct, frozen=True):
    confirmed: Annotated[bool, doc("Perform the recovery.")] = False


class _PeerLog(Struct, frozen=True, kw_only=True):
    """The log position of another current or former voter. `why` explains a missing response."""

    name: str
    last: tuple[int, int] = (0, 0)
    leads: bool = False
    why: str = ""


@operation("POST", "/v1/cluster/recover", role="admin", served_by="any_node", is_for_outages=True, errors=(409, 507))
async def recover(request: Request, body: RecoverBody) -> RecoveredJson:
    """Continue with this node's log as the only voter, after quorum is permanently lost.

    Without `confirmed`, only report what would be lost.
    """
    node = node_of(request)
    log = node.cluster.log_status()
    if log is not None and (digest := caller_of_request(request).digest):
        caller_of(digest, node)  # no leader can confirm the token, but this log may have its revocation
    others = await _others(node)
    _refuse_if_led(node, (0, 0) if log is None else (log.last_term, log.last_index), others)
    with_log = [each.name for each in others if not each.why and each.last > (0, 0)]
    if log is None or not log.last_index:
        raise Refused(
            f"{node.node_name} has no replica of the log",
            hint=f"run it on {', '.join(with_log)}" if with_log else "run it on a voter or a standby",
        )
    _refuse_if_shorter(node, log, others)
    last_change_utc = node.cluster.state.time_utc
    if body.confirmed:
        await node.cluster.recover()
        await _wait_until_leading(node)
    return {
        "node": node.node_name,
        "last_index": log.last_index,
        "last_term": log.last_term,
        "last_change_utc": last_change_utc,
        "missing": {each.name: each.why for each in others if each.why},
        "giving_up": with_log,
        "is_recovered": body.confirmed,
        "generation": node.cluster.state.generation,
    }


def _refuse_if_led(node: NodeFacade, own_last: tuple[int, int], others: Sequence[_PeerLog]) -> None:
    """Raise Refused if there is a leader. `own_last` is the term and the index of this node's last entry."""
    # A real leader has every committed entry. One with a shorter log was rolled back, perhaps to a VM snapshot.
    leading = (each.name for each in others if each.leads and each.last >= own_last)
    leader = node.node_name if node.cluster.leads else next(leading, None)
    if leader is not None:
        raise Refused(f"{leader} is the leader, so there is nothing to recover", hint="see gpulayer cluster status")


async def _wait_until_leading(node: NodeFacade) -> None:
    with trio.move_on_after(LEADS_SECONDS_MAX):
        while not node.cluster.leads:
            await node.changes.wait(node.changes.version)
    if not node.cluster.leads:
        raise Unreachable(
            f"{node.node_name} is now the only voter, but has not become leader after {LEADS_SECONDS_MAX:g}s",
            hint="see gpulayer cluster status and the daemon's log",
        )


def _refuse_if_shorter(node: NodeFacade, log: LogStatus, others: list[_PeerLog]) -> None:
    best = max(others, key=lambda each: each.last, default=None)
    if best is not None and best.last > (log.last_term, log.last_index):
        raise Refused(
            f"{best.name} has a longer log: it ends at entry {best.last[1]} of term {best.last[0]}, and that of "
            f"{node.node_name} at entry {log.last_index} of term {log.last_term}",
            hint=f"run gpulayer cluster recover on {best.name}",
        )


async def _others(node: NodeFacade) -> list[_PeerLog]:
    """Query every node that is a voter or standby according to this node's log or to its own record."""
    state = node.cluster.state
    table = node.peers.table()
    asked = state.voters | state.outgoing | state.standbys
    asked |= {seen.id for seen in table.nodes.values() if seen.is_voter}
    found: list[_PeerLog] = []

    async def ask(id: NodeId) -> None:
        seen = table.nodes.get(id)
        name = (seen.name if seen is not None else "") or id
        head = own_request("GET", cluster.PATH)
        try:
            with trio.fail_after(ASKED_SECONDS_MAX):
                document = json.loads(await ask_node(node.peers, id, head))
            log = document["log"] or {"last_term": 0, "last_index": 0}
            last = int(log["last_term"]), int(log["last_index"])
            found.append(
                _PeerLog(name=name, last=last, leads=document["leader"] is not None and document["leader"] == name)
            )
        except trio.TooSlowError:
            why = f"did not respond within {ASKED_SECONDS_MAX:g}s"
            if seen is not None and seen.reason:
                why = f"is {seen.state}: {seen.reason}"
            found.append(_PeerLog(name=name, why=why))
        except (GpulayerError, ValueError, KeyError, TypeError) as error:
            found.append(_PeerLog(name=name, why=error.message if isinstance(error, GpulayerError) else repr(error)))

    async with trio.open_nursery() as nursery:
        for id in sorted(asked - {node.node_id}):
            nursery.start_soon(ask, id)
    return sorted(found, key=lambda each: each.name)


@operation("POST", "/v1/cluster/backup", role="admin")
async def backup(request: Request) -> BackupJson:
    """Return the replicated state, including its secrets, to restore a cluster that has lost every node."""
    node = node_of(request)
    await node.cluster.read()
    state = node.cluster.state
    now = time.time()
    return await trio.to_thread.run_sync(lambda: backup_of(state, made_at_utc=now, version=__version__))


@operation(
    "POST", "/v1/cluster/whole-backup", role="admin", responses={200: Content(stream=BackupPiece)}, errors=(507,)
)
async def whole_backup(request: Request) -> Response:
    """Stream a file with the replicated state, the bundles and the usage records."""
    made = WholeBackup(node_of(request))

    async def items() -> AsyncGenerator[Sequence[Item]]:
        async with aclosing(made.pieces()) as pieces:
            async for piece in pieces:
                for start in range(0, len(piece), PIECE_BYTES):
                    yield [Item(b'{"data":"%s"}' % b64encode(piece[start : start + PIECE_BYTES]))]
                if not piece:
                    yield KEEPALIVE
        yield [Item.of({"summary": made.summary})]

    return Stream(request, items())
