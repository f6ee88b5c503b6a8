"""A starting service is warned about once while it is silent or runs on the CPU."""

from types import SimpleNamespace

import pytest
import trio

from gpulayer.core.replica import causes
from gpulayer.model.reasons.engines import running_on_cpu
from gpulayer.runtime.process import start_watch


async def warnings_of(monkeypatch, output, *, gpus=1, ranks=None, ready_at=1000):
    """`output` has the second and the text of each line. Return each change of the warning, with its minute."""
    warnings = []

    async def output_of(*_):
        return [SimpleNamespace(at_utc=at, text=text) for at, text in output if at <= trio.current_time()]

    monkeypatch.setattr(start_watch, "output_of", output_of)
    monkeypatch.setattr(start_watch, "time", SimpleNamespace(time=trio.current_time))
    order = ranks and SimpleNamespace(spec=SimpleNamespace(ranks=ranks))
    context = SimpleNamespace(
        id=None,
        shares=[None] * gpus,
        cluster=SimpleNamespace(order=lambda _: order),
        start_soon=lambda *_: None,
        emit=lambda event: warnings.append((trio.current_time() // 60, event.warning)),
    )
    ended = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_watch.watch_start, context, 1, ended)
        await trio.sleep(ready_at)
        ended.set()
    return warnings


@pytest.mark.parametrize(
    ("gpus", "ranks", "hint"),
    [
        (1, None, causes.SILENT_START),
        (1, 1, causes.SILENT_START),
        (2, 1, causes.SILENT_START_OF_SEVERAL_GPUS),
        (1, 2, causes.SILENT_START_OF_SEVERAL_GPUS),
    ],
    ids=["unassigned", "one GPU", "two GPUs", "two ranks"],
)
async def test_a_silence_of_five_minutes_lasts_until_output_or_readiness(
    autojump_clock, monkeypatch, gpus, ranks, hint
):
    warnings = await warnings_of(monkeypatch, [(420, "a"), (480, "b")], gpus=gpus, ranks=ranks)
    assert [(minute, each and each.hint) for minute, each in warnings] == [(5, hint), (7, None), (13, hint), (16, None)]


@pytest.mark.parametrize("gpus", [0, 1])
async def test_running_on_the_cpu_is_a_warning_only_for_a_job_with_gpus(autojump_clock, monkeypatch, gpus):
    warnings = await warnings_of(monkeypatch, [(1, causes.LLAMA_CPP_WITHOUT_GPU)], gpus=gpus, ready_at=30)
    assert warnings == [(0, running_on_cpu(hint=""))] * gpus
