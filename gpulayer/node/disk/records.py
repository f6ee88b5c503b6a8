"""Ask the leader what this node's items are worth, and record each removal of results before it happens."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.bundles import bundles_in_use
from gpulayer.api.transfers.retention_requests import Query, retention, standings_of
from gpulayer.api.weights.weight_sets import needed_by
from gpulayer.core.cluster.commands import (
    AnnounceDisk,
    NoteLeftFiles,
    ReleaseLeftFiles,
    RemoveResults,
)
from gpulayer.core.cluster.jobs.retention import describe_removal
from gpulayer.core.disk.items import Item
from gpulayer.core.disk.results import EndedSandbox, may_lose_packages, obstacle_to_expiry
from gpulayer.core.weights.eviction import Needed
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.files.retention import Removal
from gpulayer.model.trees.weights import key_of, parse_reference
from gpulayer.node.disk.stores import Needs
from gpulayer.runtime.weights.store import Stored

log = structlog.get_logger()

# Longer than an election.
LEADER_SECONDS_MAX = 5.0
DIGEST_CHARS_SHOWN = 12


async def needs_of(node: NodeFacade, jobs: Collection[JobId], *, has_weights: bool, has_chunks: bool) -> Needs:
    """Ask only about the stores that have something."""
    standings = await _unless_leaderless(lambda: standings_of(node, jobs))
    if standings is None:
        return Needs(None, None, None)
    weights = await _unless_leaderless(lambda: _needed_weights(node)) if has_weights else None
    bundles = await _unless_leaderless(lambda: bundles_in_use.on_leader(node, None)) if has_chunks else None
    return Needs(standings, weights, bundles)


async def _needed_weights(node: NodeFacade) -> Needed:
    needed = await needed_by(node, node.node_id)
    # An instance that the leader has given up may still be running here.
    assigned = {key_of(each) for order in node.replicas.orders().values() for each in order.spec.requirements.weights}
    return replace(needed, required=needed.required | assigned)


async def may_still_go(node: NodeFacade, victims: Collection[Item], sandboxes: Iterable[EndedSandbox]) -> bool:
    """Ask the leader again, because files may have become needed while their sandbox was being measured."""
    results = {each.name for each in victims if each.store == "results"}
    environments = {each.name for each in victims if each.store == "environments"}
    chosen = [each for each in sandboxes if each.name in results or each.name in environments]
    if not chosen:
        return True
    standings = await _unless_leaderless(lambda: standings_of(node, {each.job for each in chosen}))
    if standings is None:
        return False
    for sandbox in chosen:
        standing = standings.jobs.get(sandbox.job)
        if sandbox.name in results and obstacle_to_expiry(sandbox, standing) is not None:
            return False
        if sandbox.name in environments and standing is not None and not may_lose_packages(sandbox, standing):
            return False
    return True


async def is_needed(node: NodeFacade, attempt: AttemptId) -> bool:
    """Return whether the cluster needs the files of an ended attempt. Without a leader's answer, it may."""
    replica = attempt.replica
    standings = await _unless_leaderless(lambda: standings_of(node, [replica.job]))
    if standings is None:
        return True
    standing = standings.jobs.get(replica.job)
    return standing is not None and standing.need_of(replica.index, attempt.attempt) is not None


def grouped(
    victims: Iterable[Item], sandboxes: Iterable[EndedSandbox], sets: Mapping[str, Stored]
) -> list[tuple[Removal, list[Item]]]:
    """Return one removal for each job and upload, with its victims."""
    by_name = {each.name: each for each in sandboxes}
    groups: dict[str, list[Item]] = {}
    for item in victims:
        groups.setdefault(by_name[item.name].job if item.store == "results" else item.name, []).append(item)

    found = []
    for group in groups.values():
        first = group[0]
        size = sum(each.size.bytes for each in group)
        removal = Removal(cause="expired", size_bytes=size, owner=first.owner)
        if first.store == "results":
            sandbox = by_name[first.name]
            with_files = sum(each.size != by_name[each.name].logs for each in group)
            found.append((replace(removal, job=sandbox.job, name=sandbox.job_name, sandboxes=with_files), group))
        elif first.name in sets:
            # The name of the directory is private to its owner.
            digest = parse_reference(sets[first.name].manifest.reference).revision
            found.append((replace(removal, name=digest[:DIGEST_CHARS_SHOWN]), group))
    return found


async def record(node: NodeFacade, removals: tuple[Removal, ...]) -> bool:
    """Return whether the node may remove these results."""
    query = Query(removal=RemoveResults(node=node.node_id, removals=removals))
    answer = await _unless_leaderless(lambda: retention.on_leader(node, query))
    if answer is None or not answer.is_recorded:
        return False
    for removal in removals:
        kind, text = describe_removal(removal, node.node_name)
        log.info(kind, text=text)
    return True


async def note_left_files(node: NodeFacade, command: NoteLeftFiles | ReleaseLeftFiles) -> bool:
    """Return whether the command has committed."""
    query = Query(left=command) if isinstance(command, NoteLeftFiles) else Query(left_release=command)
    answer = await _unless_leaderless(lambda: retention.on_leader(node, query))
    return answer is not None and answer.is_recorded


async def announce_shortage(node: NodeFacade, text: str) -> bool:
    """Notify the admins that the node refuses work for lack of disk space. Return whether the leader has answered."""
    query = Query(announcement=AnnounceDisk(node=node.node_id, kind="node.cannot_free_space", text=text))
    return await _unless_leaderless(lambda: retention.on_leader(node, query)) is not None


async def _unless_leaderless[T](request: Callable[[], Awaitable[T]]) -> T | None:
    try:
        with trio.move_on_after(LEADER_SECONDS_MAX):
            return await request()
    except GpulayerError as error:
        log.info("disk.no_answer", reason=error.message)
    return None
