"""Decide what the sandboxes of a node are worth, from what the leader knows of their jobs. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.left_sandboxes import ServiceFiles
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.ranks import Kind
from gpulayer.model.access.principal import Precedence, Principal
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.retention import KEPT_SHARE
from gpulayer.model.scheduling.owner_limits import LIFTED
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
    """For a kept job, and a service that may have left files: the owner's --max-kept, as in ClusterPolicy.kept_mib."""
    is_awaited: bool = False
    """For the nodes and leaders of release 0.6.0, which have no `needs`: a live job needs some of its files."""
    may_lose_environment: bool = False
    """It has ended, and no job needs its packages. A leader of an earlier release never sets this."""
    asks_if_empty: bool = False
    """The node is to report if the job has left no files."""
    needs: tuple[Need, ...] = ()
    """Why its files on the asking node must stay."""
    service_files: ServiceFiles | None = None
    kept_by_agent: str | None = None
    protected_until_utc: float | None = None
    """For an ended stateful service. Its Need says that the files must stay, and this only ranks it for the limit."""
    is_protected_for_agent: bool = False

    @property
    def precedence_of_keeper(self) -> Precedence:
        """Whose wish it is that the job is kept, from the owner's view. It does not matter who has submitted it."""
        return Principal(owner=self.owner).precedence_of(Principal(owner=self.owner, agent=self.kept_by_agent))

    def needs_of(self, replica: int, attempt: int) -> Iterator[Need]:
        if self.kept_at_utc is not None:
            yield Need("kept")
        if self.is_awaited and not self.needs:  # the leader runs release 0.6.0
            yield Need("input")
        yield from (each for each in self.needs if each.covers(replica, attempt))

    def need_of(self, replica: int, attempt: int) -> Need | None:
        return next(self.needs_of(replica, attempt), None)


class Standings(Struct, frozen=True):
    jobs: Mapping[JobId, Standing] = {}
    """Lacks the jobs that the cluster has forgotten."""

    def service_files(self, job: JobId) -> ServiceFiles | None:
        standing = self.jobs.get(job)
        return None if standing is None else standing.service_files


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
    revision: int | None = None
    has_left_nothing: bool = False
    """The node has searched it, and has found none of a service's own files."""


def need_of(sandbox: EndedSandbox, standing: Standing | None) -> Need | None:
    """Return why one sandbox must stay: the answer of `needed_files`, and what only the node knows."""
    if standing is not None:
        if (need := standing.need_of(sandbox.replica, sandbox.attempt)) is not None:
            return need
        if _is_unreported(sandbox, standing):
            return Need("unreported")
    return Need("transfer") if sandbox.is_being_read else None


def _is_unreported(sandbox: EndedSandbox, standing: Standing) -> bool:
    service = standing.service_files
    if service is None or not standing.is_live_service or sandbox.has_left_nothing:
        return False
    return service.is_unreported(sandbox.replica, sandbox.attempt, sandbox.revision)


def unreported_sandboxes(
    sandboxes: Iterable[EndedSandbox], standings: Standings
) -> Iterator[tuple[EndedSandbox, bool]]:
    """Yield the sandboxes that a node is to search, each with whether its files belong to a later attempt.

    That is so for a --workdir which the replica has used again, because all of those attempts have one directory.
    """
    seen = set[tuple[JobId, int, str]]()
    for sandbox in sorted(sandboxes, key=lambda each: -each.attempt):
        standing = standings.jobs.get(sandbox.job)
        if standing is None or (service := standing.service_files) is None:
            continue
        is_superseded = False
        if (workdir := service.of_revision(sandbox.revision).workdir) is not None:
            key = sandbox.job, sandbox.replica, workdir
            is_superseded = key in seen or service.still_works_in(sandbox.replica, workdir)
            seen.add(key)
        in_use = (each for each in standing.needs if each.cause in ("directory", "lost"))
        is_in_use = any(each.covers(sandbox.replica, sandbox.attempt) for each in in_use)
        if _is_unreported(sandbox, standing) and not is_in_use:
            yield sandbox, is_superseded


def may_be_discarded(sandbox: EndedSandbox, standings: Standings) -> bool:
    """Return whether only its owner, who has discarded it, had a use for this sandbox."""
    needs = (each for each in standings.jobs[sandbox.job].needs if each.covers(sandbox.replica, sandbox.attempt))
    return all(each.yields_to_discard for each in needs)


def may_lose_packages(sandbox: EndedSandbox, standing: Standing) -> bool:
    """Return whether the packages that are installed in a sandbox may go before any result."""
    if sandbox.is_being_read:
        return False
    needs = list(standing.needs_of(sandbox.replica, sandbox.attempt))
    if not standing.is_live_service:
        return standing.may_lose_environment and all(each.cause == "protected" for each in needs)
    # A directory that a service has left is needed for the service's own files. A restore runs the setup again.
    is_stateful = standing.service_files is not None and standing.service_files.is_stateful
    is_needed_whole = any(not each.is_of_left_files for each in needs)
    return not (is_stateful or is_needed_whole)


def items_of_sandbox(sandbox: EndedSandbox, standings: Standings | None, now_utc: float) -> list[Item]:
    """Return the sandbox's result, and its environments as a separate item if they may go first."""
    result = result_of(sandbox, standings, now_utc)
    packages = sandbox.packages
    standing = None if standings is None else standings.jobs.get(sandbox.job)
    if standing is None or not packages.inodes or not may_lose_packages(sandbox, standing):
        return [result]
    rest = Size(sandbox.size.bytes - packages.bytes, sandbox.size.inodes - packages.inodes)
    environments = Item(
        store="environments", name=sandbox.name, kind="packages", size=packages, used_at_utc=sandbox.ended_at_utc
    )
    return [replace(result, size=rest), environments]


def result_of(sandbox: EndedSandbox, standings: Standings | None, now_utc: float) -> Item:
    """Without `standings`, the node has not reached a leader, and any job may be kept."""
    standing = None if standings is None else standings.jobs.get(sandbox.job)
    need = need_of(sandbox, standing)
    kind: Kind
    if need is not None:
        kind = "kept_result" if need.cause in ("kept", "protected") else "needed_files"
    elif standings is None:
        kind = "in_use"
    else:
        kind = "forgotten_result" if standing is None else "result"
    # What a live service has left behind is nothing that its owner waits for.
    is_expected = standing is not None and not standing.is_live_service
    return Item(
        store="results",
        name=sandbox.name,
        kind=kind,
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
        store="local_results",
        name=name,
        kind="result",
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

    What a person keeps has precedence over what her agents keep. Next come the results that were kept and complete
    first, because a job may be kept before it has written anything.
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
    for job in sorted(sizes, key=lambda each: (-standings.jobs[each].precedence_of_keeper, since[each], each)):
        standing = standings.jobs[job]
        owner = standing.owner
        if figures := _excess(sizes[job], held[owner], standing, disk_bytes):
            found[job] = figures
        else:
            held[owner] += sizes[job]
    return found


def left_over_limit(
    sandboxes: Iterable[EndedSandbox], standings: Standings, disk_bytes: int
) -> list[tuple[EndedSandbox, str]]:
    """Return the earlier directories of services that do not fit into their owner's limit here, with the figures.

    Kept jobs have precedence, and then the directories that were left last. For example, with a limit of 100 GiB and a
    kept job of 70 GiB, the older of two directories of 20 GiB does not fit.
    """
    held = Counter[str]()
    left: list[tuple[float, EndedSandbox]] = []
    for sandbox in sandboxes:
        standing = standings.jobs.get(sandbox.job)
        if standing is not None and standing.kept_at_utc is not None:
            held[standing.owner] += sandbox.size.bytes
        elif standing is not None and standing.is_live_service and standing.service_files is not None:
            record = standing.service_files.record_of(sandbox.replica, sandbox.attempt)
            if record is not None and record.state == "kept":
                left.append((record.at_utc, sandbox))

    found = []
    for _, sandbox in sorted(left, key=lambda each: (each[0], each[1].name), reverse=True):
        standing = standings.jobs[sandbox.job]
        if figures := _excess(sandbox.size.bytes, held[standing.owner], standing, disk_bytes):
            found.append((sandbox, figures))
        else:
            held[standing.owner] += sandbox.size.bytes
    return found


def protected_over_limit(sandboxes: Iterable[EndedSandbox], standings: Standings, disk_bytes: int) -> dict[JobId, str]:
    """Return the ended stateful services that do not fit into their owner's limit here, each with the figures.

    They get only what kept jobs and the earlier directories of live services leave of the limit. A person's services
    come before those of her agents, and then the ones that have ended last.
    """
    held = Counter[str]()
    sizes = Counter[JobId]()
    for sandbox in sandboxes:
        standing = standings.jobs.get(sandbox.job)
        if standing is None:
            continue
        causes = {each.cause for each in standing.needs_of(sandbox.replica, sandbox.attempt)}
        if "kept" in causes or "left" in causes:
            held[standing.owner] += sandbox.size.bytes
        elif "protected" in causes:
            sizes[sandbox.job] += sandbox.size.bytes

    def turn(job: JobId) -> tuple[bool, float, JobId]:
        standing = standings.jobs[job]
        return standing.is_protected_for_agent, -(standing.protected_until_utc or 0.0), job

    found: dict[JobId, str] = {}
    for job in sorted(sizes, key=turn):
        standing = standings.jobs[job]
        if figures := _excess(sizes[job], held[standing.owner], standing, disk_bytes):
            found[job] = figures
        else:
            held[standing.owner] += sizes[job]
    return found


def _excess(size_bytes: int, held_bytes: int, standing: Standing, disk_bytes: int) -> str:
    """Return the figures if these files do not fit beside what their owner keeps on the node, or an empty string."""
    limit_mib = standing.kept_mib_max
    limit = int(disk_bytes * KEPT_SHARE if limit_mib is None else limit_mib * 2**20)
    if limit_mib == LIFTED or held_bytes + size_bytes <= limit:
        return ""
    size, before, most = (format_bytes(each) for each in (size_bytes, held_bytes, limit))
    return f"they take {size}, {standing.owner or 'the owner'} keeps {before} there, and the limit is {most}"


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
