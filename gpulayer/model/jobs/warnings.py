"""A warning that stays with a job, because its result may not be what its owner meant."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from gpulayer.model.ranges import Ranges

WarningCode = Literal["code_changed", "code_unknown", "conda_build", "input_changed", "old_weights", "weights_changed"]
TEXT_LENGTH_MAX = 500


class JobWarning(Struct, frozen=True, kw_only=True):
    code: WarningCode
    text: str
    replicas: Ranges
    """The replicas, or the tasks of an array, that have started in this condition. Empty for the whole job."""
