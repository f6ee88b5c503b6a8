"""Patterns for the names of jobs, such as `lr-*`, `seed-?` or `fold-[0-4]`."""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from gpulayer.model.errors import InvalidRequest

PATTERN = r"[a-z0-9*?!\[\]-]{1,80}"
PATTERNS_MAX = 64
_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789*?![]-")


def is_pattern(text: str) -> bool:
    return any(character in text for character in "*?[")


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def joined_patterns(patterns: str | Iterable[str] | None) -> str | None:
    """Return the parameter `names` of the API. Raises InvalidRequest."""
    if patterns is None:
        return None
    listed = [patterns] if isinstance(patterns, str) else list(patterns)
    for text in listed:
        if not text or not _CHARACTERS.issuperset(text):
            hint = "use lower-case letters, digits, - and *, in quotes so that the shell leaves it alone: 'lr-*'"
            raise InvalidRequest(f"{text!r:.80} is neither a job's name nor a pattern", hint=hint)
    return ",".join(listed)
