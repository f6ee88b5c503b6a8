"""The end of an attempt is reported only after its last steps, and together with their warnings."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.cluster.commands import ReplicaEnded, ReplicaReleased
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX
from gpulayer.runtime.process.end.ended import Finding
from gpulayer.runtime.process.end.held_reports import HeldReports
from gpulayer.runtime.process.end.steps import has_end_steps
from tests.runtime.process.attempts import an_attempt

# Only the kind of a report matters here.
ENDED = ReplicaEnded(**dict.fromkeys(ReplicaEnded.__struct_fields__))
RELEASED = ReplicaReleased(**dict.fromkeys(ReplicaReleased.__struct_fields__))


def order_of(attempt=1, gpus_milli=0, memory_limit_mib=None, is_limited_by_policy=False, **fields):
    spec = {"kind": "batch", "workdir": "/app", "image": None, "origin": None, "completions": None} | fields
    spec = SimpleNamespace(
        requirements=SimpleNamespace(gpus_milli=gpus_milli, memory_limit_mib=memory_limit_mib), **spec
    )
    assignment = SimpleNamespace(id=an_attempt(attempt), is_limited_by_policy=is_limited_by_policy)
    return SimpleNamespace(spec=spec, assignment=assignment)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"workdir": None}, False),
        ({"workdir": None, "gpus_milli": 1}, True),
        ({"workdir": None, "memory_limit_mib": 64}, True),
        ({"workdir": None, "is_limited_by_policy": True}, True),
        ({"kind": "service", "is_limited_by_policy": True}, False),
        ({"kind": "service", "gpus_milli": 1000}, False),
        ({"image": "img"}, False),
        ({"completions": 9}, False),
        ({"completions": 9, "origin": "gpu1"}, True),
    ],
)
def test_only_a_batch_job_with_gpus_or_a_memory_limit_or_among_its_users_files_has_last_steps(fields, expected):
    assert has_end_steps(order_of(**fields)) is expected


async def test_the_warnings_precede_each_repetition_of_the_end(autojump_clock, nursery):
    sent, taken = [], []

    async def take_steps(order):
        taken.append(order.assignment.id.attempt)
        await trio.sleep(1)
        return [Finding("input_changed", "x" * (TEXT_LENGTH_MAX + 1))]

    held = HeldReports(take_steps, sent.append, lambda: [an_attempt(1)], lambda: 1)
    held.report(nursery, None, RELEASED)
    held.report(nursery, order_of(kind="service"), RELEASED)
    for report in (ENDED, RELEASED, ENDED):
        held.report(nursery, order_of(), report)
    assert sent == [RELEASED, RELEASED]
    await trio.sleep(2)
    warning = sent[2]
    assert (warning.attempt, warning.code, len(warning.text)) == (1, "input_changed", TEXT_LENGTH_MAX)
    for report in (RELEASED, ENDED):
        held.report(nursery, order_of(), report)
    assert sent[2:] == [warning, ENDED, RELEASED, RELEASED, warning, ENDED]
    for attempt in (2, 3, 1, 2):  # only an attempt that is no longer assigned is forgotten
        held.report(nursery, order_of(attempt), ENDED)
        await trio.sleep(2)
    assert taken == [1, 2, 3, 2]
