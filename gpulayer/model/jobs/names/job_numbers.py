"""Job numbers: the short ids that Slurm's scripts and tools expect.

Every job has a block of consecutive numbers: one for each index of an array, or else a single one. The first is the
job's number. No two jobs in the state have the same number.
"""

import re

lazy from gpulayer.model.jobs.job import JobSpec
lazy from gpulayer.model.state.cluster import ClusterState, Job

# Scripts derive a port from the last four digits, which must exist and should not name a privileged port.
FIRST_NUMBER = 1024
# Programs use the number as a seed, and store it in a signed 32-bit integer.
NUMBERS_END = 2**31
NUMBER_PATTERN = r"([1-9][0-9]{0,9})(?:_([0-9]{1,6}))?"
TASK_NUMBER = "task_number"
"""The code of the error for a task's number where a job is needed."""


def parse_number(text: str) -> tuple[int, int | None] | None:
    """Parse NUMBER or NUMBER_I."""
    if (found := re.fullmatch(NUMBER_PATTERN, text)) is None:
        return None
    return int(found[1]), None if found[2] is None else int(found[2])


def find_number(state: ClusterState, number: int, index: int | None = None) -> tuple[Job, int | None] | None:
    """Return the job, and the task if one is meant. An array's own number means all of it, not only task 0."""
    job = next((each for each in state.jobs.values() if number in numbers_of(each)), None)
    if job is None:
        return None
    if index is None:
        return job, number - job.number or None
    return (job, index) if number == job.number and job.tasks is not None else None


def block_size(spec: JobSpec) -> int:
    return spec.completions or 1


def numbers_of(job: Job) -> range:
    return range(job.number, job.number + block_size(job.spec)) if job.number else range(0)


def numbered(state: ClusterState, spec: JobSpec) -> tuple[int, int]:
    """Return the number of a new job, and the end of the unused numbers that begin there.

    After the last number, the search starts again from the first, and skips the jobs that are still in the state.
    """
    size = block_size(spec)
    start = max(state.next_job_number, FIRST_NUMBER)
    end = state.free_job_numbers_end
    if start + size <= (end or NUMBERS_END):
        return start, end
    used = sorted((numbers_of(job) for job in state.jobs.values() if job.number), key=lambda block: block.start)
    starts = (FIRST_NUMBER, *(block.stop for block in used))
    ends = (*(block.start for block in used), NUMBERS_END)
    gaps = [(first, last) for first, last in zip(starts, ends, strict=True) if last - first >= size]
    later = [(max(first, start), last) for first, last in gaps if last - max(first, start) >= size]
    # Without a gap, the job has no number. That takes over 10,000 of the largest arrays in the state at once.
    return next(iter(later or gaps), (0, end))
