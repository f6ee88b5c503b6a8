"""Cache free capacity between plans, and group equivalent nodes so that each group is scored once.

Two nodes are equivalent if no requirement can distinguish them: a replica fits both or neither, with the same score.
follow() applies the changes in a newer state. The results always equal those of an index built from that state alone.

For example, 100 identical empty nodes are one group, so `best` calls fit() once. A placement on one of them moves that
node to another group. A node's *answer* to a set of requirements is its `Score`, where lower is better, or a `Refusal`.

A plan (draft.py) uses the index as its scratch space. It calls `put` to deduct its placements, and `hide` to keep a
node out of `best`, and undoes both when it ends. Amounts in *milli* are thousandths of a GPU or a CPU.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import reduce
from heapq import heappop, heappush
from operator import xor

from gpulayer.core.placement.cluster.demand import sample, seen_until, typical_demand
from gpulayer.core.placement.cluster.equivalence import device_key, host_key
from gpulayer.core.placement.cluster.occupancy import Occupancy, occupancy_of
from gpulayer.core.placement.cluster.queue import Queue, digest_of
from gpulayer.core.placement.explaining.refusal import Refusal
from gpulayer.core.placement.fitting.fit import (
    Choice,
    DeviceKind,
    Free,
    fit,
    generalized,
    gpus_of,
    idle_milli_of,
    is_confined,
    kind_of,
    left_of,
)
from gpulayer.core.placement.fitting.score import CapacityValue, Score, together_milli
from gpulayer.core.placement.room.durations import task_seconds_at_least
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.accounts import reuse_key
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.policy import UNITS_PER_MILLI, faded
from gpulayer.model.scheduling.quota import LIMITED, Limited, amount_of, milli_of
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.model.units import MILLI

# The caches of verdicts and rankings are cleared when they exceed these sizes.
ANSWERS_MAX = 1_000_000
RANKED_MAX = 500_000
FITS_MAX = 64
# Every placement adds a change of about 1 KB. Ranking all groups again is cheaper than keeping more.
CHANGES_MAX = 10_000

type GroupKey = tuple[object, ...]
type Answer = Score | Refusal


@dataclass(slots=True)
class _IndexedNode:
    """A node, with derived data that does not depend on its assignments."""

    node: Node
    host: int
    """An interned id for the non-device properties that requirements and refusals can distinguish."""
    devices: tuple[tuple[str, int], ...]
    """The devices sorted by UUID, each with an interned id for its properties."""
    kinds: frozenset[DeviceKind]
    is_divided: bool
    """The node has MIG instances, so it matters which devices are free, not only how many."""
    make: GroupKey
    """Equal for nodes that would be equivalent if they were empty."""
    group_key: GroupKey = ()
    fits: dict[object, tuple[DeviceShare, ...] | None] = field(default_factory=dict)
    """Recent results of `Index.devices`. One plan after another asks the same about a reserved node."""


@dataclass(slots=True)
class _Group:
    """A group of equivalent nodes, sorted by name. `known` and `free` come from one that may have left the group."""

    known: _IndexedNode
    free: Free
    largest_milli: int
    whole_milli: int
    names: list[tuple[str, NodeId]] = field(default_factory=list)

    def may_take(self, needs: Requirements) -> bool:
        """Rule out most full nodes, much faster than fit()."""
        milli = needs.gpus_milli
        free = self.free
        if needs.cpus_milli > max(0, free.cpus_milli) or needs.memory_mib > max(0, free.memory_mib):
            return False
        if needs.disk_mib > max(0, free.disk_mib) or not free.has_seat(needs):
            return False
        return not milli or (milli <= self.largest_milli if milli < MILLI else milli <= self.whole_milli)


@dataclass(slots=True)
class _Ranking:
    """A heap of the groups that could take a replica. It may contain empty and duplicate groups."""

    heap: list[tuple[Score, int, GroupKey]]
    changes_seen: int


class Index:
    """The nodes grouped by free capacity, and the waiting jobs."""

    def __init__(self) -> None:
        self.state = ClusterState()
        self.free: dict[NodeId, Free] = {}
        self.queue = Queue()
        self.marked: set[NodeId] = set()
        """Nodes that are closed to new replicas."""
        self.lost: set[NodeId] = set()
        """Nodes that were declared lost and have not returned."""
        self.makes: dict[GroupKey, dict[NodeId, Node]] = {}
        """Groups of nodes that would be equivalent if they were empty."""
        self.by_name: dict[str, NodeId] = {}
        self.reusable: dict[str, dict[NodeId, int]] = {}
        """For each --reuse key, the number of its directories on each node that has any."""
        self.with_image: dict[str, set[NodeId]] = {}
        """The nodes that have each image, by its key."""
        self.used_by = Counter[tuple[str, Limited]]()
        """What each owner's instances hold."""
        self.idle_milli: dict[NodeId, int] = {}
        """The free GPUs of each node, in thousandths, whether or not they are usable."""
        self.stopping: set[AttemptId] = set()
        """The instances that are about to release their room."""
        self._all_idle_milli = 0
        self._occupancies: dict[NodeId, Occupancy] = {}
        self.borrowers: dict[JobId, dict[AttemptId, Assignment]] = {}
        """The instances that have borrowed each job's reserved room."""
        self._dated_by, self._placed_by = Counter[str](), Counter[str]()
        """By owner: the part of those GPUs whose placement has a date, and the sum of these dates, weighted by them."""
        self._nodes: dict[NodeId, _IndexedNode] = {}
        self._held: dict[NodeId, dict[AttemptId, Assignment]] = {}
        self._numbers: dict[object, int] = {}
        self._device_counts: Counter[DeviceKind] = Counter()
        self._refused_users: Counter[str] = Counter()
        """How many nodes refuse each user."""
        self._worth = CapacityValue((), {})
        """What free capacity is worth to typical jobs. Scores depend on it, so a change clears the cached answers."""
        self._usual_until = -1
        self._hidden: set[NodeId] = set()
        self._digests: dict[NodeId, int] = {}
        self._changed_since_digest: set[NodeId] = set()
        self._groups: dict[GroupKey, _Group] = {}
        """The non-empty groups of visible nodes."""
        self._answers: dict[Requirements, dict[GroupKey, Answer]] = {}
        self._answers_count = 0
        self._rankings: dict[Requirements, _Ranking] = {}
        self._ranked_count = 0
        self._changes: list[GroupKey] = []
        """Groups created since the rankings were cleared."""

    # --- updates ------------------------------------------------------------------------------------------------------

    def follow(self, state: ClusterState) -> None:
        """Update the index to a state. This is cheap if the state is only a few entries newer."""
        before = self.state
        self.state = state
        touched = set()
        for old_node, new_node in differences(before.nodes, state.nodes):
            if old_node is not None:
                self._forget(old_node.id)
            if new_node is not None:
                self._learn(new_node)
                touched.add(new_node.id)
        is_other_work = seen_until(state) != self._usual_until
        for old, new in differences(before.jobs, state.jobs):
            touched |= self._follow_job(old, new)
            counted = old or new
            if counted is not None and counted.submitted_at_index < self._usual_until:
                is_other_work |= old is None or new is None or old.spec is not new.spec
        if is_other_work:
            self._usual_until = seen_until(state)
        usual = sample(typical_demand(state)) if is_other_work else self._worth.sample
        if usual != self._worth.sample or self._device_counts != self._worth.devices:
            self._worth = CapacityValue(usual, Counter(self._device_counts))
            self._answers = {}
            self._answers_count = 0
            self._drop_rankings()
        for node_id in touched & self._nodes.keys():
            self.put(node_id, left_of(self._nodes[node_id].node, self.held_on(node_id)))

    def _follow_job(self, old: Job | None, new: Job | None) -> set[NodeId]:
        """Apply a job's change and return the affected nodes. An assignment counts until it is released."""
        self.queue.update(old, new)
        touched = set()
        if old is not None and old.is_live:
            for replica in _replicas_only_in(old, new):
                for instance in replica.instances:
                    self._remove_instance(old.owner, instance)
                    touched.add(instance.node)
        if new is not None and new.is_live:
            for replica in _replicas_only_in(new, old):
                for instance in replica.instances:
                    self._add_instance(new.owner, replica, instance)
                    touched.add(instance.node)
        for node in touched:
            self._occupancies.pop(node, None)
        if old is not None and new is not None and _changes_every_occupancy(old, new):
            self._forget_occupancies(new)
        return touched

    def _add_instance(self, owner: str, replica: Replica, instance: Assignment) -> None:
        self._held.setdefault(instance.node, {})[instance.id] = instance
        if instance.withdrawn or replica.outcome or instance.makes_room_for:
            self.stopping.add(instance.id)
        if instance.borrowed_from is not None:
            self._follow_borrower(instance.borrowed_from, instance, is_gone=False)
        self._count_use(owner, instance, sign=1)

    def _remove_instance(self, owner: str, instance: Assignment) -> None:
        del self._held[instance.node][instance.id]
        self.stopping.discard(instance.id)
        if instance.borrowed_from is not None:
            self._follow_borrower(instance.borrowed_from, instance, is_gone=True)
        self._count_use(owner, instance, sign=-1)

    def _count_use(self, owner: str, instance: Assignment, *, sign: int) -> None:
        """Add an instance to its owner's totals, or subtract it if `sign` is -1."""
        for resource in LIMITED:
            self.used_by[owner, resource] += sign * amount_of(instance, resource)
        if instance.placed_at_utc:
            milli = sign * milli_of(instance)
            self._dated_by[owner] += milli
            self._placed_by[owner] += milli * int(instance.placed_at_utc)

    def _forget_occupancies(self, job: Job) -> None:
        for replica in job.replicas:
            for instance in replica.instances:
                self._occupancies.pop(instance.node, None)

    def _follow_borrower(self, lender: JobId, instance: Assignment, *, is_gone: bool) -> None:
        borrowers = self.borrowers.setdefault(lender, {})
        if is_gone:
            del borrowers[instance.id]
        else:
            borrowers[instance.id] = instance
        if not borrowers:
            del self.borrowers[lender]

    def past_use(self, owner: str, now_utc: float) -> int:
        """Return an owner's mean of recently held GPUs. Running instances count by their mean age."""
        state = self.state
        ended = self.state.past_use.get(owner)
        milli = self._dated_by.get(owner)
        age_seconds = int(now_utc) - self._placed_by[owner] / milli if milli else 0.0
        running = faded((milli or 0) * UNITS_PER_MILLI, age_seconds, state.policy)
        return running + (0 if ended is None else ended.at(now_utc, state.policy))

    @property
    def has_idle_gpus(self) -> bool:
        return self._all_idle_milli > 0

    def occupancy(self, node_id: NodeId) -> Occupancy:
        if (found := self._occupancies.get(node_id)) is None:
            found = self._occupancies[node_id] = occupancy_of(self.state, self.held_on(node_id))
        return found

    def held_on(self, node_id: NodeId) -> Iterable[Assignment]:
        return self._held.get(node_id, {}).values()

    def _learn(self, node: Node) -> None:
        has = node.capabilities
        devices = sorted(gpus_of(node), key=lambda device: device.uuid)
        positions = {device.uuid: position for position, device in enumerate(devices)}
        kinds = [kind_of(device) for device in devices]
        is_divided = any(device.parent for device in devices)
        number = self._number_of(host_key(has))
        numbers = [self._number_of(device_key(node, device, positions)) for device in devices]
        make = (number, *(numbers if is_divided else sorted(numbers)))
        self.makes.setdefault(make, {})[node.id] = node
        self._nodes[node.id] = _IndexedNode(
            node=node,
            host=number,
            devices=tuple((device.uuid, what) for device, what in zip(devices, numbers, strict=True)),
            kinds=frozenset(kinds),
            is_divided=is_divided,
            make=make,
        )
        self._device_counts.update(kinds)
        self._refused_users.update(_refused_users(node))
        self.by_name[node.name] = node.id
        for key, count in has.reuse_keys:
            self.reusable.setdefault(key, {})[node.id] = count
        for key in has.containers.images if has.containers else ():
            self.with_image.setdefault(key, set()).add(node.id)
        if node.closed:
            self.marked.add(node.id)
        if node.lost_at_utc is not None:
            self.lost.add(node.id)

    def _forget(self, node_id: NodeId) -> None:
        self._take_out(node_id)
        known = self._nodes.pop(node_id)
        node = known.node
        like_it = self.makes[known.make]
        del like_it[node_id]
        if not like_it:
            del self.makes[known.make]
        if self.by_name.get(node.name) == node_id:  # another node may have taken the name in the same step
            del self.by_name[node.name]
        for key in dict(node.capabilities.reuse_keys):
            del self.reusable[key][node_id]
            if not self.reusable[key]:
                del self.reusable[key]
        for key in set(node.capabilities.containers.images) if node.capabilities.containers else ():
            self.with_image[key].remove(node_id)
            if not self.with_image[key]:
                del self.with_image[key]
        del self.free[node_id]
        self._all_idle_milli -= self.idle_milli.pop(node_id)
        self._occupancies.pop(node_id, None)
        self._digests.pop(node_id, None)
        self._changed_since_digest.discard(node_id)
        self.marked.discard(node_id)
        self.lost.discard(node_id)
        self._device_counts -= Counter(map(kind_of, gpus_of(node)))
        self._refused_users -= Counter(_refused_users(node))

    def _number_of(self, value: object) -> int:
        return self._numbers.setdefault(value, len(self._numbers))

    def digest(self) -> str:
        """Return a digest of capacity, placements, quotas and the queue, equal on nodes with the same entries.

        It must not cover message texts, whose wording depends on the version that applied an entry.
        """
        for node_id in self._changed_since_digest:
            free = self.free[node_id]
            gpus = sorted(free.gpu_milli.items())
            replicas = sorted(free.replicas.items())
            self._digests[node_id] = digest_of(
                node_id, free.cpus_milli, free.memory_mib, free.disk_mib, gpus, replicas, node_id in self.marked
            )
        self._changed_since_digest = set()
        quotas = digest_of(sorted(self.state.quotas.items())) if self.state.quotas else 0
        return f"{reduce(xor, self._digests.values(), self.queue.digest() ^ quotas):016x}"

    # --- groups -------------------------------------------------------------------------------------------------------

    def put(self, node_id: NodeId, free: Free) -> None:
        """Set a node's free resources."""
        self._take_out(node_id)
        known = self._nodes[node_id]
        self.free[node_id] = free
        idle_milli = sum(milli for milli in free.gpu_milli.values() if milli > 0)
        self._all_idle_milli += idle_milli - self.idle_milli.get(node_id, 0)
        self.idle_milli[node_id] = idle_milli
        self._changed_since_digest.add(node_id)
        held = [(number, free.gpu_milli[uuid]) for uuid, number in known.devices]
        if not known.is_divided:
            held.sort()
        replicas = sum(map(len, free.replicas.values()))
        known.group_key = (known.host, free.cpus_milli, free.memory_mib, free.disk_mib, free.seating, replicas, *held)
        self._put_in(node_id)

    def hide(self, node_id: NodeId) -> bool:
        """Hide a node from best(). Return whether it was visible."""
        if node_id in self._hidden:
            return False
        self._take_out(node_id)
        self._hidden.add(node_id)
        return True

    def has_stopped_sandbox(self, key: str, node_id: NodeId) -> bool:
        """Return whether the node has more directories for a --reuse key than replicas that use the key."""
        jobs = self.state.jobs
        there = self.free[node_id].replicas
        specs = ((jobs[job].spec, len(indexes)) for job, indexes in there.items())
        in_use = sum(count for spec, count in specs if reuse_key(spec.reuse, spec.requirements.user) == key)
        return self.reusable.get(key, {}).get(node_id, 0) > in_use

    def show(self, node_id: NodeId) -> None:
        self._hidden.discard(node_id)
        self._put_in(node_id)

    def _take_out(self, node_id: NodeId) -> None:
        known = self._nodes.get(node_id)
        if known is None or not known.group_key or node_id in self._hidden:
            return
        group = self._groups[known.group_key]
        del group.names[bisect_left(group.names, (known.node.name, node_id))]
        if not group.names:
            del self._groups[known.group_key]

    def _put_in(self, node_id: NodeId) -> None:
        known = self._nodes.get(node_id)
        if known is None or node_id in self._hidden:
            return
        group = self._groups.get(known.group_key)
        if group is None:
            group = self._groups[known.group_key] = _new_group(known, self.free[node_id])
            if len(self._changes) > CHANGES_MAX + len(self._groups):
                self._drop_rankings()
            self._changes.append(known.group_key)
        insort(group.names, (known.node.name, node_id))

    # --- verdicts -----------------------------------------------------------------------------------------------------

    def general(self, needs: Requirements) -> Requirements:
        """Return the cache key of `needs`, which jobs share if they differ only in their users and limit values."""
        return generalized(needs, keeps_user=needs.user in self._refused_users) if is_confined(needs) else needs

    def answer(self, needs: Requirements, node_id: NodeId) -> Answer:
        """Return a node's verdict, even if it is hidden. A refusal may name an equivalent node."""
        known = self._nodes[node_id]
        needs = self.general(needs)
        answers = self._answers.setdefault(needs, {})
        return answers.get(known.group_key) or self._evaluate(
            needs, known.group_key, _new_group(known, self.free[node_id]), answers
        )

    def offer(self, needs: Requirements, node_id: NodeId) -> Score | None:
        """Return a node's score, or None if the replica does not fit."""
        if not _new_group(self._nodes[node_id], self.free[node_id]).may_take(needs):
            return None
        found = self.answer(needs, node_id)
        return found if isinstance(found, Score) else None

    def devices(self, needs: Requirements, node_id: NodeId, free: Free) -> tuple[DeviceShare, ...] | None:
        """Return the devices that a replica would get on a node if this were free, or None if it would not fit."""
        known = self._nodes[node_id]
        key = needs, free.cpus_milli, free.memory_mib, free.disk_mib, free.seating, *free.gpu_milli.items()
        if key not in known.fits:
            if len(known.fits) >= FITS_MAX:
                known.fits.clear()
            found = fit(needs, known.node, free)
            known.fits[key] = found.devices if isinstance(found, Choice) else None
        return known.fits[key]

    def best(self, needs: Requirements, number: int) -> list[tuple[Score, NodeId]]:
        """Return up to `number` visible nodes that fit, best first."""
        heap = self._ranked(self.general(needs))
        taken: dict[GroupKey, tuple[Score, int, GroupKey]] = {}
        found: list[tuple[Score, NodeId]] = []
        while heap and len(found) < number:
            score = heap[0][0]
            left = number - len(found)
            named = list[tuple[str, NodeId]]()
            while heap and heap[0][0] == score:
                entry = heappop(heap)
                group = self._groups.get(entry[2])
                if group is not None and entry[2] not in taken:
                    taken[entry[2]] = entry
                    named += group.names[:left]
            found += [(score, node) for _, node in sorted(named)[:left]]
        for entry in taken.values():
            heappush(heap, entry)
        return found

    def _ranked(self, needs: Requirements) -> list[tuple[Score, int, GroupKey]]:
        ranking = self._rankings.get(needs)
        if ranking is None or self._ranked_count > RANKED_MAX:
            if self._ranked_count > RANKED_MAX:
                self._drop_rankings()
            ranking = self._rankings[needs] = _Ranking([], len(self._changes))
            new = list(self._groups)
        else:
            new = self._changes[ranking.changes_seen :]
            ranking.changes_seen = len(self._changes)
        answers = self._answers.setdefault(needs, {})
        for number, group_key in enumerate(new, ranking.changes_seen):
            group = self._groups.get(group_key)
            if group is None or not group.may_take(needs):
                continue
            found = answers.get(group_key) or self._evaluate(needs, group_key, group, answers)
            if isinstance(found, Score):
                heappush(ranking.heap, (found, number, group_key))
        self._ranked_count += len(new)
        return ranking.heap

    def _drop_rankings(self) -> None:
        self._rankings = {}
        self._changes = []
        self._ranked_count = 0

    def _score(self, needs: Requirements, devices: Sequence[DeviceShare], known: _IndexedNode, free: Free) -> Score:
        """Return the score without `own_replicas`, which depends on the job."""
        taken = {share.uuid: share.milli for share in devices}
        before = idle_milli_of(known.node, free)
        after = [milli - taken.get(uuid, 0) for uuid, milli in before.items()]
        taken_milli = sum(taken.values())
        worth = self._worth
        cpus_milli = free.cpus_milli
        memory_mib = free.memory_mib
        useful_before = worth.of(known.kinds, cpus_milli, memory_mib, before.values())
        useful_after = worth.of(known.kinds, cpus_milli - needs.cpus_milli, memory_mib - needs.memory_mib, after)
        stranded = useful_before - useful_after - taken_milli
        parted = together_milli(before.values()) - together_milli(after)
        sought = sum(
            taken[device.uuid] * worth.price(kind_of(device)) // MILLI
            for device in known.node.capabilities.accelerators
            if device.uuid in taken
        )
        return Score(
            own_replicas=0,
            loss_milli=stranded + parted + sought,
            gpus_left_milli=sum(after),
            replicas_there=sum(map(len, free.replicas.values())),
            stranded_milli=stranded,
            parted_milli=parted,
            sought_milli=sought,
        )

    def _evaluate(
        self, needs: Requirements, group_key: GroupKey, group: _Group, answers: dict[GroupKey, Answer]
    ) -> Answer:
        found = fit(needs, group.known.node, group.free)
        answer = self._score(needs, found.devices, group.known, group.free) if isinstance(found, Choice) else found
        answers[group_key] = answer
        self._answers_count += 1
        if self._answers_count > ANSWERS_MAX:
            self._answers = {}
            self._answers_count = 0
        return answer


def _changes_every_occupancy(old: Job, new: Job) -> bool:
    """What a service can give up depends on all its replicas, and the length of a task on those that have ended."""
    if new.spec.kind == "service" or old.spec is not new.spec:
        return True
    return task_seconds_at_least(old) != task_seconds_at_least(new)


def _replicas_only_in(job: Job, other: Job | None) -> Sequence[Replica]:
    """Return the replicas that another version of the job does not share. They are immutable, so identity suffices."""
    if other is None or not other.is_live or other.owner != job.owner:
        return job.replicas
    shared = set(map(id, other.replicas))
    return [replica for replica in job.replicas if id(replica) not in shared]


def _refused_users(node: Node) -> list[str]:
    accounts = node.capabilities.accounts
    return [user for user, _ in accounts.refused] if accounts else []


def _new_group(known: _IndexedNode, free: Free) -> _Group:
    there = free.gpu_milli.values()
    return _Group(known, free, max(there, default=0), sum(milli == MILLI for milli in there) * MILLI)
