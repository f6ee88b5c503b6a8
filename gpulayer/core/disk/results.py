"""Decide what the sandboxes of a node are worth, from what the leader knows of their jobs. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.items import Cost, Item, Size
from gpulayer.core.disk.needed_files import Need
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.retention import KEPT_SHARE
from gpulayer.model.scheduling.owner_limits import LIFTED
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import Instant, format_bytes

# The tasks of the largest array. This bounds the daemon's start time and memory on a large disk.
SANDBOXES_MAX = 100_000
# A job may legitimately leave the disk short. Its owner then has this long to collect or keep its results.
FRESH_SECONDS = 86400.0
# A result of this age is worth less than a model that has been used since.
OLD_SECONDS = 30 * 86400.0
# Nobody can request the files of a job that the cluster no longer lists. They go this long after their attempt's end.
FORGOTTEN_SECONDS = 7 * 86400.0
# A running sandbox counts as growing for this long after it has gained this share.
GROWING_SECONDS, GROWTH_SHARE = 1800.0, 0.01


class Standing(Struct, frozen=True, omit_defaults=True):
    """What the leader knows of a job that has a sandbox on the asking node."""

    owner: str = ""
    is_live_service: bool = False
    kept_at_utc: float | None = None
    kept_mib_max: float | None = None
    """For a kept job: the owner's --max-kept, as in ClusterPolicy.kept_mib."""
    is_awaited: bool = False
    """For the nodes and leaders of release 0.6.0, which have no `needs`: a live job needs some of its files."""
    may_lose_environment: bool = False
    """No job needs the packages in its ended sandboxes. A leader of an earlier release never sets this."""
    asks_if_empty: bool = False
    """The node is to report if the job has left no files."""
    needs: tuple[Need, ...] = ()
    """Why its files on the asking node must stay."""


class Standings(Struct, frozen=True):
    jobs: Mapping[JobId, Standing] = {}
    """Lacks the jobs that the cluster has forgotten."""


class EndedSandbox(Struct, frozen=True, kw_only=True, gc=False):
    name: str
    job: JobId
    replica: int = 0
    attempt: int = 0
    job_name: str
    user: str
    """The owner, if the job had the role `user`. A leader of an earlier release names no owners."""
    ended_at_utc: float
    size: Size
    logs: Size
    """The part of `size` that gpulayer has written."""
    packages: Size = Size()
    """The part of `size` that installers have written."""
    is_being_read: bool = False


def standing_of(state: ClusterState, job: Job, needs: Sequence[Need] = (), node: NodeId | None = None) -> Standing:
    """`needs` is the job's entry in `needed_files`. `node` is None if a node of release 0.6.0 asks."""
    # A checkpoint has a record on its node, which protects exactly its sandbox.
    of_results = [each for each in needs if each.cause != "checkpoint"]
    # The tasks of an array end long before the array does.
    has_ended = not job.is_live or job.tasks is not None
    return Standing(
        owner=job.owner,
        is_live_service=job.is_live and job.spec.kind == "service",
        kept_at_utc=job.retention.kept_at_utc,
        kept_mib_max=state.policy.kept_mib(job.owner) if job.is_kept else None,
        is_awaited=any(each.cause != "kept" for each in of_results),
        may_lose_environment=has_ended and job.spec.reuse is None and not of_results,
        needs=tuple(_on_node(each, node) for each in needs),
    )


def _on_node(need: Need, node: NodeId | None) -> Need:
    if need.places is None:
        return need
    return replace(need, places=tuple(each for each in need.places if each.node == node))


def need_of(sandbox: EndedSandbox, standing: Standing | None) -> Need | None:
    """Return why one sandbox must stay: the answer of `needed_files`, and what only the node knows."""
    if standing is not None:
        if standing.kept_at_utc is not None:
            return Need("kept")
        if standing.is_awaited and not standing.needs:  # the leader runs release 0.6.0
            return Need("input")
        for need in standing.needs:
            if need.covers(sandbox.replica, sandbox.attempt):
                return need
    return Need("transfer") if sandbox.is_being_read else None


def items_of_sandbox(sandbox: EndedSandbox, standings: Standings | None, now_utc: float) -> list[Item]:
    """Return the sandbox's result, and its environments as a separate item if they may go first."""
    result = result_of(sandbox, standings, now_utc)
    packages = sandbox.packages
    if standings is None or result.cost is not Cost.RESULT or not packages.inodes:
        return [result]
    if not standings.jobs[sandbox.job].may_lose_environment:
        return [result]
    rest = Size(sandbox.size.bytes - packages.bytes, sandbox.size.inodes - packages.inodes)
    environments = Item(
        kind="environments", name=sandbox.name, cost=Cost.ENVIRONMENT, size=packages, used_at_utc=sandbox.ended_at_utc
    )
    return [replace(result, size=rest), environments]


def result_of(sandbox: EndedSandbox, standings: Standings | None, now_utc: float) -> Item:
    """Without `standings`, the node has not reached a leader, and any job may be kept."""
    standing = None if standings is None else standings.jobs.get(sandbox.job)
    need = need_of(sandbox, standing)
    if need is not None:
        cost = Cost.KEPT if need.cause == "kept" else Cost.NEEDED
    elif standings is None:
        cost = Cost.IN_USE
    else:
        cost = Cost.FORGOTTEN if standing is None else Cost.RESULT
    # What a live service has left behind is nothing that its owner waits for.
    is_expected = standing is not None and not standing.is_live_service
    return Item(
        kind="results",
        name=sandbox.name,
        cost=cost,
        size=sandbox.size,
        logs=sandbox.logs,
        used_at_utc=sandbox.ended_at_utc,
        expires_at_utc=sandbox.ended_at_utc + FORGOTTEN_SECONDS if standing is None else None,
        owner=(standing and standing.owner) or sandbox.user,
        is_fresh=is_expected and now_utc - sandbox.ended_at_utc < FRESH_SECONDS,
        is_old=now_utc - sandbox.ended_at_utc > OLD_SECONDS,
        description="" if need is None else f"{sandbox.job_name} ({need.reason})",
    )


def local_result_of(name: str, size: Size, ended_at_utc: float, now_utc: float) -> Item:
    """No cluster lists a local run, but its owner has been told where the files are. So they never expire."""
    is_fresh = now_utc - ended_at_utc < FRESH_SECONDS
    return Item(
        kind="local_results",
        name=name,
        cost=Cost.RESULT,
        size=size,
        used_at_utc=ended_at_utc,
        is_fresh=is_fresh,
        is_old=now_utc - ended_at_utc > OLD_SECONDS,
    )


def too_many(sandboxes: Collection[EndedSandbox]) -> list[Shortage]:
    surplus = len(sandboxes) - SANDBOXES_MAX
    return [Shortage(cause="count", unit="count", amount=surplus, among=("results",))] if surplus > 0 else []


def over_limit(sandboxes: Iterable[EndedSandbox], standings: Standings, disk_bytes: int) -> dict[JobId, str]:
    """Return the kept jobs whose results do not fit into their owner's limit on this node, each with the figures.

    A job may be kept before it has written anything. The results that were kept and complete first have precedence.
    """
    sizes: Counter[JobId] = Counter()
    since: dict[JobId, float] = {}
    for sandbox in sandboxes:
        standing = standings.jobs.get(sandbox.job)
        if standing is not None and standing.kept_at_utc is not None:
            sizes[sandbox.job] += sandbox.size.bytes
            since[sandbox.job] = max(since.get(sandbox.job, standing.kept_at_utc), sandbox.ended_at_utc)

    found: dict[JobId, str] = {}
    held: Counter[str] = Counter()
    for job in sorted(sizes, key=lambda each: (since[each], each)):
        standing = standings.jobs[job]
        owner = standing.owner
        limit_mib = standing.kept_mib_max
        limit = int(disk_bytes * KEPT_SHARE if limit_mib is None else limit_mib * 2**20)
        if limit_mib == LIFTED or held[owner] + sizes[job] <= limit:
            held[owner] += sizes[job]
        else:
            size, before, most = (format_bytes(each) for each in (sizes[job], held[owner], limit))
            found[job] = f"they take {size}, {owner or 'the owner'} keeps {before} there, and the limit is {most}"
    return found


class Growth:
    """Tell the running sandboxes that are still growing from those that are merely large."""

    def __init__(self) -> None:
        self._grown: dict[str, tuple[Size, Instant]] = {}
        """The size of each sandbox at its latest gain, and the time."""

    def growing(self, sizes: Mapping[str, Size], now: Instant) -> set[str]:
        """Take the sizes of all running sandboxes. One that is new to this daemon counts as growing."""
        before = self._grown
        self._grown = {}
        for name, size in sizes.items():
            known = before.get(name)
            has_grown = known is None or any(
                new > old * (1 + GROWTH_SHARE) for new, old in zip(size, known[0], strict=True)
            )
            self._grown[name] = (size, now) if known is None or has_grown else known
        return {name for name, (_, at) in self._grown.items() if now - at < GROWING_SECONDS}
