"""The marker `root`. Its tests are skipped for other accounts, and `.ci/run root` runs those of the gate.

A helper that needs root calls `require_root`. That fails a test without the marker, so that none is forgotten.

A root daemon runs no job of the role submit. So that the other tests pass for every account, their daemons get the
variable NOT_ROOT, and then treat that role as an ordinary daemon does. The marker and `require_root` remove it.
"""

import os

import pytest

IS_ROOT = os.geteuid() == 0
REASON = "needs root; `.ci/run root` runs those of the gate"
NOT_ROOT = "GPULAYER_TEST_NOT_ROOT"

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
    os.environ[NOT_ROOT] = ""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    _running[:] = [item]
    os.environ[NOT_ROOT] = "" if item.get_closest_marker("root") else "1"
    if item.get_closest_marker("root") and not IS_ROOT:
        item.add_marker(pytest.mark.skipif(True, reason=REASON), append=False)  # before any other cause
    return (yield)
