"""Check the rules on a team's host after every log entry. It shares no code with the planner.

    guests     A guest starts only preemptible work, and has at most 15 minutes to stop.
    members    A guest never stops or moves a member's job, and has no reservation there. A member does not wait while
               guests have the room that she needs, and a guest that she stops loses no retry.
    order      Work takes its own hosts first, then common ones, and then borrowed ones. A free common GPU comes before
               stopping a guest.
    earlier    Work that was there first keeps what it held when the host changed hands. All beyond that is a guest.

oracle.py checks, as for every life, that no stop is useless and that no GPU idles while an allowed job waits.
"""

from collections import Counter

from gpulayer.core.cluster.commands import CommitPlan, RemoveTeam, SetTeam
from tests.sim.life import fit
from tests.sim.life.oracle import REACTION_SECONDS, Oracle
from tests.sim.life.releases import is_stopping, kept_rooms
from tests.sim.life.story import REQUEST_SECONDS_MAX
from tests.sim.pool import EPOCH_UTC

GUEST_STOP_SECONDS = 900.0


class TeamOracle(Oracle):
    def __init__(self, world, **options):
        self._recorded = {}
        """The GPUs that each job held on each node when that closed to its owner."""
        super().__init__(world, **options)

    def _on_entry(self, before, command, events):
        earlier = self._scene
        super()._on_entry(before, command, events)
        if isinstance(command, SetTeam | RemoveTeam):
            self._record_sizes(before)
        self._check_sizes(before)
        stopped = (before.jobs[each.job] for each in events if each.kind == "replica.preempted")
        if any(job.spec.kind == "service" for job in stopped):  # "never" counted on its staying
            for wait in self._waits.values():
                wait.never_at = None
        for id, wait in self._waits.items():
            if id in before.jobs and before.jobs[id].revision != self._world.state.jobs[id].revision:
                wait.never_at = None  # it was said of an update that has been postponed
        if not isinstance(command, CommitPlan):
            return
        state = self._world.state
        self._kept_before = earlier.nodes_with_kept_room
        known = {copy.id for copy in before.instances()}
        for copy in (each for each in state.instances() if each.id not in known):
            self._check_placement(before, state.jobs[copy.replica.job], copy)
        for event in (each for each in events if each.kind in ("replica.yielded", "replica.preempted")):
            data = dict(event.data)
            stopped = before.jobs[event.job].replica(event.replica).instance(int(data["attempt"]))
            self._check_victim(before, state.jobs[data.get("to") or data["by"]], before.jobs[event.job], stopped)
        for copy in (each for each in state.instances() if each.makes_room_for is not None):
            if copy not in before.instances() and copy.id in known:
                self._check_victim(before, state.jobs[copy.makes_room_for], before.jobs[copy.replica.job], copy)
        for change in (each for each in command.reservations if each.reservation is not None):
            job = state.jobs[change.job]
            is_new = job.reservation == change.reservation != before.jobs[job.id].reservation
            rooms = job.reservation.rooms if is_new else ()
            if any(fit.tenure(state, job, room.node) == "borrowed" for room in rooms):
                self._breach("teams", "guest reserves", job, self._world.now, "it has reserved another team's host")

    def _record_sizes(self, before):
        state = self._world.state
        for job, node in ((job, node) for job in before.live_jobs() for node in state.nodes):
            if fit.is_closed(state, job, node) and not fit.is_closed(before, job, node):
                self._recorded[job.id, node] = sum(_held_milli(job, replica, node) for replica in job.replicas)

    def _check_sizes(self, before):
        state, now = self._world.state, self._world.now
        firm = Counter()
        for copy in state.instances():
            job = state.jobs[copy.replica.job]
            if not (copy.withdrawn or fit.is_guest(state, job, copy)) and fit.is_closed(state, job, copy.node):
                firm[job.id, copy.node] += fit.amount(copy, "gpus_milli")
        for (id, node), milli in firm.items():
            job = state.jobs[id]
            self.exercised["teams: earlier work kept its size"] += 1
            if job.spec.preemptible or milli > self._recorded.get((id, node), 0):
                self._breach("teams", "earlier work grows", job, now, f"members cannot stop its {milli} on {node}")
        for id, node in list(self._recorded):
            if id not in state.jobs or not state.jobs[id].size:
                del self._recorded[id, node]

    def _check_placement(self, before, job, copy):
        state, now = self._world.state, self._world.now
        tenure = fit.tenure(before, before.jobs[job.id], copy.node)
        self.exercised[f"teams: work started on a host that is {tenure}"] += 1
        if tenure == "borrowed":
            self.exercised["teams: earlier work started as a guest"] += not job.spec.preemptible
            stop_seconds = copy.grace_seconds_max or job.spec.stop_seconds
            if not (fit.may_be_guest(state, job, copy.node) and stop_seconds <= GUEST_STOP_SECONDS):
                self._breach(
                    "teams", "firm guest", job, now, "it has started as a guest that cannot be stopped in time"
                )
        uuids = {share.uuid for share in copy.devices}
        for other in (each for each in state.instances() if each.replica.job != job.id and not each.withdrawn):
            is_unlike = bool(other.guest_of) != (tenure == "borrowed")
            if is_unlike and any(share.uuid in uuids for share in other.devices):
                self._breach("teams", "shared GPU", job, now, f"it shares a GPU with {other.replica}")
        has_a_reason = before.jobs[job.id].claims or job.spec.nodes or job.replica(copy.replica.index).attempts > 1
        better = {"own": (), "common": ("own",), "borrowed": ("own", "common")}[tenure]
        if not has_a_reason and (free := self._free_hosts(job, better)):
            self._breach("teams", "order of hosts", job, now, f"it has started on {copy.node}, but {free[0]} is free")

    def _free_hosts(self, job, tenures):
        """Return the hosts that had room for the job before the plan, and still have it. Nothing is kept there."""
        state = self._world.state
        kept = self._scene.nodes_with_kept_room | self._kept_before
        nodes = fit.nodes_with_room(state, job, state.instances())
        own = {copy.node for copy in state.instances() if copy.replica.job == job.id and job.tasks is None}
        return [node.id for node in nodes if fit.tenure(state, job, node.id) in tenures and node.id not in kept | own]

    def _check_victim(self, before, job, victim, stopped):
        state, now = self._world.state, self._world.now
        ranks = victim.peers(stopped)
        if all(fit.is_shielded(before, job, victim, rank) for rank in ranks):
            self._breach(
                "teams", "guest stops member", job, now, f"it has stopped {victim.name} on that one's own host"
            )
        if not any(fit.is_guest_of(before, job, victim, rank) for rank in ranks):
            return
        self.exercised["teams: a member stopped a guest"] += 1
        self.exercised["teams: that guest had a higher priority"] += victim.spec.priority > job.spec.priority
        index = stopped.replica.index
        after = state.jobs[victim.id]
        if (replica := after.find_replica(index)) is not None and replica.retries > victim.replica(index).retries:
            self._breach("teams", "guest loses a retry", victim, now, f"{job.name} has stopped it")
        if any(not is_stopping(after, rank) for rank in after.peers(stopped)) and stopped.makes_room_for is None:
            self._breach("teams", "half a gang", victim, now, f"{job.name} has stopped only some of its ranks")
        is_single = job.at_once == 1 and len(job.queueing.waiting_replicas()) == 1
        if is_single and fit.fits(state, job, state.instances()) and (free := self._free_hosts(job, ("own", "common"))):
            self._breach("teams", "needless stop", job, now, f"it has stopped {victim.name}, but {free[0]} is free")

    def _can_be_stopped(self, other, copy, job):
        return fit.is_guest_of(self._scene.state, job, other, copy) or super()._can_be_stopped(other, copy, job)

    def _was_started_for_requests(self, victim, stopped):
        """A guest need not get to serve."""
        return not stopped.guest_of and super()._was_started_for_requests(victim, stopped)

    def _check_start_after_stop(self, job, wait):
        """A member may take the room that a guest has had freed."""
        state = self._scene.state
        guest_nodes = {node for node in state.nodes if fit.tenure(state, job, node) == "borrowed"}
        later = (copy for copy in self._scene.instances if copy.placed_at_utc - EPOCH_UTC >= (wait.stopped_at or 0))
        taken = [(state.jobs[copy.replica.job], copy.node) for copy in later]
        taken += [(other, room.node) for other in self._scene.needs for room in kept_rooms(other) or ()]
        if any(node in guest_nodes and fit.tenure(state, other, node) != "borrowed" for other, node in taken):
            wait.stopped_at = None
        super()._check_start_after_stop(job, wait)

    def _check_waste(self, job, wait):
        super()._check_waste(job, wait)
        scene, state = self._scene, self._scene.state
        others = [
            copy for copy in scene.instances if not fit.is_guest_of(state, job, state.jobs[copy.replica.job], copy)
        ]
        kept = [
            other.assignment_on(room.node, room.devices)
            for other in state.live_jobs()
            for room in (kept_rooms(other) or () if other.id != job.id else ())
            if fit.tenure(state, other, room.node) != "borrowed"
        ]
        with_room = fit.nodes_with_room(state, job, [*others, *kept, *scene.left_for_models(job)])
        own = [node for node in with_room if fit.tenure(state, job, node.id) == "own"]
        is_unlimited = not fit.limits(state, job.owner)
        would_run = len(own) >= job.at_once and is_unlimited and self._may_stop_others(job) and not job.scaling.spare
        bound = REQUEST_SECONDS_MAX + self._world.stop_seconds + REACTION_SECONDS
        if self._has_lasted(wait, "member waits", would_run, bound):
            self._breach("teams", "member waits", job, wait.lasting["member waits"], "only guests are in its way")


def _held_milli(job, replica, node):
    """A service's replica that is between two instances still holds its last node."""
    if running := [copy for copy in replica.instances if not copy.withdrawn]:
        return sum(fit.amount(copy, "gpus_milli") for copy in running if copy.node == node)
    last = replica.assignment.node if replica.assignment else replica.last_node
    is_wanted = job.spec.kind == "service" and job.spec.min_replicas != 0 and not replica.retired
    return job.spec.requirements.gpus_milli if is_wanted and last == node else 0
