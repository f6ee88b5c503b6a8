"""A job's last output is shown as a terminal would show it."""

import pyte
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.model.terminal_text import abridged, as_displayed


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("".join(f"step {n}\r" for n in range(1000)) + "fatal: no memory left", "fatal: no memory left"),
        ("\r 10%|#  |\r100%|###|", "100%|###|"),
        ("a Windows line\r", "a Windows line"),
        ("\x1b[31merror\x1b[0m: \x1b]8;;http://a\x1b\\link\x1b]8;;\x07", "error: link"),
        ("  indented  ", "  indented  "),
        ("x" * 100, "x" * 80),
    ],
)
def test_a_line_keeps_only_what_is_visible(line, shown):
    assert as_displayed(line, 80) == shown


@given(
    st.lists(st.sampled_from(["a", "bc", " ", "\r", "\b", "\x1b[K", "\x1b[2K", "\x1b[1G", "\x1b[1;32m"]), max_size=20)
)
def test_a_terminal_emulator_shows_the_same(parts):
    screen = pyte.Screen(80, 1)
    pyte.Stream(screen).feed("".join(parts))
    assert as_displayed("".join(parts), 80).rstrip() == screen.display[0].rstrip()


@pytest.mark.parametrize(
    "line",
    [
        "".join(f"\rstep {n}" for n in range(10_000)),
        "".join(f"\x1b[2K\x1b[1Gstep {n}" for n in range(10_000)),
        "the only text" + "\r" * 120_000,
        "waiting " + "|\b-\b" * 10_000 + "failed",
        "x" * 100_000 + "\rshort\r",
    ],
    ids=["bar", "bar of escapes", "only returns", "spinner", "wide state"],
)
def test_an_abridged_line_is_short_and_looks_the_same(line):
    assert len(abridged(line, 160)) < 2000
    assert as_displayed(abridged(line, 160), 80) == as_displayed(line, 80)
