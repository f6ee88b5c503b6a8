"""Add the full names of the cluster's GPUs to a job that asks for one by a short name, such as A100. Pure.

This happens once, before the job is stored. Placement still matches whole names, so that a leader of any release places
the job alike, and no stored job changes its meaning. A model that joins the cluster later is not added.
"""

import glob
from collections.abc import Sequence
from fnmatch import fnmatchcase

from msgspec.structs import replace

from gpulayer.core.placement.fitting.fit import ASKS_FOR_MIG, DeviceKind, gpus_of, is_named, kind_of
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.limits import GPU_MODEL_CHARS_MAX, GPU_MODELS_MAX
from gpulayer.model.jobs.names.gpu_names import gpu_patterns
from gpulayer.model.state.cluster import ClusterState


def with_gpu_models(state: ClusterState, spec: JobSpec, earlier: JobSpec | None = None) -> JobSpec:
    """Return the specification with the full names. `earlier` is the one that it updates."""
    given = spec.requirements.gpu_models
    if not given:
        return spec
    kinds = {kind_of(device) for node in state.nodes.values() for device in gpus_of(node)}
    patterns = with_full_names(given, list(kinds), earlier.requirements.gpu_models if earlier else ())
    return replace(spec, requirements=replace(spec.requirements, gpu_models=patterns))


def with_full_names(given: tuple[str, ...], kinds: Sequence[DeviceKind], earlier: tuple[str, ...]) -> tuple[str, ...]:
    """Return the given patterns, followed by the models that have one of them as whole words."""
    plain = [name for name in given if not glob.has_magic(name)]
    short = [name for name in plain if not any(is_named(kind, [name]) for kind in kinds)]
    # Repeating a command or a file must not restart a service because the cluster's GPUs have changed.
    if _is_completion(earlier, given, short) and any(is_named(kind, earlier) for kind in kinds):
        return earlier
    models = {kind.model for kind in kinds for name in short if _is_meant(kind, name) and not is_named(kind, given)}
    # A comma would separate two patterns.
    escaped = [glob.escape(model).replace(",", "?") for model in sorted(models)]
    added = [pattern for pattern in escaped if len(pattern) <= GPU_MODEL_CHARS_MAX]
    room = max(0, GPU_MODELS_MAX - len(given))
    return (*given, *added[:room])


def _is_meant(kind: DeviceKind, name: str) -> bool:
    # A MIG instance has its card's name, but only a part of its memory.
    if kind.is_instance and not ASKS_FOR_MIG.search(name):
        return False
    return _has_words(kind.model, name)


def _is_completion(earlier: tuple[str, ...], given: tuple[str, ...], short: Sequence[str]) -> bool:
    if earlier[: len(given)] != given:
        return False
    return all(any(_has_words(model, name) for name in short) for model in earlier[len(given) :])


def _has_words(model: str, name: str) -> bool:
    return any(fnmatchcase(model.casefold(), pattern) for pattern in gpu_patterns(name))
