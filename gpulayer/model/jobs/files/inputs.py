"""The files that a job takes from the jobs that it runs after, as in `--after train:model.pt`."""

import re
from collections.abc import Iterable
from typing import NamedTuple
lazy import hashlib

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import JobId, checked_name

DEPENDENCIES_MAX = 32
# Below the sandbox's work/, which containers and accounts already see.
INPUTS_DIRECTORY = ".gpulayer-inputs"
_PART = r"(?:\.?[^./\x00-\x1f]|\.\.[^/\x00-\x1f])[^/\x00-\x1f]{0,127}"
PATH_PATTERN = rf"(?:\.|(?:\./)?{_PART}(?:/{_PART}){{0,15}})/?"
TASK_PATTERN = r"\.[0-9]{1,6}"


class Input(Struct, frozen=True, kw_only=True, order=True):
    name: str
    """The directory below $GPULAYER_INPUTS: the job's name when it was first given."""
    path: str
    job: JobId


class WantedInputs(Struct, frozen=True, kw_only=True):
    """What a node must know to fetch a job's inputs."""

    job: JobId
    inputs: tuple[Input, ...]
    successful: tuple[str, ...]
    """The jobs of `--after`, as opposed to `--after-any`."""
    user: str | None
    is_shared: bool
    """Further tasks or replicas may need them on the same node."""

    @property
    def key(self) -> str:
        described = repr((self.inputs, self.successful, self.user)).encode()
        return f"{self.job}.inputs-{hashlib.sha256(described).hexdigest()[:16]}"


class InputNotes(NamedTuple):
    skipped: list[str]
    """The paths that were left out."""
    warnings: list[str]
    """About the files that have changed since their jobs have ended."""


def checked_dependencies(key: str, given: Iterable[str]) -> tuple[str, ...]:
    """Validate a request's JOB, JOB.N and JOB:PATH, and return them sorted and without duplicates."""
    found = tuple(sorted(set(given)))
    for each in found:
        name, colon, path = each.partition(":")
        job, task = job_and_task(name)
        checked_name(job, key)
        if task is not None and (colon or key != "after"):
            hint = f"name the whole job, {job}; for one task's files, use --weights {name}:PATH"
            raise InvalidRequest(f"{key}: only `after` takes a single task, and only without a path", hint=hint)
        if colon and (not re.fullmatch(PATH_PATTERN, path) or re.search("[\ud800-\udfff]", path)):
            hint = "use a path inside that job's working directory, such as train:out"
            raise InvalidRequest(f"{key}: the path {path!r:.80} is malformed", hint=hint)
    if len(found) > DEPENDENCIES_MAX:
        raise InvalidRequest(f"{key}: {len(found)} names are too many", hint=f"use at most {DEPENDENCIES_MAX}")
    return found


def job_and_task(name: str) -> tuple[str, int | None]:
    """Split `grid.2`. The task is None for any other form."""
    found = re.fullmatch(rf"(.+?)({TASK_PATTERN})", name)
    return (name, None) if found is None else (found[1], int(found[2][1:]))


def with_paths(ids: Iterable[str], inputs: tuple[Input, ...], tasks: tuple[tuple[str, int], ...] = ()) -> list[str]:
    """Return resolved dependencies as a request gives them."""
    texts = []
    for id in ids:
        with_path = [f"{id}:{each.path}" for each in inputs if each.job == id]
        with_task = [f"{id}.{task}" for job, task in tasks if job == id]
        texts += with_path or with_task or [id]
    return texts
