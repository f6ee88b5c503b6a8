"""gpulayer job diff."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import JobOrReplica, Json, job_and_replica
from gpulayer.cli.render import note, print_json
from gpulayer.client.internal import transport_of
from gpulayer.model.errors import escaped
from gpulayer.model.jobs.code import changed_text

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.code_diff import CodeDiffJson


@Help(
    examples={
        "Show what a trial has changed.": "gpulayer job diff best",
        "Take those changes into the project.": "gpulayer job diff best | git apply",
        "Compare it with another trial.": "gpulayer job diff best baseline",
    },
    arguments="[OTHER]",
)
def job_diff(
    job: JobOrReplica, other: str | None = None, /, *, json: Json = False, connection: Connection = LOCAL
) -> int:
    """Print the code that a job from run --snapshot was submitted with, as a patch against its commit.

    The patch has the files that Git does not ignore, including new ones. Other differences are named on standard
    error. The exit code is 1 if the patch lacks a file that has been overwritten since the submit.

    Parameters
    ----------
    other
        Compare with the code of this job instead. The patch then turns that code into the first job's.
    """
    from gpulayer.client.code_diff import code_diff

    other_name = None if other is None else _with_dot(other, connection)
    diff = code_diff(transport_of(connection.client()), _with_dot(job, connection), other_name)
    if json:
        print_json(diff)
    else:
        sys.stdout.buffer.write(diff["patch"].encode("utf-8", "surrogateescape"))
        sys.stdout.flush()
        for text in _notes(diff, other or f"the commit {diff['commit']:.12}"):
            note(text)
    return 1 if diff["lost"] else 0


def _with_dot(text: str, connection: Connection) -> str:
    """Spell a task as JOB.N, also if it was given by its number."""
    job, task = job_and_replica(text, connection)
    return job if task is None else f"{job}.{task}"


def _notes(diff: CodeDiffJson, base: str) -> Iterator[str]:
    if not diff["patch"]:
        yield f"the patch against {base} is empty"
    if diff["not_included"]:
        yield f"note: these may differ too, but are not in the patch: {changed_text(diff['not_included'])}"
    if diff["lost"]:
        names = changed_text(diff["lost"])
        yield f"warning: the patch lacks files that have since changed in the snapshot and in the project: {names}"
    if not sys.stdout.isatty():
        yield from _notes_for_apply(diff)


def _notes_for_apply(diff: CodeDiffJson) -> Iterator[str]:
    root = diff["project"]
    here = os.getcwd()
    paths = (*diff["added"], *diff["modified"], *diff["deleted"])
    if here.startswith(f"{root}/") and not all(f"{root}/{path}".startswith(f"{here}/") for path in paths):
        yield escaped(
            f"warning: git apply skips the files outside this directory; use git -C {shlex.quote(root)} apply"
        )
    if present := [path for path in diff["added"] if os.path.lexists(f"{root}/{path}")]:
        yield f"note: git apply refuses new files that the project has already: {changed_text(present)}"
        yield "  remove each of them first, or skip it with git apply --exclude=PATH"
