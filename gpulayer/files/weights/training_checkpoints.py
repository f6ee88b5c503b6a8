"""Choose among the checkpoint-N directories of a training that has saved no final model. Blocks.

Trainer writes trainer_state.json last, so a checkpoint that has one is complete. Only those files are read here, so the
directories may be copies without their weights.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gpulayer.files.text import parse_json
from gpulayer.model.errors import InvalidRequest

STATE_FILE = "trainer_state.json"
# Each try may copy a whole model, and a fault of three checkpoints is one of all.
CANDIDATES_MAX = 3
# The state has a line for each logged step.
_STATE_BYTES_MAX = 64 * 2**20
# A copy of the directory may write its checkpoints in any order, within about this time.
_COPY_SECONDS_MAX = 60.0
_CHECKPOINT = re.compile(r"checkpoint-[0-9]{1,18}")
_FINAL_WEIGHTS = re.compile(r".*\.(safetensors|gguf)|(pytorch|adapter)_model.*\.bin")


class Candidate(NamedTuple):
    name: str
    description: str
    """Such as `its last checkpoint`."""
    doubt: str = ""
    """Why another checkpoint may be the one that the user means."""

    def note(self, source: str, problems: Sequence[str]) -> str:
        """`problems` say why the earlier candidates cannot be served."""
        description = "an earlier checkpoint" if problems else self.description
        choice = f"{source} has no final model, so {description} is served: {self.name}"
        return "; ".join(filter(None, [choice, *problems, self.doubt]))


def lacks_final_model(directory: Path) -> bool:
    """No checkpoint stands in for a final model that is broken. Raises OSError."""
    return directory.is_dir() and not any(map(_FINAL_WEIGHTS.fullmatch, os.listdir(directory)))


def none_is_usable(problems: Sequence[str]) -> InvalidRequest:
    hint = "call trainer.save_model() after the training"
    return InvalidRequest(f"it has no final model, and {problems[0]}", hint=hint)


def candidates_in(directory: Path) -> list[Candidate]:
    """Return the checkpoints to try, in order. Raises OSError."""
    names = os.listdir(directory)
    found = [directory / name for name in names if _CHECKPOINT.fullmatch(name) and (directory / name).is_dir()]
    found.sort(key=lambda each: -int(each.name.removeprefix("checkpoint-")))
    highest = next(filter(_state_of, found), None)
    if highest is None:  # another program than Trainer has written them
        return [Candidate(each.name, "its last checkpoint") for each in found[:CANDIDATES_MAX]]

    complete = [each for each in found[found.index(highest) :] if (each / STATE_FILE).is_file()]
    latest = max(complete, key=lambda each: (each / STATE_FILE).stat().st_mtime_ns)
    doubt = ""
    if _is_of_another_training(latest, highest):
        last = latest
        description = "the checkpoint that was written last"
        doubt = f"{highest.name} seems to be left from an earlier training; if you mean that one, name it"
    else:
        last = highest
        description = "its last checkpoint" if highest == found[0] else "its last complete checkpoint"
        if latest != highest and _seconds_between(highest, latest) > _COPY_SECONDS_MAX:
            doubt = f"{latest.name} was written later; if it is from a newer training, name it"
    candidates = [Candidate(each.name, description, doubt) for each in complete[complete.index(last) :]]

    # The state has the path that the training used.
    best = Path(str(_state_of(last).get("best_model_checkpoint"))).name
    if any(each.name == best for each in candidates):
        others = [each for each in candidates if each.name != best]
        candidates = [Candidate(best, "its best checkpoint", doubt), *others]
    return candidates[:CANDIDATES_MAX]


def _seconds_between(earlier: Path, later: Path) -> float:
    return (later / STATE_FILE).stat().st_mtime - (earlier / STATE_FILE).stat().st_mtime


def _is_of_another_training(latest: Path, highest: Path) -> bool:
    """The highest number may be left from a longer training in the same directory.

    Times alone do not show that, because a copy changes their order.
    """
    steps = _state_of(latest).get("max_steps")
    has_other_length = steps is not None and steps != _state_of(highest).get("max_steps")
    return has_other_length and not _is_resumed_from(highest, latest)


def _is_resumed_from(later: Path, earlier: Path) -> bool:
    """A training that was resumed with more steps continues the log of its checkpoint."""
    log = _state_of(earlier).get("log_history")
    whole = _state_of(later).get("log_history")
    return isinstance(log, list) and isinstance(whole, list) and bool(log) and whole[: len(log)] == log


def _state_of(checkpoint: Path) -> dict[str, Any]:
    """Return an empty state if the file is missing or cut off."""
    path = checkpoint / STATE_FILE
    if not path.is_file() or path.stat().st_size > _STATE_BYTES_MAX:
        return {}
    try:
        state = parse_json(path.read_bytes())
    except ValueError, RecursionError:
        return {}
    return state if isinstance(state, dict) else {}
