"""Keep guests off the teams' hosts until every job has had its turn on its own hosts and the common ones.

A plan for a cluster with teams has two rounds (turns.py). In the first, no job borrows, so a member never finds her
host taken or reserved by a guest, whatever their priorities. In the second, the preemptible jobs that still wait get
what is left, in the same order. They respect every reservation, make none, and may stop only what is not a member's.

For example, a task ends on gpu1, which vision owns. bob's sweep has priority 90, and alice's job 50. alice is a member,
so she gets the GPU in the first round. Had her job needed two GPUs and reserved them, the sweep could have borrowed the
idle one in the second. model/scheduling/guests.py defines the terms.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.fitting.fit import Free
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.guests import Tenure, guest_of, may_borrow, own_hosts, tenure_of
from gpulayer.model.state.cluster import Job
from gpulayer.model.units import MILLI


class Lending:
    """Says which of a job's allowed nodes it may use at this point of one plan."""

    def __init__(self, index: Index, placed: Mapping[NodeId, Sequence[Assignment]], *, is_open: bool) -> None:
        """The caller adds the instances that the plan places to `placed`."""
        self.is_open = is_open
        """The second round has begun."""
        self.staying_home: set[JobId] = set()
        """The jobs that use only their own teams' hosts in this plan."""
        self._index = index
        self._placed = placed
        self._state = index.state
        self._homes: dict[str, frozenset[NodeId]] = {}

    def tenure(self, job: Job, node: NodeId) -> Tenure:
        if not self._state.team_hosts:
            return Tenure.COMMON
        return tenure_of(self._state, job, self._state.nodes[node].name)

    def borrows(self, job: Job, node: NodeId) -> bool:
        return self.tenure(job, node) is Tenure.BORROWED

    def bars(self, job: Job, node: NodeId) -> bool:
        if job.id in self.staying_home:
            return self.tenure(job, node) is not Tenure.OWN
        return self.borrows(job, node) and not (self.is_open and may_borrow(job))

    def apart(self, job: Job, node: NodeId, free: Free, gone: Collection[AttemptId] = ()) -> Free:
        """Return `free` without the GPUs that a guest would share with a member. Nothing limits a share's memory."""
        state = self._state
        if not 0 < job.spec.requirements.gpus_milli < MILLI or state.nodes[node].name not in state.team_hosts:
            return free
        is_guest = self.borrows(job, node)
        there = (each for each in (*self._index.held_on(node), *self._placed.get(node, ())) if each.id not in gone)
        others = (each for each in there if each.replica.job != job.id)
        unlike = (each for each in others if bool(guest_of(state, state.jobs[each.replica.job], each)) != is_guest)
        uuids = {share.uuid for each in unlike for share in each.devices}
        return replace(free, gpu_milli={uuid: 0 if uuid in uuids else milli for uuid, milli in free.gpu_milli.items()})

    def home_of(self, job: Job) -> frozenset[NodeId]:
        """Return the nodes that the teams of a job's owner own.

        It is also the key by which a plan's searches and reservations are rationed. A stranger's backlog would
        otherwise use up those that a member needs on her own host.
        """
        if not self._state.team_hosts:
            return frozenset()
        if job.owner not in self._homes:
            names = own_hosts(self._state, job.owner)
            self._homes[job.owner] = frozenset(id for id, node in self._state.nodes.items() if node.name in names)
        return self._homes[job.owner]
