"""Remove what has expired from the replicated state. Pure; runs on the leader."""

from collections import Counter
from collections.abc import Iterator
from itertools import islice

from gpulayer.core.cluster.commands import Command, ForgetJobs
from gpulayer.core.cluster.jobs.protection import due_ends
from gpulayer.core.cluster.jobs.retention import may_be_noted_as_empty, may_be_shortened
from gpulayer.core.gateway.held_names import holds_names
from gpulayer.core.views.needed_files import needed_files, nodes_with
from gpulayer.model.ids import RETRY_KEY_PREFIX, JobId, NodeId
from gpulayer.model.jobs.spec_bytes import ENDED_BYTES_MAX
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.fair_share import eviction_order
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import NEVER, Duration, Instant

ENDED_JOBS_MAX = 10_000
# This share of an owner's ended jobs, the latest, never goes early. Their logs may not have been read yet.
LATEST_SHARE = 0.25
# From this share of ENDED_JOBS_MAX on, the nodes report which jobs left no files.
ASKING_SHARE = 0.5
# Retention periods, in seconds of cluster time.
ANSWERS_KEPT_SECONDS = 24 * 3600.0
# Longer than all of a client's tries together.
RETRY_ANSWERS_KEPT_SECONDS = 300.0
# For this long, an expired token is reported as expired rather than unknown.
JOIN_TOKENS_KEPT_SECONDS = 24 * 3600.0
LOST_NODES_KEPT_SECONDS = 365 * 86400.0
EPHEMERAL_NODES_KEPT_SECONDS = 3 * 86400.0
FORGET_INTERVAL = Duration(60.0)
# Keeps a ForgetJobs entry far below 1 MiB.
FORGET_BATCH = 1000
_STEP_BYTES = 8 * 2**20


class Forgetting:
    """Proposes a ForgetJobs every FORGET_INTERVAL, with at most one in flight."""

    def __init__(self) -> None:
        self.deadline: Instant = NEVER
        self._in_flight: ForgetJobs | None = None
        self._checked_bytes = 0
        """The least that the ended jobs have taken since the last check. Kept ones can stay above the limit."""

    def follow(self, state: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        if self._in_flight is not None and _has_committed(self._in_flight, state):
            may_have_more = _size(self._in_flight) >= FORGET_BATCH
            self._in_flight = None
            if may_have_more:
                self.deadline = now
        if self.deadline == NEVER and _keeps_something(state):
            self.deadline = now  # a new leader checks at once
        # Within one interval, a script could submit and cancel gigabytes.
        ended_bytes = state.job_table.ended_bytes
        if self._in_flight is None and ended_bytes > max(ENDED_BYTES_MAX, self._checked_bytes + _STEP_BYTES):
            self.deadline = now
        self._checked_bytes = min(self._checked_bytes, ended_bytes)

    def notice_failure(self, command: Command) -> None:
        if command == self._in_flight:
            self._in_flight = None  # retried at the next interval

    def due(self, state: ClusterState, now: Instant) -> list[Command]:
        """Return the commands to propose now."""
        if now < self.deadline:
            return []
        self.deadline = Instant(now + FORGET_INTERVAL) if _keeps_something(state) else NEVER
        self._checked_bytes = state.job_table.ended_bytes
        commands = list[Command](due_ends(state))  # a repeated one changes nothing
        if self._in_flight is None and _size(command := overdue(state)):
            self._in_flight = command
            commands.append(command)
        return commands


def _keeps_something(state: ClusterState) -> bool:
    is_one_lost = any(node.lost_at_utc is not None for node in state.nodes.values())
    return bool(state.jobs or state.answers or state.join_tokens) or is_one_lost


def _has_committed(command: ForgetJobs, state: ClusterState) -> bool:
    return not (
        any(id in state.jobs and not state.jobs[id].results.is_kept for id in command.jobs)
        or any(id in state.jobs and may_be_shortened(state.jobs[id]) for id in command.shortened)
        or any(key in state.answers for key in command.answers)
        or any(token in state.join_tokens for token in command.join_tokens)
        or not set(command.nodes).isdisjoint(_long_lost(state))
    )


def _size(command: ForgetJobs) -> int:
    return sum(map(len, (command.jobs, command.answers, command.join_tokens, command.nodes, command.shortened)))


def overdue(state: ClusterState) -> ForgetJobs:
    """Return up to FORGET_BATCH jobs, idempotency keys, join tokens and lost nodes that have expired.

    Ended jobs beyond ENDED_JOBS_MAX are taken from the owner who has the most, so that nobody can evict the others'.
    """
    jobs = _surplus_jobs(state)
    answers = sorted(
        (answer.at_utc, key)
        for key, answer in state.answers.items()
        if answer.at_utc + (RETRY_ANSWERS_KEPT_SECONDS if key.startswith(RETRY_KEY_PREFIX) else ANSWERS_KEPT_SECONDS)
        <= state.time_utc
    )[: FORGET_BATCH - len(jobs)]
    tokens = sorted(
        (token.expires_at_utc, id)
        for id, token in state.join_tokens.items()
        if token.expires_at_utc + JOIN_TOKENS_KEPT_SECONDS <= state.time_utc
    )[: FORGET_BATCH - len(jobs) - len(answers)]
    return ForgetJobs(
        jobs=tuple(jobs),
        answers=tuple(key for _, key in answers),
        join_tokens=tuple(id for _, id in tokens),
        nodes=tuple(_long_lost(state)[: FORGET_BATCH - len(jobs) - len(answers) - len(tokens)]),
        shortened=tuple(islice(_jobs_to_shorten(state), FORGET_BATCH)),
    )


def _jobs_to_shorten(state: ClusterState) -> Iterator[JobId]:
    """The oldest large ones go first, of the owner who has the most."""
    excess = state.job_table.ended_bytes - ENDED_BYTES_MAX
    if excess <= 0:
        return
    large = sorted(filter(may_be_shortened, state.jobs.values()), key=lambda job: (job.ended_at_utc, job.id))
    for job in eviction_order([(job, _holder(job), job.spec_bytes) for job in large]):
        yield job.id
        if (excess := excess - job.spec_bytes) <= -_STEP_BYTES:
            return


def _surplus_jobs(state: ClusterState) -> list[JobId]:
    """Each owner loses the jobs that left no files first, then the oldest, and last those that hold names.

    A job whose files are needed stays.
    """
    ended = [job for job in state.jobs.values() if job.ended_at_utc is not None and not job.results.is_kept]
    surplus = min(FORGET_BATCH, len(ended) - ENDED_JOBS_MAX)
    if surplus <= 0:
        return []
    needed = needed_files(state)
    ended = [job for job in ended if job.id not in needed]
    ended.sort(key=lambda job: (max(job.ended_at_utc or 0.0, job.retention.released_at_utc), job.id))
    totals = Counter(job.owner for job in ended)
    seen = Counter[str]()
    early = set()
    for job in ended:
        seen[job.owner] += 1
        is_among_latest = seen[job.owner] > totals[job.owner] * (1 - LATEST_SHARE)
        if not is_among_latest and job.retention.is_empty and job.reported is None:
            early.add(job.id)
    ended.sort(key=lambda job: (holds_names(job, state.time_utc), job.id not in early))
    # A runaway agent counts as an owner of its own, and so cannot push its person's jobs out.
    return list(islice(eviction_order([(job.id, _holder(job), 1) for job in ended]), surplus))


def _holder(job: Job) -> str:
    return job.owner if job.agent is None else f"agents of {job.owner}"


def asks_if_empty(state: ClusterState, job: Job) -> bool:
    """Return whether the job's node is to search its sandbox. Until it reports, the job counts as having files."""
    is_near_bound = len(state.jobs) > ENDED_JOBS_MAX * ASKING_SHARE
    return is_near_bound and may_be_noted_as_empty(job)


def _long_lost(state: ClusterState) -> list[NodeId]:
    """Return the expired lost nodes, except those with needed files, and voters, which count towards the quorum."""
    old = [
        node.id
        for _, node in sorted(state.nodes.items())
        if _has_expired(node, state) and node.id not in state.voters | state.outgoing
    ]
    if not old:
        return []
    held = set(state.holding_nodes())
    for id, needs in needed_files(state).items():
        for need in needs if id in state.jobs else ():
            nodes = nodes_with(state.jobs[id], need) & state.nodes.keys()
            # The label declares that a host may vanish with whatever runs there. Each would otherwise stay forever.
            held |= {each for each in nodes if not (need.cause == "lost" and state.nodes[each].is_ephemeral)}
    return [node for node in old if node not in held]


def _has_expired(node: Node, state: ClusterState) -> bool:
    if node.lost_at_utc is None:
        return False
    if node.is_ephemeral:
        return node.lost_at_utc + EPHEMERAL_NODES_KEPT_SECONDS <= state.time_utc
    return node.lost_at_utc + LOST_NODES_KEPT_SECONDS <= state.certain_time_utc
