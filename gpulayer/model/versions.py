"""Parse and match version ranges, such as `>=12.4,<13`, for drivers and compute capabilities.

Only the components that a bound states are compared: `<=12` accepts 12.8, and `==12.4` accepts 12.4.1.
"""

import re
from functools import lru_cache

from gpulayer.model.errors import InvalidRequest

_SIGN = r"(?:(?:>=|<=|==|!=|=|<|>) ?)?"
_TERM = rf"{_SIGN}[0-9]{{1,9}}(?:\.[0-9]{{1,9}}){{0,3}}"
RANGE_PATTERN = rf"{_TERM}(?:, ?{_TERM}){{0,7}}"
_RANGE = re.compile(RANGE_PATTERN)
# No compute capability is 20 or more, so 90 is a mistake for 9.0.
_CAPABILITY = rf"{_SIGN}(?:1?[0-9]|[0-9]{{1,9}}(?:\.[0-9]{{1,9}}){{1,3}})"
CAPABILITY_PATTERN = rf"{_CAPABILITY}(?:, ?{_CAPABILITY}){{0,7}}"
_CAPABILITIES = re.compile(CAPABILITY_PATTERN)
# The compilers' notation (sm_90, sm_90a, compute_120), or its digits alone where they cannot be a version.
_WITHOUT_DOT = re.compile(
    r"(?:(?:sm|compute)_?|(?<![0-9.])(?!1[0-9](?![0-9])))([0-9]{1,2})([0-9])[a-z]?(?![0-9.])", re.IGNORECASE
)
_PARTS = re.compile(r"(>=|<=|==|!=|<|>)([0-9.]+)")
_REQUIRED_PATCH = re.compile(r"([>=]=[0-9]+\.[0-9]+)\.[0-9.]+")
_VERSION = re.compile(r"[0-9]{1,9}(?:\.[0-9]{1,9})*")


def parse_range(text: str, what: str) -> str:
    """Return a range in its stored form. A bare `8.9` means `>=8.9`, because newer versions are compatible."""
    if not _RANGE.fullmatch(text):
        raise InvalidRequest(
            f"{what}: {text!r:.80} is not a version or a version range",
            hint="use 12.4 for that version or newer, ==12.4 for exactly that version, or a range such as >=12.4,<13",
        )
    terms = [term if term[0] in "<>=!" else f">={term}" for term in text.replace(" ", "").split(",")]
    return ",".join(re.sub(r"^=(?!=)", "==", term) for term in terms)


def parse_capability(text: str, what: str) -> str:
    """Parse a range of compute capabilities. For a notation such as sm_90, the hint gives the version."""
    if _CAPABILITIES.fullmatch(text):
        return parse_range(text, what)
    meant = _WITHOUT_DOT.sub(r"\1.\2", text[:80])
    raise InvalidRequest(
        f"{what}: {text!r:.80} is not a compute capability or a range of them",
        hint=f"did you mean {meant}?"
        if _CAPABILITIES.fullmatch(meant)
        else "use 9.0 for that capability or newer, ==9.0 for exactly that one, or a range such as >=8.0,<9.0",
    )


def accepts(wanted: str, version: str) -> bool:
    """Return whether a version is in a stored range. An unknown version is in no range."""
    match = _VERSION.match(version)
    if match is None:
        return False
    numbers = tuple(map(int, match[0].split(".")))
    return all(_holds(sign, numbers, bound) for sign, bound in _terms(wanted))


def serves_cuda(wanted: str, version: str) -> bool:
    """Return whether a driver's CUDA version is in a range. A driver reports 12.4, and serves every toolkit 12.4.x."""
    return accepts(_REQUIRED_PATCH.sub(r"\1", wanted) if version.count(".") == 1 else wanted, version)


@lru_cache(maxsize=1024)
def _terms(wanted: str) -> tuple[tuple[str, tuple[int, ...]], ...]:
    return tuple((sign, tuple(map(int, bound.split(".")))) for sign, bound in _PARTS.findall(wanted))


def _holds(sign: str, version: tuple[int, ...], bound: tuple[int, ...]) -> bool:
    seen = (version + (0,) * len(bound))[: len(bound)]
    match sign:
        case ">=":
            return seen >= bound
        case "<=":
            return seen <= bound
        case ">":
            return seen > bound
        case "<":
            return seen < bound
        case "!=":
            return seen != bound
        case _:
            return seen == bound
