"""Select the daemon's variables that `supervision.inherit_env` passes on to every replica."""

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.variables import is_controlled

VARIABLE = "GPULAYER_INHERIT_ENV"


def inherited_env(configured: Sequence[object], environ: Mapping[str, str]) -> dict[str, str]:
    """The variable, a list with commas, overrides the `configured` patterns. Reserved names never match."""
    patterns = [each.strip() for each in environ[VARIABLE].split(",")] if environ.get(VARIABLE) else configured
    if not all(isinstance(each, str) and each for each in patterns):
        hint = 'use names or patterns, such as ["CUDA_*", "HF_HOME"]'
        raise InvalidRequest(f"supervision.inherit_env or {VARIABLE} has an item that is empty or not text", hint=hint)
    return {
        name: value
        for name, value in environ.items()
        if name.isidentifier() and not is_controlled(name) and any(fnmatchcase(name, str(each)) for each in patterns)
    }
