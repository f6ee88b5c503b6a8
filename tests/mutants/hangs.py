"""Fail a test that a mutant keeps from ending, so that its fixtures can still end their daemons."""

import signal

import pytest

TEST_SECONDS_MAX = 100
# The code under test may catch the failure, or hang again in its clean-up.
REPEAT_SECONDS = 5


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"the test has not ended after {TEST_SECONDS_MAX} s"))
    signal.setitimer(signal.ITIMER_REAL, TEST_SECONDS_MAX, REPEAT_SECONDS)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
