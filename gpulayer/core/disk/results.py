"""Decide what the sandboxes of a node are worth, from what the leader knows of their jobs. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.items import Item, Size
from gpulayer.core.disk.left_sandboxes import ServiceFiles
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.ranks import Kind
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.files.left_files import LeftFiles

# The tasks of the largest array. This bounds the daemon's start time and memory on a large disk.
SANDBOXES_MAX = 100_000
# The sandbox of an unlisted job that has left only its log goes this long after the attempt's end.
UNLISTED_LOG_SECONDS = 7 * 86400.0


class Standing(Struct, frozen=True, omit_defaults=True):
    """What the leader knows of a job that has a sandbox on the asking node."""

    owner: str = ""
    is_live_service: bool = False
    kept_at_utc: float | None = None
    may_lose_environment: bool = False
    """It has ended, and no job needs its packages."""
    asks_if_empty: bool = False
    """The node is to report if the job has left no files."""
    needs: tuple[Need, ...] = ()
    """Why its files on the asking node must stay."""
    service_files: ServiceFiles | None = None
    keeps_no_files: bool = False
    """It is a live model, or another live service that has declared its directories to be worthless."""
    is_live_batch: bool = False
    idle_since_utc: float = 0.0
    """When the job has ended or was released, whichever is later. The retention period begins then."""

    def record_of(self, sandbox: EndedSandbox) -> LeftFiles | None:
        return None if self.service_files is None else self.service_files.record_of(sandbox.replica, sandbox.attempt)

    def needs_of(self, replica: int, attempt: int) -> Iterator[Need]:
        if self.kept_at_utc is not None:
            yield Need("kept")
        yield from (each for each in self.needs if each.covers(replica, attempt))

    def need_of(self, replica: int, attempt: int) -> Need | None:
        return next(self.needs_of(replica, attempt), None)


class Standings(Struct, frozen=True):
    jobs: Mapping[JobId, Standing] = {}
    """Lacks the jobs that the cluster has forgotten."""
    expiry_utc: float = 0.0
    """The cluster's retention period has ended for whatever was last used before this time. 0 without a period."""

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
    """The owner, as the sandbox has recorded it. An older sandbox has it only for the role `user`."""
    ended_at_utc: float
    size: Size
    logs: Size
    """The part of `size` that gpulayer has written."""
    packages: Size = Size()
    """The part of `size` that installers have written."""
    is_being_read: bool = False
    revision: int | None = None
    has_left_nothing: bool = False
    """The node has searched it, and has found none of a service's own files, or nothing of an unlisted job."""

    @property
    def attempt_id(self) -> AttemptId:
        return AttemptId(ReplicaId(self.job, self.replica), self.attempt)


def need_of(sandbox: EndedSandbox, standing: Standing | None) -> Need | None:
    """Return why one sandbox must stay: the answer of `needed_files`, and what only the node knows."""
    if standing is not None:
        if (need := standing.need_of(sandbox.replica, sandbox.attempt)) is not None:
            return need
        if _is_unreported(sandbox, standing):
            return Need("unreported")
    return Need("transfer") if sandbox.is_being_read else None


def obstacle_to_expiry(sandbox: EndedSandbox, standing: Standing | None) -> Need | None:
    """Return why even the retention period spares a sandbox. It takes what a service without state has left behind."""
    need = need_of(sandbox, standing)
    if standing is None or standing.service_files is None or standing.service_files.is_stateful:
        return need
    causes = {each.cause for each in standing.needs_of(sandbox.replica, sandbox.attempt)}
    return None if causes == {"left"} and not sandbox.is_being_read else need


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
    """Return whether the packages that are installed in a sandbox may go."""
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
    need = obstacle_to_expiry(sandbox, standing)
    kind: Kind = "result"
    if need is not None:
        kind = "kept_result" if need.cause in ("kept", "protected") else "needed_files"
    elif standings is None:
        kind = "in_use"
    elif standing is None:
        kind = "unlisted_log" if sandbox.has_left_nothing else "result"
    elif _is_old_directory(sandbox, standing):
        kind = "old_directory"

    used_at_utc = sandbox.ended_at_utc if standing is None else _last_use_utc(sandbox, standing, now_utc)
    owner = (standing and standing.owner) or sandbox.user
    return Item(
        store="results",
        name=sandbox.name,
        kind=kind,
        size=sandbox.size,
        used_at_utc=used_at_utc,
        expires_at_utc=used_at_utc + UNLISTED_LOG_SECONDS if kind == "unlisted_log" else None,
        owner=owner,
        remedy=_remedy(sandbox, standing, need, owner),
    )


def _last_use_utc(sandbox: EndedSandbox, standing: Standing, now_utc: float) -> float:
    if standing.is_live_batch:
        return now_utc
    # Later attempts may have worked in the directory long after this one has ended.
    record = standing.record_of(sandbox)
    return max(sandbox.ended_at_utc, standing.idle_since_utc, 0.0 if record is None else record.at_utc)


def _is_old_directory(sandbox: EndedSandbox, standing: Standing) -> bool:
    """Return whether a service has left this sandbox, and nobody's work is in it."""
    return standing.record_of(sandbox) is None and (standing.keeps_no_files or sandbox.has_left_nothing)


def _remedy(sandbox: EndedSandbox, standing: Standing | None, need: Need | None, owner: str) -> str:
    """Return the command that deletes the sandbox, or nothing if a live job needs it."""
    prune = "gpulayer job prune --free --node {node}"
    if standing is not None and standing.is_live_service:
        if standing.record_of(sandbox) is not None:
            return f"gpulayer job files {sandbox.job}.{sandbox.replica} --discard {sandbox.attempt}"
        return f"{prune} {sandbox.job}" if need is None else ""
    if standing is not None and standing.is_live_batch:
        return ""
    if need is None:
        return f"{prune} --owner {owner}" if owner else f"{prune} {sandbox.job}"
    if need.cause == "kept":
        return f"gpulayer job keep {sandbox.job} --release && {prune} {sandbox.job}"
    return f"{prune} {sandbox.job}" if need.cause == "protected" else ""


def too_many(sandboxes: Collection[EndedSandbox]) -> list[Shortage]:
    surplus = len(sandboxes) - SANDBOXES_MAX
    return [Shortage(unit="count", amount=surplus, among=("results",))] if surplus > 0 else []
