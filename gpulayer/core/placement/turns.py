"""Give the waiting jobs their turns in the queue's one order.

Priority comes first. Within a priority:

1. the jobs that have a reservation, the oldest reservation first;
2. each owner's oldest job that is overdue;
3. the services that must answer: replacements, and then those that a request has woken;
4. the owner with the smallest share (owners.py), and among equals the earlier submission.

Among one owner's jobs, those that have waited long go first, the longest wait first, and then the earlier submission.

A turn ahead of the fair order is for one need. A fair turn ends when another owner's share is smaller, so large jobs
alternate. Preemptible batch work has no turn before a woken service, which would only preempt it.
If teams own hosts, a second round in the same order lends them to preemptible jobs (lending.py).

In a *turn*, draft.py places a job's replicas or makes room for them. A *need* is the job's next replica, task or gang.
A job is *overdue* if it has waited for 5 minutes and has no instance, and its owner runs no GPU batch job of this
priority that started after its submission. A *family* is a set of an owner's similar waiting jobs (queue.py). For
example, alice holds 4 GPUs, bob holds none, and both have queued an array. bob's tasks are placed until his share
reaches hers, and then the two alternate.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush, merge, nsmallest
from operator import itemgetter, le
from typing import NamedTuple

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.queue import Family, Position, Size, position_of, size_of
from gpulayer.core.placement.draft import Draft, Result
from gpulayer.core.placement.room.needs import PATIENCE_SECONDS, is_preemptible_batch, replacements, waiting_since_utc
from gpulayer.model.ids import JobId
from gpulayer.model.scheduling.guests import may_borrow
from gpulayer.model.scheduling.policy import UNITS_PER_MILLI
from gpulayer.model.state.cluster import Job

# After this many jobs of one family have got nothing, the rest have turns only while one of them could start at once.
REFUSED_MAX = 4
# The jobs of one family that one plan tries because their time limit is short. A later plan continues.
SHORT_JOBS_MAX = 8

type _Rank = tuple[float, Position]
type _Lane = list[tuple[_Rank, Job, Iterator[Job]]]
"""A heap with the next job of each of an owner's families, and the jobs that follow it."""
type _Level = Mapping[str, Sequence[Family]]
"""The families of one priority, by owner."""


class Turn(NamedTuple):
    job: Job
    most: int | None = None
    """How many replicas may be placed before another job has a turn. None: all."""
    is_ahead: bool = False
    """It precedes the fair order."""


def turns(index: Index, draft: Draft, *, lowest_priority: int = 0) -> Iterator[Turn]:
    """Yield the turns of a plan. The caller gives each to the draft before it asks for the next."""
    yield from _round(index, draft, _levels(index), lowest_priority)
    if index.state.team_hosts:
        draft.reach(lowest_priority)
        draft.begin_lending()
        guests = _round(index, draft, _levels(index, only_guests=True), lowest_priority)
        yield from (turn for turn in guests if may_borrow(turn.job))


def _round(index: Index, draft: Draft, levels: list[tuple[int, _Level]], lowest_priority: int) -> Iterator[Turn]:
    for priority, level in levels:
        if priority < lowest_priority:
            return
        draft.reach(priority)
        served = set[str]()
        for turn, is_overdue in _ahead(index, draft, priority, level):
            if not (is_overdue and turn.job.owner in served):
                yield turn
                if turn.job.spec.kind == "batch" and draft.result_of(turn.job) is not Result.NOTHING:
                    served.add(turn.job.owner)
        yield from _fair(index, draft, level)


def _levels(index: Index, *, only_guests: bool = False) -> list[tuple[int, _Level]]:
    levels: dict[int, dict[str, list[Family]]] = {}
    for family in index.queue.families():
        first = index.queue.jobs[family.positions[0][2]]
        if may_borrow(first) or not only_guests:
            levels.setdefault(first.spec.priority, {}).setdefault(first.owner, []).append(family)
    return sorted(levels.items(), key=lambda each: -each[0])


def _ahead(index: Index, draft: Draft, priority: int, level: _Level) -> list[tuple[Turn, bool]]:
    """Return the turns that precede the fair order, each with whether it is there only for being overdue."""
    queue = index.queue
    now_utc = draft.site.view.at_utc
    ranked: list[tuple[int, float, Position, Turn]] = []
    for job in queue.reserving.values():
        if job.spec.priority == priority and job.id in queue.jobs and job.reservation is not None:
            ranked.append((0, job.reservation.since_utc, position_of(job), Turn(job, 1, is_ahead=True)))
    for family in (family for families in level.values() for family in families):
        overdue = _overdue_job(index, draft, family, now_utc)
        if overdue is not None and overdue.reservation is None:
            ranked.append((1, waiting_since_utc(overdue), position_of(overdue), Turn(overdue, 1, is_ahead=True)))
    for job in (job for job in queue.services.values() if job.spec.priority == priority):
        if count := replacements(job):
            ranked.append((2, 0.0, position_of(job), Turn(job, count, is_ahead=True)))
        elif job.scaling.is_waking:
            ranked.append((3, waiting_since_utc(job), position_of(job), Turn(job, is_ahead=True)))
    has_woken = any(rank == 3 for rank, *_ in ranked)
    ranked.sort(key=lambda each: (has_woken and is_preemptible_batch(each[3].job), *each[:3]))
    return [(turn, rank == 1) for rank, _, _, turn in ranked]


def _rank(job: Job, now_utc: float) -> _Rank:
    """Return a job's rank among its owner's. An array's wait begins again with each task, so it starves no other."""
    return min(waiting_since_utc(job), now_utc - PATIENCE_SECONDS), position_of(job)


def _overdue_job(index: Index, draft: Draft, family: Family, now_utc: float) -> Job | None:
    """Return the family's next job if it is overdue. One that can never start does not hide those behind it."""
    first, *behind = (index.queue.jobs[position[2]] for position in family.positions[: 1 + REFUSED_MAX])
    # Asking whether a job can ever start is costly, and matters only to an overdue job behind it.
    if any(_is_overdue(index, job, now_utc) for job in behind):
        first = next(filter(draft.rooms.can_ever_start, (first, *behind)), first)
    return first if _is_overdue(index, first, now_utc) else None


def _is_overdue(index: Index, job: Job, now_utc: float) -> bool:
    """Return whether a job has waited long, and nothing that its owner has started meanwhile is still running.

    Without the second condition, every job of an old backlog would be overdue, and the order would be by age.
    """
    if waiting_since_utc(job) + PATIENCE_SECONDS > now_utc or any(each.instances for each in job.replicas):
        return False
    return index.queue.latest_start_utc(job.owner, job.spec.priority) < job.submitted_at_utc


def _fair(index: Index, draft: Draft, level: _Level) -> Iterator[Turn]:
    lanes: dict[str, _Lane] = {owner: [] for owner in level}
    now_utc = draft.site.view.at_utc
    for owner, families in level.items():
        for family in families:
            _advance(lanes[owner], _worth_a_turn(index, draft, family), now_utc)
    owners = [(draft.owners.share(owner), lane[0][0][1], owner) for owner, lane in lanes.items()]
    heapify(owners)
    while owners:
        share, position, owner = heappop(owners)
        lane = lanes[owner]
        most = None
        job = lane[0][1]
        if owners and (milli := job.spec.requirements.gpus_milli):
            next_share, next_position, _ = owners[0]
            # The turn lasts until this owner's share reaches the next one's. If it wins a tie, it has to exceed it.
            wins_a_tie = position < next_position
            lead = next_share - share + 1 if wins_a_tie else next_share - share
            most = -(-lead // (milli * UNITS_PER_MILLI))  # rounded up
        yield Turn(job, most)
        if draft.result_of(job) is not Result.PAUSED:
            _advance(lane, heappop(lane)[2], now_utc)
        if lane:
            heappush(owners, (draft.owners.share(owner), lane[0][0][1], owner))


def _advance(lane: _Lane, jobs: Iterator[Job], now_utc: float) -> None:
    if (job := next(jobs, None)) is not None:
        heappush(lane, (_rank(job, now_utc), job, jobs))


def _worth_a_turn(index: Index, draft: Draft, family: Family) -> Iterator[Job]:
    """Yield a family's jobs in order, except those that would get nothing because a smaller one has got nothing."""
    jobs = index.queue.jobs
    least = family.least
    refused: list[Size] = []
    misses = 0
    for position in family.positions:
        job = jobs[position[2]]
        size = size_of(job)
        is_hopeless = any(all(map(le, each, size, strict=False)) for each in refused)
        if not is_hopeless:
            yield job
            if draft.result_of(job) is not Result.NOTHING:
                continue
            refused = [*refused[1 - REFUSED_MAX :], size]
        misses += 1
        # A skipped job changes nothing, so there is no need to ask again after each.
        is_time_to_ask = misses == REFUSED_MAX or (misses > REFUSED_MAX and not is_hopeless)
        if size == least or (is_time_to_ask and not draft.could_start(job, least)):
            break
    if refused and family.by_run_seconds and draft.could_borrow(jobs[family.positions[0][2]], least):
        count = bisect_right(family.by_run_seconds, draft.reservations.longest_loan_seconds(), key=itemgetter(0))
        short = (position for _, position in family.by_run_seconds[:count])
        untried = (position for position in short if draft.result_of(jobs[position[2]]) is None)
        yield from (jobs[position[2]] for position in nsmallest(SHORT_JOBS_MAX, untried))


def place_in_queue(index: Index, draft: Draft, job: Job) -> tuple[int, int]:
    """Return a waiting job's place, from 1, if each job before it started one need, and the queue's length.

    Other jobs that can never start do not count. The draft must be unused.
    """
    counted = {job.id} | _able_to_start(index, draft)
    before = sum(index.queue.jobs[id].spec.priority > job.spec.priority for id in counted)
    level = dict(_levels(index))[job.spec.priority]
    in_order = (other for other in _in_order(index, draft, job.spec.priority, level) if other.id in counted)
    return before + next(number for number, other in enumerate(in_order, 1) if other.id == job.id), len(counted)


def places_in_queue(index: Index, draft: Draft) -> dict[JobId, int]:
    """Return `place_in_queue` for all jobs that can ever start, at the cost of one."""
    counted = _able_to_start(index, draft)
    in_order = (job.id for priority, level in _levels(index) for job in _in_order(index, draft, priority, level))
    return {id: number for number, id in enumerate((id for id in in_order if id in counted), 1)}


def _able_to_start(index: Index, draft: Draft) -> set[JobId]:
    counted: set[JobId] = set()
    for family in index.queue.families():
        # Asking about every job would cost too much, so a long family is judged by its first ones.
        ids = [position[2] for position in family.positions]
        if able := [id for id in ids[:REFUSED_MAX] if draft.rooms.can_ever_start(index.queue.jobs[id])]:
            counted.update(able, ids[REFUSED_MAX:])
    return counted


def _in_order(index: Index, draft: Draft, priority: int, level: _Level) -> Iterator[Job]:
    shares = {owner: draft.owners.share(owner) for owner in level}
    ahead = {turn.job.id: turn.job for turn, _ in _ahead(index, draft, priority, level)}
    for job in ahead.values():
        shares[job.owner] += _units(job)
        yield job
    jobs = index.queue.jobs
    now_utc = draft.site.view.at_utc
    lanes = {
        owner: merge(*(each.positions for each in families), key=lambda position: _rank(jobs[position[2]], now_utc))
        for owner, families in level.items()
    }
    owners = [(shares[owner], next(lane), owner) for owner, lane in lanes.items()]
    heapify(owners)
    while owners:
        share, position, owner = heappop(owners)
        if (job := jobs[position[2]]).id not in ahead:
            share += _units(job)
            yield job
        if (following := next(lanes[owner], None)) is not None:
            heappush(owners, (share, following, owner))


def _units(job: Job) -> int:
    return job.spec.requirements.gpus_milli * job.at_once * UNITS_PER_MILLI
