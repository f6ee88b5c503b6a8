"""List what a restore has left for people to decide (core/cluster/services/restores.py). Pure."""

from collections.abc import Iterator
from itertools import islice

from gpulayer.core.cluster.services.restores import awaited_members, named_nodes, reason_to_choose
from gpulayer.core.views.problems import PROBLEMS_MAX
from gpulayer.model.jobs.files.restores import WAIT_SECONDS, Restore
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.problem import Problem
from gpulayer.model.units import format_duration

DIRECTORIES_NAMED_MAX = 3


def restore_problems(state: ClusterState) -> list[Problem]:
    if state.restore is None:
        return []
    found = (*_of_wait(state), *_of_choices(state), *_of_unknown_services(state, state.restore))
    return list(islice(found, PROBLEMS_MAX))


def _of_wait(state: ClusterState) -> Iterator[Problem]:
    if not (members := awaited_members(state)):
        return
    records = (replica.restored for job in state.live_jobs() for replica in job.wanted)
    if any(each is not None and not each.may_start for each in records):
        limit = format_duration(WAIT_SECONDS)
        yield Problem(
            code="awaits_members",
            text=f"after the restore, stateful services wait up to {limit} for {named_nodes(state, members)}",
            hint="start gpulayer there, or remove a host that is gone with gpulayer node remove NODE",
        )


def _of_choices(state: ClusterState) -> Iterator[Problem]:
    for job in state.live_jobs():
        for replica in job.replicas if job.stopping is None else ():
            if replica.restored is None or (choice := reason_to_choose(state, job, replica)) is None:
                continue
            if replica.restored.may_start:
                yield Problem(code="newer_files", text=choice.text, hint=choice.hint, job=job)
            else:
                text = f"{job.name} waits for a choice: {choice.text}"
                yield Problem(code="newer_files", text=text, hint=choice.hint, severity="error", job=job)


def _of_unknown_services(state: ClusterState, restore: Restore) -> Iterator[Problem]:
    for id, unknown in sorted(restore.unknown.items()):
        if id not in state.nodes:
            continue
        node = state.nodes[id].name
        named = ", ".join(
            f"{each.job_name} in {each.job}.{each.replica}.{each.directory.attempt}"
            for each in unknown.directories[:DIRECTORIES_NAMED_MAX]
        )
        if (others := len(unknown.directories) - DIRECTORIES_NAMED_MAX) > 0:
            named += f", and {others} more"
        yield Problem(
            code="unknown_services",
            text=f"{node} keeps the files of services that are newer than the restored backup: {named}",
            hint=f"on {node}, move each directory out of {unknown.path}, or delete it; its files are in work/",
            node=node,
        )
