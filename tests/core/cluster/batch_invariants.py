"""Random batch jobs, and the invariants of arrays, retries, gangs, dependencies and preemption for one log entry.

The random histories and the simulator share them. `check` in apply.py has the invariants of a single state.
"""

from collections import Counter

from msgspec.structs import replace

from gpulayer.core.cluster.commands import CommitPlan, DeviceFailed, MarkLost, Reconcile, ReplicaEnded
from gpulayer.model import ranges
from gpulayer.model.scheduling.pool import surplus
from gpulayer.model.shared_map import differences
from tests.core.cluster.states import batch


def draw_batch(random, name, nodes, earlier, **more):
    """Draw an array, a gang or a plain batch job, which may wait for some of the jobs in `earlier`."""
    more |= {
        "gpus": random.choice((0, 0.5, 1, 1, 1, 2)),
        "priority": random.choice((10, 50, 50, 90)),
        "preemptible": random.random() < 0.6,
        "retries": random.choice((0, 1, 3)),
        "retry_max_attempts": random.choice((0, 0, 2)),
        "after": tuple(sorted(random.sample(earlier, min(len(earlier), random.choice((0, 0, 0, 1, 2)))))),
    }
    match random.choice(("array", "array", "gang", "gang", "plain")):
        case "array":
            limits = {"parallelism": random.choice((None, 1, 3)), "max_failures": random.choice((None, None, 2))}
            return batch(name, completions=random.randint(3, 10), **limits, **more)
        case "gang":
            size = random.randint(min(2, nodes), min(3, nodes))
            return batch(name, nodes=size, replicas=size, **more)
        case _:
            return batch(name, replicas=random.randint(1, 2), spread="any", **more)


def restricted(random, spec, names, earlier):
    """Return a batch job with some of the options that restrict where and when it runs. Two nodes stay allowed."""
    changes = {"requirements": replace(spec.requirements, exclusive=random.random() < 0.2)}
    if (spec.nodes or 1) < len(names) and random.random() < 0.3:
        avoided = random.choice(names)
        others = tuple(name for name in names if name != avoided)
        changes |= random.choice(({"exclude_node": (avoided,)}, {"on_nodes": others}))
    if random.random() < 0.3:
        changes["singleton"] = "one"
    if spec.completions and random.random() < 0.6:
        changes["after_each"] = tuple(sorted(random.sample(earlier, min(len(earlier), random.choice((1, 1, 2))))))
    return replace(spec, **changes)


class BatchInvariants:
    def __init__(self):
        self.counts = Counter()
        """How often each event of interest occurred, to show that a run covered it."""
        self._attempts = set()
        self._charged = set()

    def check(self, before, command, applied):
        after = applied.state
        self.counts.update(event.kind for event in applied.events if event.kind in _COUNTED)
        for old, job in differences(before.jobs, after.jobs):
            if old is None or job is None:
                continue
            assert old.is_live or job.outcome == old.outcome, f"{job.id} ended twice"
            placed = (
                [
                    copy
                    for each in job.replicas
                    for copy in each.instances
                    if copy.attempt > old.replica(each.index).attempts
                ]
                if job.spec.kind == "batch"
                else []
            )
            if placed:
                self._check_placed(after, old, job, placed)
            if job.spec.kind == "batch":
                self._check_retries(command, old, job)
                self._check_requeued(command, old, job)
            self._check_victims(after, command, old, job)
            if job.tasks is not None:
                assert all(ranges.contains(job.tasks.succeeded, each) for each in ranges.members(old.tasks.succeeded))
                is_whole = ranges.count(job.tasks.succeeded) == job.size
                assert is_whole or job.outcome is None or job.outcome.result != "succeeded"

    def _check_placed(self, state, old, job, placed):
        for copy in placed:
            assert copy.id not in self._attempts, f"{copy.id} is placed twice"
            self._attempts.add(copy.id)
            was = old.replica(copy.replica.index)
            assert was.outcome is None, f"{copy.id} is placed after its replica ended"
            assert not was.instances, f"{copy.id} is placed beside an earlier attempt"
            assert not was.retry_at_utc, f"{copy.id} is placed during its backoff"
        self._check_restrictions(state, job, placed)
        for id in job.spec.after:
            other = state.jobs[id]
            assert other.outcome is not None, f"{job.id} starts before {id} has ended"
            assert other.outcome.result == "succeeded", f"{job.id} starts although {id} did not succeed"
            self.counts["dependents started"] += 1
        if job.tasks is not None:
            running = sum(bool(each.instances) for each in job.replicas)
            assert running <= job.spec.tasks_at_once, f"{job.id} runs {running} tasks"
            self.counts["tasks placed"] += len(placed)
        if job.spec.nodes is not None and job.spec.kind == "batch":
            assert not any(each.instances for each in old.replicas), (
                f"{job.id} starts before its last start has stopped"
            )
            assert len({copy.node for copy in placed}) == job.spec.nodes, f"only part of {job.id} is placed"
            assert len({copy.gang for copy in placed} - {None}) == 1, f"the ranks of {job.id} cannot find each other"
            self.counts["gangs placed"] += 1

    def _check_restrictions(self, state, job, placed):
        spec = job.spec
        for copy in placed:
            name, index = state.nodes[copy.node].name, copy.replica.index
            assert name not in spec.exclude_node, f"{copy.id} is on an excluded node"
            assert name in (spec.on_nodes or [name]), f"{copy.id} is on a node that it did not name"
            assert copy.is_exclusive == spec.requirements.exclusive
            for other in (state.jobs[id] for id in spec.after_each):
                outcome = ((other.tasks and other.find_replica(index)) or other).outcome
                assert outcome is not None, f"{copy.id} starts before its part of {other.id} has ended"
                assert outcome.result == "succeeded", f"{copy.id} starts although its part of {other.id} failed"
        if spec.singleton is not None:
            alike = (
                each for each in state.live_jobs() if (each.owner, each.spec.singleton) == (job.owner, spec.singleton)
            )
            assert min(alike, key=lambda each: each.submitted_at_index).id == job.id, f"{job.id} starts out of turn"

    def _check_retries(self, command, old, job):
        used = [each for each in job.replicas if each.retries != old.replica(each.index).retries]
        if not used:
            return
        if isinstance(command, Reconcile):
            for each in used:
                assert each.assignment.id in command.found, f"{job.id} got a retry back, but not its attempt"
                assert 0 <= each.retries == old.replica(each.index).retries - 1
            return
        assert isinstance(command, ReplicaEnded | DeviceFailed | MarkLost), f"{command} used a retry"
        assert all(each.retries == old.replica(each.index).retries + 1 <= job.spec.retries for each in used)
        if not isinstance(command, MarkLost):  # a lost attempt may return, and then fail
            attempt = job.id, command.replica, command.attempt
            assert attempt not in self._charged, f"{attempt} used two retries"
            self._charged.add(attempt)

    def _check_requeued(self, command, old, job):
        if isinstance(command, ReplicaEnded) and command.job == job.id and job.stopping is None:
            was = old.replica(command.replica)
            if was.outcome is None and was.requeued_from and was.requeued_from.attempt == command.attempt:
                assert job.replica(was.index).outcome is None, f"the end of a requeued attempt has ended {job.id}"

    def _check_victims(self, state, command, old, job):
        running = {copy.id for each in old.replicas for copy in each.instances if copy.withdrawn is None}
        for copy in (copy for each in job.replicas for copy in each.instances if copy.id in running):
            if (
                copy.withdrawn is None
                or not isinstance(command, CommitPlan)
                or (old.scaling.spare and copy.has_yielded)
            ):
                continue
            by = [state.jobs[each.job] for each in command.preemptions if each.victim.replica.job == job.id]
            cleared = [each for each in command.clearings if _is_stopped_by(each, job)]
            if copy.has_yielded:
                assert surplus(old, during_updates=True), f"{copy.id} yields below its minimum"
            else:
                assert job.spec.preemptible, f"{copy.id} is preempted without consent"
            lenders = {each.borrowed_from for replica in old.replicas for each in replica.instances}
            is_entitled = any(each.spec.priority > job.spec.priority or each.id in lenders for each in by)
            # Requests, a long wait and a move also count against work of the same priority.
            is_entitled |= any(state.jobs[each.job].spec.priority >= job.spec.priority for each in cleared)
            assert is_entitled, f"{copy.id} yields to no superior and no lender"


def _is_stopped_by(clear, job):
    return any(each.replica.job == job.id for each in (*clear.victims, *(move.attempt for move in clear.moves)))


_COUNTED = ("replica.retrying", "replica.preempted")
