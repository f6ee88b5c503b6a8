"""Find the declaration of a reason by its code."""

from collections.abc import Mapping
from types import ModuleType

from gpulayer.model.reasons import (
    batches,
    checkpoints,
    commands,
    containers,
    engines,
    exits,
    files,
    gpus,
    health,
    nodes,
    queue,
    service_files,
    services,
    starts,
)
from gpulayer.model.reasons.kind import ReasonKind

# In the order of the manual's page.
SUBJECTS = (
    queue,
    starts,
    files,
    containers,
    health,
    exits,
    commands,
    batches,
    checkpoints,
    services,
    service_files,
    gpus,
    engines,
    nodes,
)


def declared_in(subject: ModuleType) -> list[ReasonKind]:
    """A subject names the reason of another subject through its module, or that reason would be found twice."""
    return [value for value in vars(subject).values() if isinstance(value, ReasonKind)]


KINDS: Mapping[str, ReasonKind] = {kind.code: kind for subject in SUBJECTS for kind in declared_in(subject)}


def kind_of(code: str) -> ReasonKind:
    """Return the declaration of a code, or a general one for the code of an error or of a newer node."""
    return KINDS.get(code) or ReasonKind(
        code=code,
        headline=code.replace("_", " ").capitalize(),
        meaning="",
        states=(),
        hint="see `gpulayer job events JOB` and `gpulayer job logs TASK`",
    )
