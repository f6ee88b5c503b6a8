"""A warning that stays with a job, because its result may not be what its owner meant."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from gpulayer.model.ranges import Ranges

WarningCode = Literal[
    "code_changed", "code_unknown", "input_changed", "old_weights", "weights_changed", "doubtful_weights", "bad_result"
]
KeptCode = Literal[WarningCode, "conda_build"]
"""The build that a node has taken from conda-forge is kept like a warning, but a status shows it as a plain fact."""
TEXT_LENGTH_MAX = 500


class JobWarning(Struct, frozen=True, kw_only=True):
    code: KeptCode
    text: str
    replicas: Ranges
    """The replicas, or the tasks of an array, that have started in this condition. Empty for the whole job."""
