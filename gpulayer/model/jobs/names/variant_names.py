"""Name a job that repeats another one with a change (core/views/variants.py)."""

import re

from gpulayer.model.ids import NAME_LENGTH_MAX


def variant_name(name: str, task: int | None) -> str:
    """Return `grid-task2` or `train-rerun`. The variant of a variant does not get a second suffix."""
    suffix = "-rerun" if task is None else f"-task{task}"
    stem = re.sub(f"{suffix}(-[0-9]+)?$", "", name)
    return stem[: NAME_LENGTH_MAX - len(suffix)] + suffix
