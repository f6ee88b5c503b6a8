"""Tell what has become of a stateful service's files: which it has kept in an update, and whether it has lost all."""

import os
import shlex

from gpulayer.cli.render import note
from gpulayer.model.reasons.service_files import FILES_LOST
lazy from gpulayer.wire.api.jobs import JobStatusJson


def has_lost_files(status: JobStatusJson, index: int) -> bool:
    reasons = (each["reason"] for each in status["replicas"] if each["index"] == index)
    return any(reason is not None and reason["code"] == FILES_LOST.code for reason in reasons)


def note_kept_files(status: JobStatusJson, bundle: str | None) -> bool:
    """Return whether there are such files. `bundle` is the directory on this machine, if it is known.

    Each file gets its own command, because another of them may be a database that the bundle only seeds.
    """
    has_kept_files = False
    for replica in status["replicas"]:
        name = f"{status['name']}.{replica['index']}"
        for path in replica["kept_files"]:
            has_kept_files = True
            note(f"note: {name} keeps its own {path!r}, and not the bundle's")
            if bundle is not None and os.path.isfile(source := os.path.abspath(os.path.join(bundle, path))):
                copy = shlex.join([source, f"{name}:{path}"])
                note(f"hint: to take the bundle's, run gpulayer job cp {copy} && gpulayer job restart {status['name']}")
    return has_kept_files
