"""Print the commands that replace the files which a stateful service has kept in an update."""

from __future__ import annotations

import ast
import os
import re
import shlex
from typing import TYPE_CHECKING

from gpulayer.cli.render import note

if TYPE_CHECKING:
    from gpulayer.wire.api.jobs import JobStatusJson

# A status has the names only in its warning (model/jobs/directories.py).
_KEPT = re.compile(r"its bundle has not replaced (.*), which the service had changed")


def note_kept_files(status: JobStatusJson, bundle: str | None) -> bool:
    """Return whether there are such files. `bundle` is the directory on this machine, if it is known.

    Each file gets its own command, because another of them may be a database that the bundle only seeds.
    """
    has_kept_files = False
    for replica in status["replicas"]:
        if not replica["warning"] or not (found := _KEPT.match(replica["warning"]["text"])):
            continue
        has_kept_files = True
        name = f"{status['name']}.{replica['index']}"
        for path in ast.literal_eval(f"[{found[1]}]"):
            note(f"note: {name} keeps its own {path!r}, and not the bundle's")
            if bundle is not None and os.path.isfile(source := os.path.abspath(os.path.join(bundle, path))):
                copy = shlex.join([source, f"{name}:{path}"])
                note(f"hint: to take the bundle's, run gpulayer job cp {copy} && gpulayer job restart {status['name']}")
    return has_kept_files
