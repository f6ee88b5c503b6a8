"""The models that a batch job names with `--uses`, and how they stay loaded (core/leader/serving/used_models.py)."""

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.reasons.batches import DEPENDENCY

USED_MODELS_MAX = 8
KEY_VARIABLE = "OPENAI_API_KEY"
# LangChain and LlamaIndex read the second one, and would send the job's key to an inherited address.
URL_VARIABLES = ("OPENAI_BASE_URL", "OPENAI_API_BASE")
MODEL_VARIABLES = (KEY_VARIABLE, *URL_VARIABLES)
NOT_LOADED = DEPENDENCY.reason("waiting for its models")

UseStage: TypeAlias = Literal["", "charged", "pinned"]
"""A job's models first count against its owner's limits. They are pinned once the owner is within those."""


class UsedModel(Struct, frozen=True, kw_only=True, order=True):
    name: str
    job: JobId
    revision: int
    """The newest one at the submit. It may still be waiting for its weights."""
    is_route: bool = False
    """Only in the key of a service: `name` is a route, which leads to `job`."""


class ModelPin(Struct, frozen=True, kw_only=True):
    """One replica of a model stays, for the jobs that use it."""

    priority: int
    """The highest of those jobs. Only work above it may take the replica."""
    nodes: tuple[NodeId, ...] = ()
    """If set, it starts only there, because elsewhere it has left no room for those jobs."""


def jobs_key_id(owner: str) -> str:
    """Return the id under which the requests of all jobs of an owner are counted, which keeps the ledger small."""
    return f"jobs-of-{owner}"
