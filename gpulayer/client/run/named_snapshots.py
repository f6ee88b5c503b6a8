"""Find the snapshots that a job from `gpulayer run` names where the cluster cannot see it. Blocks.

That is in its variables, which never enter the replicated state, or through a link such as `best/`. The job records
only the tags of those snapshots, so that `job prune --free` leaves them.
"""

import os
import re
from collections.abc import Mapping

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import RUNS_DIRECTORY
from gpulayer.model.jobs.run.snapshot_names import TAGS_MAX, tags_in

_PATHS_MAX = 2000
_SEPARATORS = re.compile(r"""[\s=:,;'"]+""")
# These say only where the shell is and has been.
_NOT_INPUTS = ("PWD", "OLDPWD")


def named_snapshots(spec: JobSpec, variables: Mapping[str, str]) -> list[str]:
    texts = [*spec.argv, *(value for _, value in spec.env)]
    texts += [value for name, value in variables.items() if name not in _NOT_INPUTS]
    words = list(dict.fromkeys(word for text in texts for word in (text, *_SEPARATORS.split(text))))
    paths = (os.path.join(spec.workdir or "", word) for word in words[:_PATHS_MAX])
    resolved = [os.path.realpath(path) for path in paths if os.path.exists(path)]
    # Only what follows this directory is taken, so that no part of a secret can pass for a tag.
    runs = re.findall(rf"{re.escape(RUNS_DIRECTORY)}/[a-z0-9-]+", "\n".join([*words, *resolved]))
    return sorted(set(tags_in("\n".join(runs))) - set(tags_in(spec.workdir or "")))[:TAGS_MAX]
