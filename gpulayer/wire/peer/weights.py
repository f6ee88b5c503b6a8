"""The JSON bodies with which the leader directs transfers of weights."""

from typing import ClassVar

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.weight_sources import Writer
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.weights import Manifest

NEEDED_PATH = "/v1/local/needed-weights"


class FetchOrder(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("token",)

    reference: str
    sources: tuple[NodeId, ...]
    may_download: bool
    is_required: bool
    token: str | None = ""
    """Only for the node that downloads. None: its own token, if it has one."""
    manifest: Manifest | None = None
    """Sent until the node has it."""


class FetchReport(Struct, frozen=True, kw_only=True):
    needs_manifest: bool = False
    done_bytes: int = 0
    failure: Reason | None = None


class HeldSet(Struct, frozen=True, kw_only=True):
    reference: str
    size_bytes: int
    is_private: bool


class ImportOrder(Struct, frozen=True, kw_only=True):
    """Store a job's files as an upload of `owner`. The leader repeats it until the report is final."""

    reference: str
    """job://, with the job's id."""
    name: str
    owner: str
    user: str | None
    waiting_job: JobId
    is_model: bool
    """Take only the files that an engine reads."""
    with_code: bool = False


class ImportReport(Struct, frozen=True, kw_only=True):
    """Empty while the node is at work."""

    upload: str = ""
    facts: ModelFacts | None = None
    failure: Reason | None = None
    may_pass: bool = False
    """Another try may not have the failure."""
    warnings: tuple[str, ...] = ()
    """About the files that have changed since their job has ended."""
    written_at_utc: float | None = None
    """Of a model's largest file, or else of the newest file."""
    path: str = ""
    """The path that was taken, if it is not the one that the order names."""
    notes: tuple[str, ...] = ()
    """For the model's status."""
    writer: Writer | None = None
    """Set if the job has only passed the weights on."""
    received_model: str = ""
    """JOB:PATH of another job's model, which lay beside the job's own weights and was left out."""
