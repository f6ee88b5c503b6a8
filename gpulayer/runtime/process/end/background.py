"""Warn if a job from `gpulayer run` has succeeded, although its background processes were stopped.

The shim can only guess whether they had work left (shim/background.py). A judge that waits for an API sleeps as much as
an upload loop, and the host's load changes what is measured. So the warning does not depend on that guess.
"""

from collections.abc import Sequence

from gpulayer.model.errors import escaped
from gpulayer.model.jobs.warnings import naming
from gpulayer.runtime.process.end.ended import Ended, Finding


async def check_background(ended: Ended) -> Sequence[Finding]:
    if not ended.has_succeeded or not ended.exit.left_names:
        return []
    fact = "its result may be incomplete, because processes in the background were stopped"
    remedy = "end the script with `wait` if they have work to finish, and otherwise stop them in the script"
    return [Finding("background_stopped", escaped(naming(fact, sorted(set(ended.exit.left_names)), remedy)))]
