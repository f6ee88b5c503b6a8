"""Tell the leader whether an instance would fit, before it stops or moves the one that runs. The queue is ignored."""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from gpulayer.core.placement.draft import Draft
from gpulayer.core.placement.explaining.permanence import permanent_obstacles
from gpulayer.core.placement.fitting.choosing import own_replicas
from gpulayer.core.placement.fitting.fit import without_weights
from gpulayer.core.placement.plan import Planner
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState, Job


class WhatIf:
    def __init__(self, planner: Planner) -> None:
        self._index = planner.index

    def fits_instead(
        self, state: ClusterState, job: Job, replicas: Collection[int], closed_nodes: Mapping[NodeId, str]
    ) -> bool:
        """Return whether new instances of these replicas would all fit if their current ones were stopped."""
        freed = tuple(
            replace(
                replica, assignment=None if job.head_of(replica.index) in replicas else replica.assignment, others=()
            )
            for replica in job.replicas
        )
        without = replace(job, replicas=freed)
        self._index.follow(replace(state, jobs=state.job_table.with_jobs((without,))))
        with Draft(self._index, closed_nodes) as draft:
            draft.add(without)
        self._index.follow(state)
        return {placed.replica for placed in draft.placements}.issuperset(replicas)

    def may_ever_fit(self, state: ClusterState, job: Job) -> bool:
        """Return whether the job's next replica would fit once the work that can end has ended."""
        self._index.follow(state)
        return permanent_obstacles(self._index, job) is None

    def fits_beside(self, state: ClusterState, job: Job, replica: int) -> bool:
        """Return whether the replica's new instance would fit beside the old one if every node were available."""
        self._index.follow(state)
        with Draft(self._index, {}) as draft:
            draft.add(replace(job, spec=without_weights(job.spec)))
        return any(placed.replica == replica for placed in draft.placements)

    def fits_elsewhere(
        self, state: ClusterState, job: Job, instance: Assignment, closed_nodes: Mapping[NodeId, str]
    ) -> bool:
        """Return whether another node, on which this instance's replica has not failed, has room for it now."""
        if job.spec.stateful:
            return False
        self._index.follow(state)
        excluded = {instance.node, *job.replica(instance.replica.index).failed_nodes(state.time_utc)}
        with Draft(self._index, closed_nodes) as draft:
            draft.owners.give_back(job, instance)  # it stops first
            return bool(draft.owners.room(job, 1) and draft.choice.best_except(job, own_replicas(job, state), excluded))
