"""No regular expression takes more than linear time. While one runs, it holds the GIL, and so stalls a whole daemon.

If this fails, bound the repetition (`.{0,200}`), anchor it, or cut the text before the pattern sees it.
"""

import re

import pytest

from gpulayer.core.replica.start_errors import LINE_CHARS_MAX
from gpulayer.model.trees.weights import REFERENCE_CHARS_MAX
from tests import suite
from tests.house.patterns import Use, is_quick_up_to, slow_text, uses

# The patterns of these modules see only texts that were cut to this length.
CUT_TO = {
    "cli/serving/progress.py": LINE_CHARS_MAX,
    "core/replica/causes.py": LINE_CHARS_MAX,
    "core/serving/environments.py": REFERENCE_CHARS_MAX,
}
SAMPLES = suite.sized(gate=1, full=30)


@pytest.mark.randomized
def test_every_pattern_takes_linear_time():
    slow = []
    for use in uses():
        if use.path in CUT_TO:
            assert is_quick_up_to(use, CUT_TO[use.path], suite.SEED, SAMPLES), use
        elif text := slow_text(use, suite.SEED, SAMPLES):
            slow.append(f"{use.path}:{use.line}: {use.method} is slow on {text}")
    assert not slow, "\n".join(slow)


def test_the_patterns_are_found_in_calls_and_in_tables():
    found = {(each.path, each.method) for each in uses()}
    assert {("model/terminal_text.py", "findall"), ("core/replica/causes.py", "findall")} <= found
    assert len(uses()) > 600


@pytest.mark.parametrize(
    ("pattern", "method", "is_slow"),
    [
        (r"\bINFO\S* \d\d-\d\d", "findall", True),
        (r"(?m)^\s*Name=", "findall", True),
        (r"(\w+\s?)+:", "match", True),
        (r"\w+:", "findall", True),
        (r"\w+:", "match", False),
    ],
)
def test_a_slow_pattern_is_noticed(pattern, method, is_slow):
    assert (slow_text(Use("", 0, re.compile(pattern), method), seed=1, samples=10) is not None) == is_slow
