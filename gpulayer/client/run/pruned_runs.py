"""Remove what this machine has of pruned jobs from `gpulayer run`: their variables, and with --free their snapshots.

The client does this and not a node, because these files belong to the user. Blocks.

Only the client sees whether a snapshot has files to *spare* (files/snapshots/sparing.py). So --free begins with a dry
run, and then tells the leader which jobs stay listed.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any, NamedTuple, cast

from gpulayer.client.methods.calls import Call, array
from gpulayer.model.errors import escaped
from gpulayer.model.jobs.run.snapshot_paths import run_directory, task_directory
lazy from gpulayer.client.run import recorded_variables
lazy from gpulayer.files.snapshots import sparing
lazy from gpulayer.files.snapshots.disk_use import disk_use
lazy from gpulayer.files.snapshots.environments import redirected_environments
lazy from gpulayer.files.snapshots.making import is_snapshot, recorded_jobs
lazy from gpulayer.files.snapshots.received import received_links
lazy from gpulayer.files.snapshots.sparing import edited_sources, own_files, remove_other_tasks, written_after
lazy from gpulayer.wire.api.responses.job_actions import PrunedJobJson, StayingJobJson


class Removal(NamedTuple):
    obstacle: str | None = None
    """Why the snapshot stays."""
    bytes: int = 0
    is_fully_measured: bool = True


class Spared(NamedTuple):
    edited: list[str]
    late: list[str]
    """These were written after the job's end."""
    model: str | None
    """The live model that the job has trained."""
    is_interactive: bool = False
    """Nobody can tell a person's work from outputs, so nothing is deleted."""


class Report(NamedTuple):
    removed: list[PrunedJobJson]
    staying: list[StayingJobJson]
    removals: dict[str, Removal]
    listed: list[PrunedJobJson]
    """These stay for the files in `spared`."""
    spared: dict[str, Spared]


def snapshots_of(jobs: Sequence[PrunedJobJson]) -> list[str]:
    return sorted({snapshot for job in jobs if (snapshot := job.get("snapshot"))})


def prune_call[T](body: Mapping[str, object], convert: Callable[[Report], T]) -> Call[T]:
    free = "free" in body
    dry_run = bool(body["dry_run"])

    def removal(preview: Sequence[PrunedJobJson]) -> Call[T]:
        spared = _spared_in(preview, named=cast("list[str] | None", body["jobs"]) or ())
        listed = [job for job in preview if job.get("snapshot") in spared]

        def read(response: Any) -> T:
            removed = _pruned_jobs(response)
            staying = response["staying"]
            needed_ids = {job["id"] for job in staying}  # since the dry run
            needed = {job["snapshot"] for job in listed if job["id"] in needed_ids}
            thinned = [job for job in listed if job["snapshot"] not in needed]
            removals = clean_up(removed, free=free, dry_run=dry_run, listed=thinned, spared=spared)
            removals |= {job["snapshot"]: _thin(job, dry_run) for job in staying if "snapshot" in job}
            return convert(Report(removed, staying, removals, thinned, spared))

        staying_ids = {"spared": [job["id"] for job in listed]} if listed else {}
        return Call(method="POST", path="/v1/prune", body={**body, **staying_ids}, read=read)

    if "node" in body:  # the jobs stay listed, and keep what they have on this machine
        return Call(
            method="POST",
            path="/v1/prune",
            body=body,
            read=lambda response: convert(Report(_pruned_jobs(response), response["staying"], {}, [], {})),
        )
    if not free:
        return removal([])
    return Call(method="POST", path="/v1/prune", body={**body, "dry_run": True}, read=_pruned_jobs, then=removal)


def clean_up(
    jobs: Sequence[PrunedJobJson],
    *,
    free: bool,
    dry_run: bool,
    listed: Sequence[PrunedJobJson] = (),
    spared: Mapping[str, Spared] = MappingProxyType({}),
) -> dict[str, Removal]:
    """Return what has become of each snapshot that should be deleted, or what would. Add their sizes to `jobs`."""
    if sys.platform == "linux" and not dry_run:
        recorded_variables.forget(job["id"] for job in jobs)
    untouched = {snapshot: Removal() for snapshot, each in spared.items() if each.is_interactive}
    inner_first = [each for each in snapshots_of([*jobs, *listed])[::-1] if free and each not in untouched]
    ids = {job["id"] for job in (*jobs, *listed)}
    linked = _linked_from_others(inner_first)
    removals = {each: linked.get(each) or _remove(each, ids, spared.get(each), dry_run=dry_run) for each in inner_first}
    for job in jobs:
        removal = removals.get(job.get("snapshot") or "")
        if removal is not None and removal.obstacle is None:
            job["snapshot_bytes"] = removal.bytes
    return removals | untouched


def _pruned_jobs(response: Any) -> Any:
    return array(response["details"])


def _spared_in(jobs: Sequence[PrunedJobJson], named: Container[str]) -> dict[str, Spared]:
    """Return the snapshots that have something to spare."""
    if sys.platform != "linux":
        return {}
    users = defaultdict[str, list["PrunedJobJson"]](list)  # a job that resumes another works in the same snapshot
    for job in jobs:
        if "ended_at_utc" in job:
            users[job["snapshot"] or ""].append(job)
    found: dict[str, Spared] = {}
    for snapshot, alike in sorted(users.items(), reverse=True):
        ids = {job["id"] for job in alike}
        with suppress(OSError):  # its removal reports that
            if any(id in named for id in ids) or _obstacle(snapshot, ids) is not None:
                continue
            is_interactive = any("interactive" in job for job in alike)
            edited = own_files(snapshot) if is_interactive else edited_sources(snapshot)
            late = written_after(snapshot, max(job["ended_at_utc"] for job in alike))
            model = next((job["model"] for job in alike if "model" in job), None)
            has_spared_inside = any(inner.startswith(f"{run_directory(snapshot)}/") for inner in found)
            if edited or late or model or has_spared_inside:
                found[snapshot] = Spared(edited, late, model, is_interactive)
    return found


def _remove(snapshot: str, pruned_ids: set[str], spared: Spared | None, *, dry_run: bool) -> Removal:
    runs = os.path.dirname(run_directory(snapshot))
    if sys.platform != "linux" or not os.path.isdir(runs):
        return Removal("it is not on this machine")
    try:
        if not os.path.lexists(run_directory(snapshot)) or sparing.has_only_links(snapshot):
            return Removal()
        if (obstacle := _obstacle(snapshot, pruned_ids)) is not None:
            return Removal(escaped(obstacle))
        left = set() if spared is None else sparing.files_to_leave(snapshot, [*spared.edited, *spared.late])
        use = disk_use(snapshot, left)
        if not dry_run and spared is None:
            sparing.remove_but_for_links(snapshot)
        elif not dry_run:
            sparing.remove_results(snapshot, left)
    except OSError as error:
        return Removal(escaped(f"{error.strerror}: {error.filename}"))
    return Removal(bytes=use.bytes, is_fully_measured=use.is_complete)


def _thin(job: StayingJobJson, dry_run: bool) -> Removal:
    """Delete the directories of the tasks that are not kept."""
    snapshot = job["snapshot"]
    kept = (snapshot, *(task_directory(snapshot, task) for task in job["kept_tasks"]))
    if linked := _linked_from_others([snapshot], kept):
        return linked[snapshot]
    try:
        if (obstacle := _obstacle(snapshot, {job["id"]})) is None and not dry_run:
            remove_other_tasks(snapshot, job["kept_tasks"], job["ended_at_utc"])
    except OSError as error:
        obstacle = f"{error.strerror}: {error.filename}"
    return Removal(obstacle and escaped(obstacle))


def _linked_from_others(snapshots: Sequence[str], kept: Sequence[str] = ()) -> dict[str, Removal]:
    """Return those into which another snapshot links, outside of `kept`. The leader knows only the direct heirs."""
    if sys.platform != "linux":
        return {}
    by_run = {run_directory(each): each for each in snapshots}
    # A link such as ../datasets moves the snapshots deeper into their runs, and so does a sweep.
    depth_max = 2 + max((each.removeprefix(run).count("/") for run, each in by_run.items()), default=0)
    found = {}
    for runs in set(map(os.path.dirname, by_run)):
        for link, target in received_links(runs, depth_max):
            run = run_directory(target)
            is_deleted = run in by_run and not target.startswith(tuple(f"{each}/" for each in kept))
            if is_deleted and run_directory(link) not in by_run:
                text = f"{run_directory(link)} links to its {os.path.relpath(target, run)}"
                found[by_run[run]] = Removal(escaped(text))
    return found


def _obstacle(snapshot: str, pruned_ids: set[str]) -> str | None:
    """Return why a snapshot must stay. Raises OSError."""
    if sys.platform != "linux":
        return "it is not on this machine"
    if not is_snapshot(snapshot):
        return "it is no longer a snapshot"
    # A job's owner has named this path, and may be somebody else.
    if os.lstat(snapshot).st_uid != os.geteuid():
        return "it belongs to another account"
    if pruned_ids.isdisjoint(recorded_jobs(snapshot)):
        return "it was made for another job"
    if redirected := redirected_environments(snapshot):
        return f"{redirected[0].text}; then delete the snapshot with rm -r"
    return None
