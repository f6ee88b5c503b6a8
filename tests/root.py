"""The marker `root`. Its tests are skipped for other accounts, and `.ci/run root` runs those of the gate.

A helper that needs root calls `require_root`. That fails a test without the marker, so that none is forgotten.
"""

import os

import pytest

IS_ROOT = os.geteuid() == 0
REASON = "needs root; `.ci/run root` runs those of the gate"

_running = []


def check_marker():
    """Fail if the running test belongs to the gate and lacks the marker. Benchmarks may call this too."""
    for item in _running:
        if not item.get_closest_marker("root") and not item.get_closest_marker("full"):
            pytest.fail("this test needs root: add @pytest.mark.root")


def require_root():
    check_marker()
    if not IS_ROOT:
        pytest.skip(REASON)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    _running[:] = [item]
    if item.get_closest_marker("root") and not IS_ROOT:
        item.add_marker(pytest.mark.skipif(True, reason=REASON), append=False)  # before any other cause
    return (yield)
