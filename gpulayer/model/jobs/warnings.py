"""A warning that stays with a job, because its result may not be what its owner meant."""

from typing import Literal

from msgspec import Struct

from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.ranges import Ranges

WarningCode = Literal[
    "code_changed",
    "code_unknown",
    "input_changed",
    "old_weights",
    "weights_changed",
    "doubtful_weights",
    "bad_result",
    "environment_changed",
    "project_changed",
    "tasks_overwrite",
    "driver_too_old",
    "background_stopped",
    "process_killed",
    "connections_dropped",
]
"""Each is declared in model/reasons/job_warnings.py."""
KeptCode = Literal[WarningCode, "conda_build"]
"""The build that a node has taken from conda-forge is kept like a warning, but a status shows it as a plain fact."""
TEXT_LENGTH_MAX = 500
SEPARATE_TASKS = "save to out/$GPULAYER_INDEX, or give each task its own directory with `gpulayer run --private-copy`"


class JobWarning(Struct, frozen=True, kw_only=True):
    code: KeptCode
    text: str
    replicas: Ranges
    """The replicas, or the tasks of an array, that have started in this condition. Empty for the whole job."""


def naming(fact: str, paths: list[str], remedy: str = "") -> str:
    """Return a warning that names as many files as fit into its text."""
    ending = f"; {remedy}" if remedy else ""
    counts = range(min(len(paths), TEXT_LENGTH_MAX), 0, -1)
    texts = (f"{fact}: {changed_text(paths, count)}{ending}" for count in counts)
    return next((text for text in texts if len(text) <= TEXT_LENGTH_MAX), f"{fact}: {changed_text(paths, 1)}")
