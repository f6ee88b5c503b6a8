"""Weights that a job produces. People write JOB[.N]:PATH, and a specification has job://JOB[.N]/PATH. Pure."""

import posixpath
import re
from collections.abc import Iterable
from typing import NamedTuple

from gpulayer.model.ids import JobId
from gpulayer.model.trees.weights import JOB_PATTERN, JOB_PREFIX, Reference, parse_reference

WILL_SUBMIT_HEADER = "Gpulayer-Will-Submit"
_SHORT_FORM = rf"({JOB_PATTERN}):([^/#][^#]*)(#.*)?"


class JobPath(NamedTuple):
    job: JobId
    """A name or a number in a request, and an id in the log."""
    replica: int | None
    path: str
    patterns: tuple[str, ...]

    @property
    def reference(self) -> str:
        path = "" if self.path == "." else self.path
        return str(Reference("job", self._with_replica(self.job), "", self.patterns, path))

    def shown(self, job_name: str) -> str:
        return f"{self._with_replica(job_name)}:{self.path}"

    def _with_replica(self, job: str) -> str:
        return job if self.replica is None else f"{job}.{self.replica}"


def is_job_path(reference: str) -> bool:
    return reference.startswith(JOB_PREFIX)


def parse_job_path(text: str) -> JobPath:
    """Parse either form. Raises InvalidRequest."""
    if found := re.fullmatch(_SHORT_FORM, text):
        path = posixpath.normpath(found[2])
        text = f"{JOB_PREFIX}{found[1]}/{'' if path == '.' else path}{found[3] or ''}"
    reference = parse_reference(text)
    job, _, replica = reference.name.partition(".")
    return JobPath(JobId(job), int(replica) if replica else None, reference.path or ".", reference.patterns)


def has_short_form(text: str) -> bool:
    """Return whether a text can be JOB:PATH. It may also be a local file, or a name in Ollama's library."""
    return re.fullmatch(_SHORT_FORM, text) is not None and "\\" not in text


def job_paths_in(references: Iterable[str]) -> list[JobPath]:
    return [parse_job_path(reference) for reference in references if is_job_path(reference)]
