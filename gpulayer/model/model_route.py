"""A route: a model name that stands for other models, with weights and fallbacks."""

from __future__ import annotations

from msgspec import Struct

# Also bounds the recursion through a chain of routes.
ROUTES_MAX = 200
TARGETS_MAX = 8
WEIGHT_MAX = 1_000_000


class ModelRoute(Struct, frozen=True, kw_only=True):
    """A target is the name of another route, of a served model, or of a service that has models, in that order."""

    name: str
    targets: tuple[tuple[str, int], ...]
    """Each with its weight."""
    fallbacks: tuple[str, ...] = ()
