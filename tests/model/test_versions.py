"""Which versions a range takes, and what people type for one."""

import re

import pytest

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.versions import accepts, parse_capability, parse_range
from tests.wording import pin


@pytest.mark.parametrize(
    ("typed", "taken", "refused"),
    [
        ("8.9", ["8.9", "9.0", "10.0"], ["8.6", "8", ""]),
        ("12", ["12.0", "12.8", "13.1"], ["11.8"]),
        (">=12.4,<13", ["12.4", "12.4.1", "12.10"], ["12.3", "13.0"]),
        (">= 12.4, < 13", ["12.9"], ["13"]),
        ("==12.4", ["12.4", "12.4.1"], ["12.5", "12"]),
        ("=550", ["550.54.14", "550"], ["551.2"]),
        ("<=12", ["12.8", "11"], ["13.0"]),
        (">12", ["13.0"], ["12.8"]),
        ("!=550.54,>=535", ["550.90", "535.1"], ["550.54.14", "470"]),
        ("6.2", ["6.2.0-66", "6.10.1"], ["6.1.3-122", "unknown"]),
    ],
)
def test_a_version_is_that_one_or_a_newer_one_and_a_range_is_compared_as_far_as_it_is_written(
    typed: str, taken: list[str], refused: list[str]
) -> None:
    wanted = parse_range(typed, "cuda")
    assert [version for version in taken + refused if accepts(wanted, version)] == taken
    assert parse_range(wanted, "cuda") == wanted


@pytest.mark.parametrize("typed", ["", "new", "12.", "~=12.4", "12.4-13", ">=12.4,", "1 2.4", ">=12.4;<13", "12.4\n"])
def test_what_is_no_range_is_answered_with_one(typed: str) -> None:
    with pytest.raises(InvalidRequest, match=re.escape(f"cuda: {typed!r} is not a version")) as caught:
        parse_range(typed, "cuda")
    assert ">=12.4,<13" in caught.value.hint


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("sm_90", "9.0"),
        ("sm89", "8.9"),
        ("sm_90a", "9.0"),
        ("compute_120", "12.0"),
        ("90", "9.0"),
        ("100", "10.0"),
        (">=80,<90", ">=8.0,<9.0"),
    ],
)
def test_a_compute_capability_as_compilers_write_it_is_answered_with_the_version(typed: str, meant: str) -> None:
    """`90` was taken for version 90, which no GPU has, and sm_90 was answered with versions of CUDA."""
    with pytest.raises(InvalidRequest, match=re.escape(repr(typed))) as caught:
        parse_capability(typed, "compute-capability")
    assert caught.value.hint == f"did you mean {meant}?"


@pytest.mark.parametrize("typed", ["8.9", "9", "12", ">=8,<10", "==12.0", "10.3"])
def test_a_compute_capability_is_a_version_like_others(typed: str) -> None:
    assert parse_capability(typed, "compute-capability") == parse_range(typed, "compute-capability")


def test_what_is_no_compute_capability_is_answered_with_one() -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse_capability("hopper", "compute-capability")
    pin(caught.value.hint)
