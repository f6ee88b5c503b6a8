"""Which setup commands are cached, and the files that they may read."""

import re

CACHE_VARIABLE = "GPULAYER_SETUP_CACHE"
LOCK_FILE = re.compile(
    r"(requirements|constraints).*\.(txt|in)|(environment|conda-lock).*\.ya?ml|pylock.*\.toml|.+\.lock|Pipfile"
    r"|(pyproject|uv|pixi|Project|Manifest)\.toml|package(-lock)?\.json|pnpm-lock\.yaml|\.python-version"
)


def is_cached(setup: str | None) -> bool:
    """Return whether a setup installs into the cache. Any other one may do anything, so it is never skipped."""
    return setup is not None and CACHE_VARIABLE in setup
