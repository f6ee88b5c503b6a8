"""The limit that a node computes under the memory policy."""

import pytest

from gpulayer.model.nodes.node import Accelerator, Capabilities
from gpulayer.model.scheduling.memory_policy import limit_mib


def device(uuid, parent=""):
    return Accelerator(uuid=uuid, kind="cuda", vendor="nvidia", model="H100", memory_mib=81920, parent=parent)


FOUR = [device(uuid) for uuid in "abcd"]
SPLIT = [device("a"), device("b1", "b"), device("b2", "b"), device("b3", "b")]


@pytest.mark.parametrize(
    ("devices", "reserved_mib", "held", "expected_mib"),
    [
        (FOUR, 0, ["a"], 225),
        (FOUR, 0, ["a", "b", "c", "d"], 900),
        (FOUR, 0, [], 225),
        (FOUR, 100, ["a", "b"], 100),
        (FOUR, 1000, [], 1000),
        (FOUR, 1, [], 8),
        ([], 0, [], 500),
        (SPLIT, 0, ["a"], 450),
        (SPLIT, 0, ["b1", "b2"], 450),
    ],
)
def test_the_limit_is_the_reservation_or_else_a_part_of_the_host(devices, reserved_mib, held, expected_mib):
    host = Capabilities(accelerators=tuple(devices), cpus_milli=1000, memory_mib=1000)
    assert limit_mib(host, reserved_mib, held) == expected_mib
