"""Report the directories that services have left on this node, and delete those that their owners have discarded.

core/cluster/services/left_files.py has the record. Each pass compares it with the disk, so a report that is lost is
repeated. Neither a replica's start nor the disk budget waits for a search: a sandbox counts as needed until it is
searched.
"""

import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.commands import NoteLeftFiles, ReleaseLeftFiles
from gpulayer.core.disk.items import Size
from gpulayer.core.disk.left_sandboxes import ServiceFiles
from gpulayer.core.disk.results import EndedSandbox, Standings, may_be_discarded, unreported_sandboxes
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.jobs.files.left_files import LeftFiles
from gpulayer.node.disk import records
from gpulayer.runtime.process.sandbox.inherited_directories import is_handed_on
from gpulayer.runtime.process.sandbox.placed_files import has_been_used
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes
from gpulayer.runtime.storage.own_files import own_files

# In one pass. A search takes at most 2 seconds, and the next pass follows at once.
SEARCHES_MAX = 20


class LeftFilesWatch:
    def __init__(
        self,
        sandboxes: Sandboxes,
        node: Callable[[], NodeFacade],
        *,
        delete: Callable[[AttemptId], Awaitable[None]],
        on_change: Callable[[], None],
    ) -> None:
        self.jobs: set[JobId] = set()
        """The jobs with records of this node. The node asks about them even if it has none of their sandboxes."""
        self._sandboxes = sandboxes
        self._node = node
        self._delete = delete
        self._on_change = on_change
        self._without_files: dict[str, tuple[Size, bool]] = {}
        """The searched sandboxes, each with its size and with whether its service was stateful."""
        self._is_checking = False
        self._is_outdated = False
        """A newer survey has ended during the pass."""

    def marked(self, ended: list[EndedSandbox], standings: Standings | None) -> list[EndedSandbox]:
        """Return the sandboxes, with `has_left_nothing` wherever a search has found that and still holds."""
        if standings is None or not self._without_files:
            return ended
        found = []
        for each in ended:
            service = standings.service_files(each.job)
            is_known = service is not None and self._without_files.get(each.name) == (each.size, service.is_stateful)
            found.append(replace(each, has_left_nothing=True) if is_known else each)
        return found

    async def check(self, ended: Sequence[EndedSandbox], standings: Standings) -> None:
        """Make one pass, unless one is in progress. `ended` is from `marked`."""
        if self._is_checking:
            self._is_outdated = True
            return
        self._is_checking = True
        self._is_outdated = False
        try:
            if await self._check(ended, standings) or self._is_outdated:
                self._on_change()
        finally:
            self._is_checking = False

    async def _check(self, ended: Sequence[EndedSandbox], standings: Standings) -> bool:
        """Return whether anything has changed."""
        services = {id: each.service_files for id, each in standings.jobs.items() if each.service_files is not None}
        self.jobs = {id for id, service in services.items() if service.left}
        of_services = {each.name: each for each in ended if each.job in services}
        self._without_files = {name: each for name, each in self._without_files.items() if name in of_services}

        has_changed = False
        for sandbox, is_superseded in islice(unreported_sandboxes(of_services.values(), standings), SEARCHES_MAX):
            has_changed |= await self._search(sandbox, services[sandbox.job], is_superseded=is_superseded)
        for attempt, files, service in _records_of(services):
            sandbox_or_none = of_services.get(str(attempt))
            if files.state == "discarded" and sandbox_or_none and may_be_discarded(sandbox_or_none, standings):
                await self._delete(attempt)
            is_empty = files.state == "unreported" and str(attempt) in self._without_files
            is_in_use = service.still_works_in(attempt.replica.index, files.workdir)
            if is_empty or is_in_use or await trio.to_thread.run_sync(_is_gone, self._sandboxes.path(attempt)):
                job, index = attempt.replica.job, attempt.replica.index
                command = ReleaseLeftFiles(job=job, replica=index, attempt=attempt.attempt, cause="gone")
                has_changed |= await records.note_left_files(self._node(), command)
        return has_changed

    async def _search(self, sandbox: EndedSandbox, service: ServiceFiles, *, is_superseded: bool) -> bool:
        """Report a sandbox, or remember that it has nothing to report. Return whether either has happened."""
        revision = service.of_revision(sandbox.revision)
        path = self._sandboxes.root / sandbox.name
        has_files = not is_superseded and await trio.to_thread.run_sync(
            _has_own_files, path, revision.workdir, service.is_stateful, abandon_on_cancel=True
        )
        if not has_files:
            self._without_files[sandbox.name] = sandbox.size, service.is_stateful
            return True
        self._without_files.pop(sandbox.name, None)
        node = self._node()
        files = LeftFiles(
            node=node.node_id,
            attempt=sandbox.attempt,
            revision=sandbox.revision or 1,
            bundle=revision.bundle,
            workdir=revision.workdir,
            size_bytes=0 if revision.workdir else sandbox.size.bytes - sandbox.logs.bytes,
            at_utc=sandbox.ended_at_utc,
        )
        return await records.note_left_files(node, NoteLeftFiles(job=sandbox.job, replica=sandbox.replica, files=files))


def _records_of(services: dict[JobId, ServiceFiles]) -> Iterator[tuple[AttemptId, LeftFiles, ServiceFiles]]:
    for job, service in services.items():
        for index, left in service.left.items():
            for files in left:
                yield AttemptId(ReplicaId(job, index), files.attempt), files, service


def _is_gone(sandbox: Path) -> bool:
    """Return whether the sandbox is known to have no directory of its own."""
    try:
        os.stat(sandbox / "work")
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return is_handed_on(sandbox)


def _has_own_files(sandbox: Path, workdir: str | None, is_stateful: bool) -> bool:
    """In any doubt, it has."""
    if _is_gone(sandbox):
        return False
    if not is_stateful:
        return own_files(sandbox, workdir) != "none"
    try:
        # The target of a move that was called off has at most a bundle and a setup.
        return has_been_used(sandbox) and (workdir is not None or bool(os.listdir(sandbox / "work")))
    except OSError:
        return True
