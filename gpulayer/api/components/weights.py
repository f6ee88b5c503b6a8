"""What the leader knows outside the log: manifests, pulls, wants and transfers. A new leader has none."""

from collections.abc import Mapping
from typing import NamedTuple

import trio

from gpulayer.core.placement.plan import Planner
from gpulayer.core.weights.eviction import Needed
from gpulayer.core.weights.last_copies import last_copies
from gpulayer.core.weights.protection import ended_uploads, kept_weights, protected_uploads, protected_weights
from gpulayer.core.weights.transfers import Transfers
from gpulayer.core.weights.wants import Want, Wants, live_specs
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.job_paths import is_job_path
from gpulayer.model.trees.weights import Manifest, key_of
from gpulayer.runtime.drive import now
from gpulayer.wire.peer.weights import HeldSet

MANIFESTS_MAX = 256
PULLS_MAX = 64
PULL_SECONDS_MAX = 86400.0


class Pull(NamedTuple):
    owner: str
    is_user: bool
    nodes: frozenset[NodeId]
    until: float


class WeightDirectory:
    def __init__(self) -> None:
        self.transfers = Transfers()
        self.pulls: dict[str, Pull] = {}
        self.manifests: dict[str, Manifest] = {}
        self.described: dict[str, HeldSet] = {}
        """By key, the sets that nodes hold."""
        self.finding = trio.Lock()
        self.jobs: dict[JobId, Job] = {}
        """The live jobs that have weights in some revision."""
        self.probing: dict[tuple[JobId, int], Reason] = {}
        """The jobs and revisions whose downloads wait for the probe of their engine."""
        self._state = ClusterState()
        self._computed: tuple[object, list[Want]] = None, []

    def remember(self, manifest: Manifest) -> Manifest:
        self.manifests.pop(manifest.reference, None)
        self.manifests[manifest.reference] = manifest
        if len(self.manifests) > MANIFESTS_MAX:
            del self.manifests[next(iter(self.manifests))]
        return manifest

    def is_public(self, reference: str) -> bool:
        """Return whether every user may learn a reference. One that this leader knows nothing about may be private."""
        known = self.described.get(key_of(reference)) or self.manifests.get(reference)
        return reference.startswith("env://") or (known is not None and not known.is_private)

    def follow(self, state: ClusterState) -> None:
        for old, new in differences(self._state.jobs, state.jobs):
            if new is not None and new.is_live and any(spec.requirements.weights for spec in live_specs(new)):
                self.jobs[new.id] = new
            elif (gone := new or old) is not None:
                self.jobs.pop(gone.id, None)
        self._state = state

    def wants(self, planner: Planner, state: ClusterState, closed_nodes: Mapping[NodeId, str]) -> list[Want]:
        self.follow(state)
        failed = self.transfers.failed(now())
        inputs = (state.index, dict(closed_nodes), failed, set(self.probing)) if self.jobs else None
        if inputs != self._computed[0]:
            found = Wants(planner, state, closed_nodes, under_way=self.transfers.under_way(), failed=failed)
            jobs = (job for job in self.jobs.values() if (job.id, job.revision) not in self.probing)
            self._computed = inputs, found.of(jobs)
        of_jobs = self._computed[1]
        pulled = []
        for reference, pull in list(self.pulls.items()):
            left = [id for id in sorted(pull.nodes & state.nodes.keys()) if not holds(state, id, reference)]
            if not left or now() > pull.until:
                del self.pulls[reference]
            pulled += [Want(reference, id, pull.owner, pull.is_user, is_required=False) for id in left]
        known = {want[:2] for want in of_jobs}
        return [*of_jobs, *(want for want in pulled if want[:2] not in known)]

    def users_of(self) -> dict[str, list[Job]]:
        """Return the live jobs by the references that they protect."""
        found: dict[str, list[Job]] = {}
        for job in self.jobs.values():
            for reference in protected_weights(job):
                if not is_job_path(reference):
                    found.setdefault(reference, []).append(job)
        return found

    def needed(self, wants: list[Want], node: NodeId) -> Needed:
        required = [want.reference for want in wants if want.node == node and want.is_required]
        # A job has no wants during the probe of its engine.
        probed = (job for job in self.jobs.values() if (job.id, job.revision) in self.probing)
        required += [upload for job in probed for upload in protected_uploads(job)]
        return Needed(
            required=frozenset(map(key_of, required)),
            wanted=frozenset(map(key_of, (*self.users_of(), *self.pulls))),
            last_copies=last_copies(self._state, self.jobs.values(), wants, node),
            protected=frozenset(key_of(each) for job in self.jobs.values() for each in protected_uploads(job)),
            kept=frozenset(map(key_of, kept_weights(self._state))),
            ended_at_utc={key_of(each): job.ended_at_utc or 0.0 for each, job in ended_uploads(self._state)},
            expiry_utc=self._state.expiry_utc,
        )


def holds(state: ClusterState, node: NodeId, reference: str) -> bool:
    return key_of(reference) in state.nodes[node].capabilities.weights
