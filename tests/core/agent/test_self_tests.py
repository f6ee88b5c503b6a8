"""A GPU is tested when it is free and otherwise healthy, and a failed test is repeated."""

import pytest
from msgspec.structs import replace

from gpulayer.core.agent.self_tests import RETRY_SECONDS, SelfTests
from gpulayer.model.nodes.node import Accelerator


def is_due(tests, now=0.0, busy=(), **fields):
    fields = {"unhealthy": tests.obstacle("a"), **fields}
    return bool(tests.due([Accelerator(uuid="a", kind="cuda", vendor="", model="", memory_mib=1, **fields)], busy, now))


def test_only_a_free_and_otherwise_healthy_gpu_is_tested():
    tests = SelfTests()
    assert is_due(tests)
    assert not is_due(tests, busy=["a"])
    assert not is_due(tests, unhealthy="lost")
    assert not is_due(tests, foreign="pid 1", foreign_milli=1000)
    assert not is_due(SelfTests(["a"]))


def test_the_delay_after_a_failure_does_not_grow():
    tests, now = SelfTests(), 0.0
    for _ in range(10):
        tests.ended("a", "broken", now)
        now += RETRY_SECONDS
        assert (is_due(tests, now - 1), is_due(tests, now)) == (False, True)
    tests.ended("a", "", now)
    assert not tests.obstacle("a")


def test_a_fault_voids_a_running_test_and_the_trust_in_a_running_replica():
    tests = SelfTests()
    tests.began("a")
    tests.saw_fault("a")
    tests.ended("a", "", 0.0)
    tests.found_in_use(["a", "b"])
    assert tests.passed == {"b"}


DETECTED = Accelerator(uuid="a", kind="cuda", vendor="", model="", memory_mib=1, source="nvml")


@pytest.mark.parametrize(
    ("change", "is_unused", "seconds"),
    [({}, True, [20, 80]), ({}, False, []), ({"source": "declared"}, True, []), ({"unhealthy": "lost"}, True, [])],
)
def test_the_driver_is_checked_only_while_a_job_leaves_a_healthy_gpu_unused(change, is_unused, seconds):
    tests = SelfTests(is_required=False)
    gpu = replace(DETECTED, **change)
    assert [now for now in range(120) if tests.claim_check(gpu, now, is_unused=is_unused)] == seconds


def test_a_driver_check_neither_causes_nor_clears_a_fault():
    tests = SelfTests(is_required=False)
    tests.checked("a", "mismatch", 0.0)
    restarted = SelfTests(is_required=False)
    restarted.recall([replace(DETECTED, unhealthy=tests.obstacle("a"))])
    assert restarted.has_failed("a")
    assert (tests.has_fault("a"), restarted.has_fault("a")) == (False, False)

    tests.ended("a", "wrong data", 1.0)
    tests.checked("a", "", 2.0)
    assert tests.has_fault("a")
