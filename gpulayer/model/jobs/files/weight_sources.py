"""Where a job's weights have come from, and which weights a job with `--uses` has got.

For example, `serve train:out` stores the directory as an upload, and the model's revisions name only that upload. A
WeightSource ties the upload to the training, also after the training has been pruned.
"""

import posixpath
import re
from collections.abc import Iterable, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from gpulayer.model.ids import JobId

NOTES_MAX = 8
NOTE_LENGTH_MAX = 500
# A projector is only a part of a model.
_MODEL_FILE = re.compile(r"((adapter_|pytorch_)?model|consolidated)([-.].*)?\.(safetensors|bin)|(?!.*mmproj).*\.gguf")
# These come from a file that the job can edit.
_Word = Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{0,100}$")]


class Writer(Struct, frozen=True, array_like=True):
    """The job that has written a file which another job has received."""

    job: _Word
    name: _Word
    task: Annotated[int, Meta(ge=0, lt=2**31)] | None = None


# The file was there before the job started, such as a copy from the project.
UNKNOWN_WRITER = Writer("", "")


class Authors(Struct, frozen=True):
    """Who has written the weights in one path of a job. The paths count from there."""

    own: tuple[str, ...] = ()
    """The weights of any format that the job has written itself."""
    received: tuple[str, ...] = ()
    """The files of models that it has not written."""
    writer: Writer | None = None
    """Of the model at the top, or else of the largest file. None if that is the job itself."""

    @property
    def own_models(self) -> list[str]:
        return list(filter(is_model_file, self.own))


def is_model_file(path: str) -> bool:
    return _MODEL_FILE.fullmatch(posixpath.basename(path)) is not None


class WeightSource(Struct, frozen=True, kw_only=True):
    weights: str
    """The reference of the upload."""
    job: JobId
    name: str
    task: int | None = None
    path: str = ""
    commit: str | None = None
    is_dirty: bool = False
    revision: int = 1
    """The first revision that has this source. A later training may produce the same upload."""
    notes: tuple[str, ...] = ()
    """What was decided after `serve` had returned, such as which checkpoint was taken."""
    doubts: tuple[str, ...] = ()
    """Why the weights may not be the work of that job, or of that commit."""

    @property
    def shown(self) -> str:
        job = self.name if self.task is None else f"{self.name}.{self.task}"
        return f"{job}:{self.path}" if self.path else job


class GotRevision(Struct, frozen=True, kw_only=True):
    """A revision of a model that had an instance while a job with `--uses` was running."""

    model: JobId
    revision: int
    weights_key: str
    """Equal for two revisions with the same weights."""
    sources: tuple[WeightSource, ...] = ()


def sources_at(sources: Iterable[WeightSource], weights: Sequence[str], revision: int) -> tuple[WeightSource, ...]:
    """Return the sources of a revision's weights, in their order. `sources` are a job's, oldest first."""
    latest = {source.weights: source for source in sources if source.revision <= revision}
    return tuple(latest[reference] for reference in weights if reference in latest)
