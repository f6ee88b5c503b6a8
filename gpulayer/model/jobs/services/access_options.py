"""Decide which options of access outlast a repeated `serve`.

An option is *declared* if a complete specification has turned it on. Where a service differs from its declared options,
somebody has changed that option alone, with `job update` or on the page.
"""

from collections.abc import Collection, Mapping

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec

ACCESS_OPTIONS = ("expose", "models", "public", "shared", "private", "expose_port")
"""The options that decide who can call a service."""
_AUDIENCES = frozenset({"public", "shared", "private"})
_OPENINGS = frozenset({"public", "shared", "expose_port"})


def access_of(spec: JobSpec) -> set[str]:
    """Return the options of access that are on."""
    return {name for name in _AUDIENCES | _OPENINGS if getattr(spec, name)}


def declared_after(declared: Collection[str], before: JobSpec, after: JobSpec) -> tuple[str, ...]:
    """Return the declared options once the complete specification `after` has replaced `before`."""
    added = access_of(after) - access_of(before)
    removed = access_of(before) - access_of(after)
    return tuple(sorted({*declared, *added} - removed))


def kept_access(spec: JobSpec, declared: Collection[str], requested: Mapping[str, object]) -> dict[str, object]:
    """Return the values of a service that override a request's options."""
    present = access_of(spec)
    wanted = {name for name, value in requested.items() if value}
    # Repeating an old command does not open what has been closed since.
    closed = (_OPENINGS & wanted & set(declared)) - present
    kept: dict[str, object] = {name: OPTIONS[name].default for name in sorted(closed)}
    if (wanted - closed) & _AUDIENCES:
        return kept  # the request chooses an audience itself
    # Leaving an option out never widens access.
    if spec.private and "private" not in requested:
        kept["private"] = True
    if spec.shared and "shared" not in declared and "shared" not in requested:
        kept["shared"] = True
    return kept
