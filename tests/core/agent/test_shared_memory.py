"""The memory that is set aside for a desktop."""

from itertools import groupby
from random import Random

import pytest

from gpulayer.core.agent.shared_memory import DesktopReserve, sharing_notes, sharing_variables
from gpulayer.model.nodes.inventory import DeviceReading


def test_a_day_at_a_desktop_causes_few_changes_and_a_logout_returns_the_memory():
    random = Random(1)
    reserve = DesktopReserve()
    published = []
    for second, used_mib in enumerate([random.randint(600, 1400) for _ in range(8 * 3600)] + [0] * 301):
        reserve = reserve.after(used_mib, second)
        assert reserve.mib >= used_mib
        published.append(reserve.mib)
    assert len(list(groupby(published))) <= 5
    assert reserve.mib == 0


@pytest.mark.parametrize(
    ("mib", "used_mib", "now", "expected"),
    [
        (1024, 768, 500, (1024, 500)),
        (1024, 512, 399, (1024, 100)),
        (1024, 512, 400, (512, 400)),
        (256, 0, 400, (0, 400)),
    ],
)
def test_the_reserve_shrinks_only_after_five_minutes_of_clearly_lower_use(mib, used_mib, now, expected):
    assert DesktopReserve(mib, 100).after(used_mib, now) == expected


@pytest.mark.parametrize(
    ("fields", "percent", "note"),
    [
        ({"desktop_mib": 1}, "99", "a desktop, which leaves 999MiB"),
        ({"desktop_mib": 2000}, "0", "a desktop, which leaves 0"),
        ({"desktop_mib": 100, "notebook_mib": 200}, "70", "an idle process of yours"),
        ({"visible_mib": 2000}, "50", "another MIG instance"),
        ({"visible_mib": 500, "shares_host_memory": True}, "100", "the host"),
    ],
)
def test_a_run_is_told_what_is_left_of_a_shared_gpu(fields, percent, note):
    unshared = [DeviceReading(index=1, memory_mib=1000), DeviceReading(index=2, desktop_mib=100)]
    devices = [DeviceReading(index=0, memory_mib=1000, **fields), *unshared]
    assert sharing_variables(unshared) == {}
    assert sharing_variables(devices) == {"GPULAYER_GPU_MEMORY_PERCENT": percent}
    (line,) = sharing_notes(devices)
    assert line.startswith(f"GPU 0 shares its memory with {note}")
